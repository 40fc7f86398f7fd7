// Addresses of buckets, folders and objects: in the console, and of their content.

import { place } from "./api.js";
import { baseName } from "./file-types.js";

/**
 * A folder's page.
 * @param {string} bucket
 * @param {string} [folder]
 * @param {{prefix?: string, object?: string, version?: string}} [query] a search, and the object to preview
 */
export function linkTo(bucket, folder = "", query = {}) {
  const search = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  const path = [bucket, ...folder.split("/")].map(encodeURIComponent).join("/");
  return `#/objects/${path}${search && `?${search}`}`;
}

/**
 * A folder as recovery points have it.
 * @param {string} bucket
 * @param {string} [folder]
 * @param {string} [at] absent for the newest points
 */
export function pastLink(bucket, folder = "", at) {
  return linkTo(bucket, folder).replace("#/objects/", "#/past/") + (at ? `?${new URLSearchParams({ at })}` : "");
}

/**
 * What a folder has lost.
 * @param {string} bucket
 * @param {string} [folder]
 */
export function deletedLink(bucket, folder = "") {
  return linkTo(bucket, folder).replace("#/objects/", "#/deleted/");
}

/**
 * @param {string} bucket a name or an ID
 * @param {string} [tab]
 */
export function settingsLink(bucket, tab = "") {
  return `#/settings/${encodeURIComponent(bucket)}${tab && `/${tab}`}`;
}

/**
 * An object's content. The ETag is in the address so that the browser's cache never shows a replaced object.
 * @param {string} bucket
 * @param {string} key
 * @param {string} etag
 * @param {string} [version]
 */
export function contentUrl(bucket, key, etag, version) {
  return place(bucket, key, { "x-etag": etag.replaceAll('"', ""), ...(version ? { versionId: version } : {}) });
}

/**
 * @param {string} bucket
 * @param {string} key
 * @param {string} [version]
 */
export function downloadUrl(bucket, key, version) {
  const name = encodeURIComponent(baseName(key)).replace(/['()*]/g, (c) => `%${c.charCodeAt(0).toString(16)}`);
  return place(bucket, key, {
    "response-content-disposition": `attachment; filename*=UTF-8''${name}`,
    "response-cache-control": "no-cache",
    ...(version ? { versionId: version } : {}),
  });
}

/**
 * A ZIP archive of a folder, or of some of its entries.
 * @param {string} bucket
 * @param {string} folder
 * @param {string[]} [keys]
 */
export function archiveUrl(bucket, folder, keys = []) {
  const query = new URLSearchParams({ bucket, prefix: folder });
  for (const key of keys) query.append("name", key.slice(folder.length));
  return `archive?${query}`;
}
