// Where uploads come from: the file dialog, drag and drop, and interrupted uploads.

import { place, Refused, s3 } from "./api.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { icon } from "./icons.js";
import { button, complain, notice, say } from "./ui.js";
import { remember, remembered, uploads } from "./upload.js";

/**
 * A button that opens the file dialog.
 * @param {string} bucket
 * @param {string} folder
 * @param {"files" | "folder"} what
 */
export function filePicker(bucket, folder, what) {
  const id = `choose-${what}`;
  const isFolder = what === "folder";
  const field = h("input", { type: "file", multiple: true, id, class: "unseen", webkitdirectory: isFolder });
  field.addEventListener("change", () => {
    uploads.add(
      bucket,
      [...(field.files ?? [])].map((file) => ({ file, key: folder + (file.webkitRelativePath || file.name) })),
    );
    field.value = "";
  });
  const label = h(
    "label",
    { class: isFolder ? "button" : "button main", for: id },
    !isFolder && icon("upload"),
    `Upload ${what}`,
  );
  return h("span", { class: isFolder && "wide-only" }, field, label);
}

/**
 * A dropped file, or the files of a dropped directory.
 * @param {FileSystemEntry} entry
 * @param {string} prefix
 * @returns {Promise<{file: File, key: string}[]>}
 */
async function filesOf(entry, prefix) {
  const key = prefix + entry.name;
  if (entry.isFile) {
    const file = await new Promise((resolve, reject) =>
      /** @type {FileSystemFileEntry} */ (entry).file(resolve, reject),
    );
    return [{ file, key }];
  }
  const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
  const found = [];
  for (;;) {
    /** @type {FileSystemEntry[]} */
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (batch.length === 0) return found.flat();
    for (const inner of batch) found.push(await filesOf(inner, `${key}/`));
  }
}

/**
 * Uploads what is dropped on an element.
 * @param {HTMLElement} target
 * @param {string} bucket
 * @param {string} folder
 */
export function acceptDrops(target, bucket, folder) {
  // Dragging a thumbnail within the page also offers a file.
  let isInternal = false;
  target.addEventListener("dragstart", () => (isInternal = true));
  target.addEventListener("dragend", () => (isInternal = false));
  target.classList.add("drop-target");
  target.addEventListener("dragover", (event) => {
    if (isInternal || !event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    target.classList.add("dropping");
  });
  target.addEventListener("dragleave", () => target.classList.remove("dropping"));
  target.addEventListener("drop", (event) => {
    event.preventDefault();
    target.classList.remove("dropping");
    const entries = [...(event.dataTransfer?.items ?? [])].flatMap((item) => item.webkitGetAsEntry() ?? []);
    Promise.all(entries.map((entry) => filesOf(entry, folder))).then(
      (files) => uploads.add(bucket, files.flat()),
      complain,
    );
  });
}

/**
 * A notice about the interrupted uploads of a bucket, which resumes them when their files are selected again.
 * @param {string} bucket
 */
export function interrupted(bucket) {
  const queued = new Set(uploads.all.filter((upload) => upload.bucket === bucket).map(({ key }) => key));
  const open = remembered().filter((upload) => upload.bucket === bucket && !queued.has(upload.key));
  if (open.length === 0) return null;
  const field = h("input", { type: "file", multiple: true, id: "resume-files", class: "unseen" });
  field.addEventListener("change", () => {
    const files = [...(field.files ?? [])];
    const matches = open.flatMap(({ key, size, changed }) =>
      files
        .filter((file) => key.endsWith(file.name) && file.size === size && file.lastModified === changed)
        .map((file) => ({ file, key })),
    );
    if (matches.length === 0)
      return say("These files are not the interrupted ones, or they have changed since.", "bad");
    uploads.add(bucket, matches, true);
    element.remove();
  });
  const abort = async () => {
    for (const { key, id } of open) {
      await s3("DELETE", place(bucket, key, { uploadId: id })).catch((error) => {
        if (!(error instanceof Refused && error.status === 404)) throw error;
      });
      remember((all) => all.filter((upload) => upload.id !== id));
    }
    element.remove();
  };
  const title = `${count(open.length, "upload")} ${open.length === 1 ? "was" : "were"} interrupted: `;
  const element = notice(
    "warn",
    h(
      "div",
      { class: "row" },
      h("span", { class: "grow" }, h("strong", {}, title), open.map(({ key }) => key).join(", ")),
      field,
      h("label", { class: "button small", for: field.id }, "Select the files to resume"),
      button("Abort", abort, "small"),
    ),
  );
  return element;
}
