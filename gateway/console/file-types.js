// What kind of file an object is. Listings have no content types, so there the name decides.

import { icon } from "./icons.js";

/** Each is also the name of an icon. @typedef {"image" | "video" | "audio" | "pdf" | "text" | "code" | "table" | "archive" | "file"} FileKind */

/** @type {[FileKind, string][]} */
const EXTENSIONS = [
  ["image", "jpg jpeg png gif webp avif bmp svg ico heic heif tif tiff dng cr2 cr3 nef arw"],
  ["video", "mp4 m4v mov webm mkv avi ogv"],
  ["audio", "mp3 m4a aac flac wav ogg opus"],
  ["pdf", "pdf"],
  ["text", "txt md log rst srt"],
  ["table", "csv tsv"],
  ["code", "json xml yaml yml toml ini conf html htm css js mjs ts py rs go c h java sh sql tf"],
  ["archive", "zip tar gz tgz bz2 xz zst 7z rar iso img deb rpm"],
];
const KINDS = new Map(EXTENSIONS.flatMap(([kind, list]) => list.split(" ").map((name) => [name, kind])));

/** @param {string} key */
export function extension(key) {
  return /\.([a-z0-9]{1,5})$/i.exec(key)?.[1]?.toLowerCase() ?? "";
}

/** @param {string} key */
export function kindOfName(key) {
  return KINDS.get(extension(key)) ?? "file";
}

/**
 * @param {string} key
 * @param {string} contentType
 * @returns {FileKind}
 */
export function kindOfObject(key, contentType) {
  const [family] = contentType.split("/");
  if (family === "image" || family === "video" || family === "audio") return family;
  if (contentType.startsWith("application/pdf")) return "pdf";
  if (/^text\/|[/+-](json|xml|yaml|toml|javascript|sh)(;|$)/.test(contentType)) return "text";
  return kindOfName(key);
}

/** @param {FileKind | "folder"} kind */
export function fileIcon(kind) {
  return icon(kind, `file-icon kind-${kind}`);
}

/**
 * Whether browsers can decode an image of this name into a bitmap.
 * @param {string} key
 */
export function hasThumbnail(key) {
  return /^(jpe?g|png|gif|webp|avif|bmp|ico)$/.test(extension(key));
}

/**
 * The last segment of a key, or the key if that is empty.
 * @param {string} key
 */
export function baseName(key) {
  return key.split("/").pop() || key;
}
