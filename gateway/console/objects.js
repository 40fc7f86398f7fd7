// What is in a bucket: folders, files, and what can be done with them.

import { ask as call, list, place as at, remove, s3 } from "./api.js";
import { ask, button, complain, copyable, h, input, say, show, table } from "./dom.js";
import { count, moment, size } from "./format.js";
import { linkTo } from "./buckets.js";
import { interrupted, uploads } from "./upload.js";
import { deletedList, versionList } from "./versions.js";

/** Bytes of a text that are shown. */
const TEXT = 256 * 1024;

/**
 * Shows an object as far as a browser can.
 * @param {string} bucket
 * @param {string} key
 * @param {string} kind
 */
async function preview(bucket, key, kind) {
  const url = at(bucket, key);
  if (kind.startsWith("image/")) return h("img", { src: url, alt: `Picture ${key}` });
  if (kind.startsWith("video/")) return h("video", { src: url, controls: true, "aria-label": key });
  if (kind.startsWith("audio/")) return h("audio", { src: url, controls: true, "aria-label": key });
  if (kind === "application/pdf") return h("p", {}, h("a", { href: url, target: "_blank", rel: "noopener" }, "Open the document"));
  if (/^text\/|json|xml|yaml|toml|javascript|x-sh/.test(kind)) {
    const response = await s3("GET", url, undefined, { range: `bytes=0-${TEXT - 1}` });
    return h("pre", { tabindex: "0", "aria-label": "Beginning of the text" }, await response.text());
  }
  return null;
}

/**
 * @param {string} bucket
 * @param {string} key
 * @param {() => unknown} changed
 */
async function details(bucket, key, changed) {
  const head = await s3("HEAD", at(bucket, key));
  const kind = head.headers.get("x-hayloft-content-type") ?? head.headers.get("content-type") ?? "";
  const named = [...head.headers].filter(([name]) => name.startsWith("x-amz-meta-"));
  const length = Number(head.headers.get("content-length"));
  const shown = length > 0 ? await preview(bucket, key, kind).catch(() => null) : null;
  const versions = await versionList(bucket, key, () => {
    dialog.close();
    return changed();
  }).catch(() => null);
  const share = () => ask({
    title: "Share by a link",
    text: "Whoever has the link can read this object, without a key, until it ends.",
    fields: [{ name: "seconds", label: "For how long", value: "86400", options: [["3600", "an hour"], ["86400", "a day"], ["604800", "a week"]] }],
    action: "Make the link",
  }, async ({ seconds }) => {
    const link = await call("share", "POST", { bucket, object: key, seconds: Number(seconds) });
    const { hostname } = new URL(link.url);
    const isLocal = /^(127(\.\d+){3}|\[::1\]|(.+\.)?localhost)$/.test(hostname);
    const warning = h("p", { class: "warn" }, `This link names ${hostname}, so it works only on this machine. Set s3_api.public_url in the gateway's configuration to get links for others.`);
    show("The link", copyable(link.url, "the link"), isLocal && warning, h("p", { class: "soft" }, `It ends on ${new Date(link.until).toLocaleString()}, or when the access key “${link.key}” is deleted.`));
  });
  const dialog = show(
    key.split("/").pop() || key,
    shown ? h("div", { class: "preview" }, shown) : null,
    h("dl", {},
      h("dt", {}, "Size"), h("dd", {}, size(length)),
      h("dt", {}, "Type"), h("dd", {}, kind),
      h("dt", {}, "Changed"), h("dd", {}, moment(new Date(head.headers.get("last-modified") ?? 0).toISOString())),
      named.flatMap(([name, value]) => [h("dt", {}, name.slice("x-amz-meta-".length)), h("dd", {}, value)])),
    h("div", { class: "row" },
      h("a", { class: "button main", href: at(bucket, key, { "response-content-disposition": `attachment; filename*=UTF-8''${encodeURIComponent(key.split("/").pop() ?? "")}` }) }, "Download"),
      button("Share", share)),
    versions,
  );
}

/**
 * Deletes objects, and all that lies in folders.
 * @param {string} bucket
 * @param {string[]} names
 * @param {(done: number) => void} progress
 */
async function removeAll(bucket, names, progress) {
  let done = 0;
  const some = async (/** @type {string[]} */ keys) => {
    if (keys.length === 0) return;
    await remove(bucket, keys.map((key) => ({ key })));
    done += keys.length;
    progress(done);
  };
  const files = names.filter((name) => !name.endsWith("/"));
  for (let from = 0; from < files.length; from += 1000) await some(files.slice(from, from + 1000));
  for (const prefix of names.filter((name) => name.endsWith("/"))) {
    for (;;) {
      const { objects } = await list(bucket, { prefix, deep: true, max: 1000 });
      if (objects.length === 0) break;
      await some(objects.map((object) => object.key));
    }
  }
  return done;
}

/**
 * The files of something that was dropped, folders included.
 * @param {DataTransfer} dropped
 * @returns {Promise<{file: File, path: string}[]>}
 */
async function filesOf(dropped) {
  const entries = [...dropped.items].map((item) => item.webkitGetAsEntry()).filter((entry) => entry !== null);
  /** @type {{file: File, path: string}[]} */
  const out = [];
  const walk = async (/** @type {FileSystemEntry} */ entry, /** @type {string} */ above) => {
    const path = above + entry.name;
    if (entry.isFile) {
      const file = await new Promise((resolve, reject) => /** @type {FileSystemFileEntry} */ (entry).file(resolve, reject));
      out.push({ file: /** @type {File} */ (file), path });
      return;
    }
    const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
    for (;;) {
      /** @type {FileSystemEntry[]} */
      const some = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
      if (some.length === 0) return;
      for (const inner of some) await walk(inner, `${path}/`);
    }
  };
  for (const entry of entries) await walk(entry, "");
  return out;
}

/** @type {import("./app.js").Page} */
export async function showObjects(place, session, [bucket = "", ...path]) {
  const prefix = path.slice(0, -1).map((part) => `${part}/`).join("") + (path[path.length - 1] ?? "");
  const folder = prefix.slice(0, prefix.lastIndexOf("/") + 1);
  /** @type {import("./api.js").Listing} */
  let shown = { folders: [], objects: [], next: "" };
  /** @type {Set<string>} */
  const chosen = new Set();
  const content = h("div");
  const bar = h("div", { class: "row" });

  const choice = (/** @type {string} */ name) => {
    const box = h("input", { type: "checkbox", checked: chosen.has(name), "aria-label": `Choose ${name}` });
    box.addEventListener("change", () => {
      if (box.checked) chosen.add(name);
      else chosen.delete(name);
      drawBar();
    });
    return box;
  };
  const draw = () => {
    const folders = shown.folders.map((name) => [choice(name), h("a", { class: "folder", href: linkTo(bucket, name) }, name.slice(folder.length)), "", ""]);
    const objects = shown.objects.filter((object) => object.key !== folder).map((object) => {
      const open = h("button", { type: "button", class: "link" }, object.key.slice(folder.length));
      open.addEventListener("click", () => details(bucket, object.key, reload).catch(complain));
      return [choice(object.key), open, size(object.size), moment(object.modified)];
    });
    const more = button("Show more", async () => {
      const next = await list(bucket, { prefix, token: shown.next });
      shown = { folders: [...shown.folders, ...next.folders], objects: [...shown.objects, ...next.objects], next: next.next };
      draw();
    });
    const rows = [...folders, ...objects];
    content.replaceChildren(rows.length ? table("Objects", ["", "Name", ">Size", "Changed"], rows) : h("p", { class: "empty" }, "Nothing is here. Drop files to upload them."), shown.next ? more : "");
  };
  const reload = async () => {
    shown = await list(bucket, { prefix });
    chosen.clear();
    draw();
    drawBar();
  };

  /** @param {boolean} directory */
  const picker = (directory) => {
    const id = directory ? "choose-folder" : "choose-files";
    const choose = h("input", { type: "file", multiple: true, id, class: "unseen", webkitdirectory: directory });
    choose.addEventListener("change", () => {
      uploads.add(bucket, [...(choose.files ?? [])].map((file) => ({ file, key: folder + (file.webkitRelativePath || file.name) })));
      choose.value = "";
    });
    return [choose, h("label", { class: directory ? "button" : "button main", for: id }, directory ? "Upload a folder" : "Upload files")];
  };
  const newFolder = () => ask({ title: "New folder", fields: [{ name: "name", label: "Name", required: true }], action: "Make it" }, async ({ name = "" }) => {
    await s3("PUT", at(bucket, `${folder}${name.replace(/\/+$/, "")}/`), new Blob([]));
    await reload();
  });
  const removeChosen = () => {
    const names = [...chosen];
    ask({ title: `Delete ${count(names.length, "entry", "entries")}?`, text: "Folders go with all that is in them. Where the bucket keeps versions, everything can be brought back.", action: "Delete", kind: "danger" }, async () => {
      const done = await removeAll(bucket, names, (number) => (document.title = `${number} deleted`));
      say(`${count(done, "object")} deleted.`);
      await reload();
    });
  };
  const deleted = async () => {
    const content = h("div");
    /** @returns {Promise<void>} */
    const draw = async () => content.replaceChildren(await deletedList(bucket, folder, async () => Promise.all([draw(), reload()])));
    await draw();
    show("Deleted here", content);
  };
  const drawBar = () => {
    const archive = `archive?${new URLSearchParams({ bucket, prefix: folder })}`;
    bar.replaceChildren(
      ...(chosen.size
        ? [button(`Delete ${chosen.size}`, removeChosen, "danger"), button("Choose none", () => { chosen.clear(); draw(); drawBar(); }, "quiet")]
        : [...picker(false), ...picker(true), button("New folder", newFolder), h("a", { class: "button", href: archive }, "Download all as ZIP"), button("Deleted", deleted, "quiet")]),
    );
  };

  const steps = folder.split("/").slice(0, -1);
  const crumbs = h(
    "nav",
    { "aria-label": "Folders", class: "crumbs" },
    h("a", { href: "#/buckets" }, "Buckets"),
    h("a", { href: linkTo(bucket) }, bucket),
    steps.map((step, i) => h("a", { href: linkTo(bucket, `${steps.slice(0, i + 1).join("/")}/`) }, step || "/")),
  );
  const search = input({ name: "prefix", label: "Names that begin with", type: "search", value: prefix.slice(folder.length) });
  search.querySelector("input")?.addEventListener("change", (event) => {
    location.hash = linkTo(bucket, folder + /** @type {HTMLInputElement} */ (event.target).value);
  });
  place.addEventListener("dragover", (event) => {
    event.preventDefault();
    place.classList.add("drop");
  });
  place.addEventListener("dragleave", () => place.classList.remove("drop"));
  place.addEventListener("drop", async (event) => {
    event.preventDefault();
    place.classList.remove("drop");
    if (!event.dataTransfer) return;
    const files = await filesOf(event.dataTransfer).catch((error) => (complain(error), []));
    uploads.add(bucket, files.map(({ file, path: name }) => ({ file, key: folder + name })));
  });
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let soon;
  uploads.arrived = (into, key) => {
    if (into !== bucket || !key.startsWith(folder)) return;
    clearTimeout(soon);
    soon = setTimeout(() => reload().catch(() => undefined), 500);
  };
  await reload();
  const settings = session.accessKeyId ? "" : h("a", { class: "button quiet", href: `#/settings/${encodeURIComponent(bucket)}` }, "Settings");
  place.append(crumbs, h("div", { class: "row" }, h("h1", {}, steps[steps.length - 1] ?? bucket), settings), interrupted(bucket) ?? "", bar, search, content);
  return () => {
    uploads.arrived = () => undefined;
    clearTimeout(soon);
  };
}
