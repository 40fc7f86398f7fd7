// Dialogs that act on objects: share, delete, download, and create a folder.

import { ask as call, list, place, remove, s3 } from "./api.js";
import { h } from "./dom.js";
import { setting } from "./installation.js";
import { count } from "./format.js";
import { archiveUrl, downloadUrl } from "./links.js";
import { undoNotice } from "./restore.js";
import { ask, copyable, notice, say, show } from "./ui.js";

/** Keys per DeleteObjects request: the most that S3 accepts. */
const DELETE_BATCH = 1000;
/** Proxies commonly refuse request lines over 8 KiB. */
const MAX_URL = 7000;
const NAMES_SHOWN = 5;

/** @typedef {import("./folder.js").Item} Item */
/** @typedef {import("./folder.js").Folder} Folder */

/**
 * @param {string} bucket
 * @param {string} key
 * @param {string} [version]
 */
export function share(bucket, key, version) {
  /** @type {[string, string][]} */
  const options = [
    ["3600", "1 hour"],
    ["86400", "1 day"],
    ["604800", "7 days"],
  ];
  const question = {
    title: "Share link",
    text: "Anyone with this presigned URL can download the object until it expires.",
    fields: [{ name: "seconds", label: "Expires after", value: "86400", options }],
    action: "Create link",
  };
  ask(question, async ({ seconds }) => {
    const link = await call("share", "POST", {
      bucket,
      object: key,
      version: version || undefined,
      seconds: Number(seconds),
    });
    const { hostname } = new URL(link.url);
    const isLocal = /^(127(\.\d+){3}|\[::1\]|(.+\.)?localhost)$/.test(hostname);
    show(
      "Share link",
      h("div", { class: "snippet" }, copyable(link.url, "the link")),
      h(
        "p",
        { class: "soft" },
        `It expires on ${new Date(link.until).toLocaleString()}, or when the access key “${link.key}” is deleted.`,
      ),
      isLocal &&
        notice(
          "warn",
          `This link names ${hostname}, so it works only on this machine. Set `,
          ...setting("s3_api.public_url", "HAYLOFT_PUBLIC_URL"),
          " to the address at which others reach S3.",
        ),
    );
  });
}

/**
 * Downloads one object as it is, and anything else as a ZIP archive.
 * @param {Folder} folder
 * @param {Item[]} items
 */
export function download({ bucket, path, search, hasMore, items: all }, items) {
  const [first] = items;
  const isWholeFolder = !hasMore && !search && items.length === all.length;
  const href =
    items.length === 1 && first && !first.isFolder
      ? downloadUrl(bucket, first.key)
      : archiveUrl(bucket, path, isWholeFolder ? [] : items.map(({ key }) => key));
  if (href.length > MAX_URL)
    throw new Error("The selection is too large for one archive. Select less, or download the whole folder.");
  h("a", { href, download: "" }).click();
}

/**
 * The keys of objects and of everything in folders, in batches.
 * @param {string} bucket
 * @param {Pick<Item, "key" | "isFolder">[]} items
 */
async function* keysOf(bucket, items) {
  const keys = items.filter((item) => !item.isFolder).map(({ key }) => key);
  for (let from = 0; from < keys.length; from += DELETE_BATCH) yield keys.slice(from, from + DELETE_BATCH);
  for (const { key: prefix } of items.filter((item) => item.isFolder)) {
    let token = "";
    do {
      const page = await list(bucket, { prefix, deep: true, token, max: DELETE_BATCH });
      if (page.objects.length) yield page.objects.map(({ key }) => key);
      token = page.next;
    } while (token);
  }
}

/**
 * Asks, and then deletes. Closing the dialog stops after the current batch.
 * @param {Folder} folder
 * @param {Pick<Item, "key" | "isFolder">[]} items
 * @param {{isVersioned: boolean | null, mayReadPoints: boolean}} facts `isVersioned` is `null` if unknown
 * @param {() => Promise<unknown>} changed
 */
export function confirmDelete({ bucket, path }, items, { isVersioned, mayReadPoints }, changed) {
  const folders = items.filter((item) => item.isFolder).length;
  const what = [items.length > folders && count(items.length - folders, "object"), folders && count(folders, "folder")];
  const names = items.slice(0, NAMES_SHOWN).map(({ key }) => h("li", {}, key.slice(path.length) || key));
  if (items.length > NAMES_SHOWN)
    names.push(h("li", {}, `and ${(items.length - NAMES_SHOWN).toLocaleString("en")} more`));
  const outcome = isVersioned
    ? "The bucket is versioned, so you can restore them."
    : mayReadPoints
      ? undoNotice()
      : "Unless the bucket is versioned, only an operator can undo this, from a recovery point.";
  const progress = h("p", { role: "status" });
  const text = h(
    "div",
    { class: "stack" },
    h("ul", { class: "names" }, names),
    h("p", {}, folders > 0 && "Folders are deleted with everything in them. ", outcome),
    progress,
  );
  const dialog = ask(
    { title: `Delete ${what.filter(Boolean).join(" and ")}?`, text, action: "Delete", kind: "danger" },
    async () => {
      let deleted = 0;
      try {
        for await (const keys of keysOf(bucket, items)) {
          if (!dialog.open) break;
          await remove(
            bucket,
            keys.map((key) => ({ key })),
          );
          deleted += keys.length;
          progress.textContent = `${count(deleted, "object")} deleted so far.`;
        }
        say(`${count(deleted, "object")} deleted.`);
      } finally {
        await changed();
      }
    },
  );
}

/**
 * @param {Folder} folder
 * @param {() => Promise<unknown>} changed
 */
export function newFolder({ bucket, path }, changed) {
  ask(
    { title: "New folder", fields: [{ name: "name", label: "Name", required: true }], action: "Create folder" },
    async ({ name = "" }) => {
      await s3("PUT", place(bucket, `${path}${name.replace(/\/+$/, "")}/`), new Blob([]));
      await changed();
    },
  );
}
