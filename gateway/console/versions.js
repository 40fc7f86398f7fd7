// The version history of an object, and the deleted objects of a folder.

import { decodeKey, place, Refused, remove, s3, textOf, xmlOf } from "./api.js";
import { h, replace } from "./dom.js";
import { count, moment, size } from "./format.js";
import { icon } from "./icons.js";
import { downloadUrl, linkTo } from "./links.js";
import { Pager } from "./pager.js";
import { ask, badge, button, empty, iconButton, say, show, table } from "./ui.js";

/** Requests that one search for deleted objects makes at most. S3 cannot list only delete markers. */
const SEARCH_REQUESTS = 5;

/** @typedef {{key: string, id: string, isLatest: boolean, isMarker: boolean, modified: string, size: number, storageClass: string}} Version */
/** @typedef {Record<string, string>} Query */

/**
 * A page of versions, newest first for each key.
 * @param {string} bucket
 * @param {Query} query
 * @returns {Promise<{versions: Version[], next: Query | null}>}
 */
async function listVersions(bucket, query) {
  const xml = await xmlOf(await s3("GET", place(bucket, "", { versions: "", "encoding-type": "url", ...query })));
  const versions = [...xml.querySelectorAll("Version, DeleteMarker")].map((entry) => ({
    key: decodeKey(textOf(entry, "Key")),
    id: textOf(entry, "VersionId"),
    isLatest: textOf(entry, "IsLatest") === "true",
    isMarker: entry.nodeName === "DeleteMarker",
    modified: textOf(entry, "LastModified"),
    size: Number(textOf(entry, "Size")),
    storageClass: textOf(entry, "StorageClass"),
  }));
  const [key, id] = [decodeKey(textOf(xml, "NextKeyMarker")), textOf(xml, "NextVersionIdMarker")];
  return { versions, next: key ? { "key-marker": key, ...(id ? { "version-id-marker": id } : {}) } : null };
}

/**
 * A page of the versions of one object.
 * @param {string} bucket
 * @param {string} key
 * @param {Query} [from]
 */
async function versionsOf(bucket, key, from) {
  const { versions, next } = await listVersions(bucket, { prefix: key, "max-keys": "50", ...from });
  return {
    versions: versions.filter((version) => version.key === key),
    next: next?.["key-marker"] === key ? next : null,
  };
}

/**
 * Makes a copy of a version the current one, in the same storage class.
 * @param {string} bucket
 * @param {Version} version
 */
async function restore(bucket, { key, id, storageClass }) {
  const source = `/${[bucket, ...key.split("/")].map(encodeURIComponent).join("/")}?versionId=${id}`;
  const copy = (/** @type {string} */ wanted) =>
    s3("PUT", place(bucket, key), undefined, { "x-amz-copy-source": source, "x-amz-storage-class": wanted });
  const response = await copy(storageClass).catch((error) => {
    // The coded class is refused once erasure coding has been switched off.
    if (error instanceof Refused && error.code === "NotImplemented") return copy("STANDARD");
    throw error;
  });
  const xml = await xmlOf(response);
  if (xml.querySelector("Error")) throw new Error(textOf(xml, "Message"));
  say(`Restored ${key}.`);
}

/**
 * Removes an object's delete marker. Where that is denied, as in a protected bucket, it restores the last version.
 * @param {string} bucket
 * @param {Version} marker
 */
async function undelete(bucket, marker) {
  const { versions } = await versionsOf(bucket, marker.key);
  const last = versions.find((version) => !version.isMarker);
  if (!last) throw new Error(`No earlier version of ${marker.key} was found.`);
  if (versions[0]?.id !== marker.id) throw new Error(`${marker.key} has changed since it was listed.`);
  if (versions[1] !== last) return restore(bucket, last);
  try {
    await remove(bucket, [{ key: marker.key, version: marker.id }]);
    say(`Restored ${marker.key}.`);
  } catch (error) {
    if (!(error instanceof Refused && error.code === "AccessDenied")) throw error;
    await restore(bucket, last);
  }
}

/**
 * @param {{bucket: string, key: string, version: string}} shown
 * @param {(version: string) => void} select previews a version; an empty ID stands for the current one
 * @param {() => Promise<unknown>} changed
 * @returns {Promise<HTMLElement | null>} `null` if the object has no versions
 */
export async function versionHistory({ bucket, key, version: selected }, select, changed) {
  let page = await versionsOf(bucket, key);
  if (page.versions.every(({ id, isMarker }) => id === "null" && !isMarker)) return null;
  /** @param {Version} version */
  const item = (version) => {
    const { id, isLatest, isMarker, modified } = version;
    const time = new Date(modified).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
    const question = isMarker
      ? {
          title: "Remove this delete marker?",
          text: isLatest && "The previous version becomes current.",
          action: "Remove marker",
        }
      : {
          title: "Delete this version permanently?",
          text: `The version of ${time} cannot be restored afterwards, except from a recovery point.`,
          action: "Delete version",
        };
    const drop = () =>
      ask({ ...question, kind: "danger" }, async () => {
        await remove(bucket, [{ key, version: id }]);
        await changed();
      });
    const isShown = selected ? id === selected : isLatest;
    const download = {
      class: "button quiet square",
      href: downloadUrl(bucket, key, id),
      "aria-label": `Download the version of ${time}`,
      title: "Download",
    };
    return h(
      "li",
      { "aria-current": isShown && "true" },
      h(
        "div",
        { class: "grow" },
        isMarker
          ? h("span", {}, time)
          : button(time, () => select(isLatest ? "" : id), "link", { title: `Version ${id}` }),
        h("small", {}, isMarker ? "Delete marker" : size(version.size), " ", isLatest && badge("current", "info")),
      ),
      !isLatest && !isMarker && button("Restore", () => restore(bucket, version).then(changed), "small"),
      !isMarker && h("a", download, icon("download")),
      iconButton("trash", `Delete the version of ${time}`, drop),
    );
  };
  const list = h("ol", { class: "plain versions" }, page.versions.map(item));
  const more = button(
    "Show older versions",
    async () => {
      page = await versionsOf(bucket, key, page.next ?? {});
      list.append(...page.versions.map(item));
      more.hidden = !page.next;
    },
    "small",
    { hidden: !page.next },
  );
  return h("section", { class: "stack", "aria-label": "Versions" }, h("h3", {}, "Versions"), list, more);
}

/**
 * Shows the objects of a folder whose current version is a delete marker.
 * @param {string} bucket
 * @param {string} folder
 * @param {() => Promise<unknown>} changed
 */
export async function showDeleted(bucket, folder, changed) {
  /** @type {Version[]} */
  let markers = [];
  /** @type {Query | null} */
  let next = {};
  let searched = 0;
  const content = h("div", { class: "stack" });
  const search = async () => {
    for (let request = 0; next && request < SEARCH_REQUESTS; request += 1) {
      // Without a delimiter, this also finds the objects of folders that were deleted whole.
      const page = await listVersions(bucket, { prefix: folder, ...next });
      markers.push(...page.versions.filter((version) => version.isMarker && version.isLatest));
      searched += page.versions.length;
      next = page.next;
    }
    draw();
  };
  /** @param {Version} marker */
  const row = (marker) => {
    const act = async () => {
      await undelete(bucket, marker);
      markers = markers.filter((other) => other !== marker);
      draw();
      await changed();
    };
    const history = {
      href: linkTo(bucket, folder, { object: marker.key }),
      onclick: () => content.closest("dialog")?.close(),
    };
    return [
      h("a", history, marker.key.slice(folder.length) || marker.key),
      moment(marker.modified),
      button("Restore", act, "small", { "aria-label": `Restore ${marker.key}` }),
    ];
  };
  const draw = () => {
    const rows = pager.slice(markers, count(markers.length, "deleted object")).map(row);
    const none = empty(
      "trash",
      "No deleted objects",
      "Only a versioned bucket keeps them, until a lifecycle rule expires them.",
    );
    replace(
      content,
      rows.length ? table("Deleted objects", ["Name", "Deleted", ""], rows) : !next && none,
      pager.element,
      next &&
        h(
          "div",
          { class: "row" },
          h("span", { class: "soft grow" }, `Searched the first ${count(searched, "version")}.`),
          button("Search further", search),
        ),
    );
  };
  const pager = new Pager(draw);
  await search();
  show("Deleted objects", content);
}
