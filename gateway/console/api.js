// What the pages ask of the gateway: the admin interface and S3, on the port that they came from.

/** A refusal, in the gateway's words. */
export class Refused extends Error {
  /**
   * @param {number} status
   * @param {string} code
   * @param {string} message
   */
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** @param {Response} response */
async function refusal(response) {
  const text = await response.text();
  if ((response.headers.get("content-type") ?? "").includes("json")) {
    const { code = "", message = text } = JSON.parse(text);
    return new Refused(response.status, code, message);
  }
  const xml = new DOMParser().parseFromString(text, "application/xml");
  const message = textOf(xml, "Message") || `The gateway answered ${response.status}.`;
  return new Refused(response.status, textOf(xml, "Code"), message);
}

/**
 * @param {string} url
 * @param {RequestInit} [options]
 */
async function request(url, options = {}) {
  const early = options.method ? undefined : window.early.get(url);
  window.early.delete(url);
  const headers = { ...options.headers, "x-hayloft-console": "1" };
  let response;
  try {
    response = await (early ?? fetch(url, { ...options, headers }));
  } catch {
    throw new Refused(0, "Unreachable", "The gateway can't be reached.");
  }
  if (response.status === 401) dispatchEvent(new Event("signed-out"));
  if (!response.ok) throw await refusal(response);
  return response;
}

/**
 * Something of the console itself.
 * @param {string} url
 * @param {string} [method]
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export async function ask(url, method, body) {
  const response = await request(url, method ? { method, body: body === undefined ? undefined : JSON.stringify(body) } : {});
  const text = await response.text();
  return text ? JSON.parse(text) : null;
}

/**
 * Calls a reading endpoint of the admin interface.
 * @param {string} endpoint
 * @param {Record<string, string>} [query]
 */
export function read(endpoint, query) {
  return ask(`api/${endpoint}${query ? `?${new URLSearchParams(query)}` : ""}`);
}

/**
 * Calls an acting one.
 * @param {string} endpoint
 * @param {unknown} body
 * @param {Record<string, string>} [query]
 */
export function act(endpoint, body, query) {
  return ask(`api/${endpoint}${query ? `?${new URLSearchParams(query)}` : ""}`, "POST", body);
}

/**
 * The address of a bucket or an object.
 * @param {string} bucket
 * @param {string} key
 * @param {Record<string, string>} [query]
 */
export function place(bucket, key, query) {
  /** @param {string} segment */
  const isDots = (segment) => segment === "." || segment === "..";
  if (isDots(bucket)) throw new Refused(400, "InvalidBucketName", `${bucket} is not a bucket name.`);
  const segments = key.split("/");
  // Browsers resolve dot segments in a path, even percent-encoded ones, which would address another object or bucket.
  if (segments.some(isDots)) {
    return `s3-key/${encodeURIComponent(bucket)}?key=${encodeURIComponent(key)}${query ? `&${new URLSearchParams(query)}` : ""}`;
  }
  const path = segments.map(encodeURIComponent).join("/");
  return `s3/${encodeURIComponent(bucket)}/${path}${query ? `?${new URLSearchParams(query)}` : ""}`;
}

/**
 * Calls S3.
 * @param {string} method
 * @param {string} url from `place`
 * @param {BodyInit} [body]
 * @param {Record<string, string>} [headers]
 */
export function s3(method, url, body, headers = {}) {
  return request(url, { method, body, headers });
}

/**
 * @param {ParentNode} parent
 * @param {string} name
 */
export function textOf(parent, name) {
  return parent.querySelector(name)?.textContent ?? "";
}

/** @param {Response} response */
export async function xmlOf(response) {
  return new DOMParser().parseFromString(await response.text(), "application/xml");
}

/**
 * @param {string} name
 * @param {Record<string, string | undefined>[]} items
 * @param {string} item
 */
export function toXml(name, items, item) {
  const xml = document.implementation.createDocument(null, name);
  for (const fields of items) {
    const element = xml.createElement(item);
    for (const [field, value] of Object.entries(fields)) {
      if (value === undefined) continue;
      const child = xml.createElement(field);
      child.textContent = value;
      element.append(child);
    }
    xml.documentElement.append(element);
  }
  return new XMLSerializer().serializeToString(xml);
}

/** @typedef {{key: string, size: number, modified: string, etag: string}} Entry */
/** @typedef {{folders: string[], objects: Entry[], next: string}} Listing */

/**
 * A page of what lies below a prefix.
 * @param {string} bucket
 * @param {{prefix?: string, deep?: boolean, token?: string, max?: number}} options `deep`: what lies in folders, too
 * @returns {Promise<Listing>}
 */
export async function list(bucket, { prefix = "", deep = false, token = "", max = 200 }) {
  /** @type {Record<string, string>} */
  const query = { "list-type": "2", prefix, "max-keys": String(max) };
  if (!deep) query.delimiter = "/";
  if (token) query["continuation-token"] = token;
  const xml = await xmlOf(await s3("GET", place(bucket, "", query)));
  const objects = [...xml.querySelectorAll("Contents")].map((entry) => ({
    key: textOf(entry, "Key"),
    size: Number(textOf(entry, "Size")),
    modified: textOf(entry, "LastModified"),
    etag: textOf(entry, "ETag"),
  }));
  const folders = [...xml.querySelectorAll("CommonPrefixes > Prefix")].map((folder) => folder.textContent ?? "");
  return { folders, objects, next: textOf(xml, "NextContinuationToken") };
}

/**
 * Deletes objects, or versions of them.
 * @param {string} bucket
 * @param {{key: string, version?: string}[]} objects at most 1,000
 */
export async function remove(bucket, objects) {
  const body = toXml("Delete", objects.map(({ key, version }) => ({ Key: key, VersionId: version })), "Object");
  const sum = checksum(new TextEncoder().encode(body));
  const headers = { "content-type": "application/xml", "x-amz-checksum-crc32": sum };
  const xml = await xmlOf(await s3("POST", place(bucket, "", { delete: "" }), body, headers));
  const failed = xml.querySelector("Error");
  if (failed) throw new Refused(409, textOf(failed, "Code"), `${textOf(failed, "Key")}: ${textOf(failed, "Message")}`);
}

const CRC = new Uint32Array(256).map((_, byte) => {
  let value = byte;
  for (let bit = 0; bit < 8; bit += 1) value = value & 1 ? (value >>> 1) ^ 0xedb88320 : value >>> 1;
  return value;
});

/**
 * CRC-32 as S3 writes it. (SHA-256 is kept from pages that came without TLS.)
 * @param {Uint8Array} data
 */
export function checksum(data) {
  let sum = 0xffffffff;
  for (const byte of data) sum = /** @type {number} */ (CRC[(sum ^ byte) & 0xff]) ^ (sum >>> 8);
  sum = ~sum;
  return btoa(String.fromCharCode((sum >>> 24) & 0xff, (sum >>> 16) & 0xff, (sum >>> 8) & 0xff, sum & 0xff));
}
