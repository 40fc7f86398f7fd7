// The upload queue. Large files go in parts, several at a time, and failed requests are retried. An upload that a reload
// interrupts resumes when the same file is selected again, because the store knows which parts it has.

import { checksum, place, s3, textOf, toXml, xmlOf } from "./api.js";
import { h, replace } from "./dom.js";
import { count, size } from "./format.js";
import { icon } from "./icons.js";
import { button, iconButton, messageOf } from "./ui.js";

/** The largest file that goes in one request, and the smallest part. */
const PART = 16 * 2 ** 20;
const MAX_PARTS = 10000;
/** Files in progress, and parts in progress per file. */
const CONCURRENCY = 4;
/** The browser's record of incomplete uploads. */
const STORE = "hayloft uploads";
const MAX_BACKOFF = 20000;
const ROWS_SHOWN = 100;

/**
 * @typedef {object} Incomplete a multipart upload that the store knows
 * @property {string} bucket
 * @property {string} key
 * @property {string} id
 * @property {number} size
 * @property {number} changed the file's modification time, which tells it from another of the same name
 */
/** @typedef {{file: File, bucket: string, key: string, sent: number, state: "queued" | "running" | "done" | "failed" | "cancelled" | "exists", mayReplace: boolean, error?: string, stop: AbortController, row: HTMLElement}} Upload */

/** @param {Upload} upload */
const isActive = ({ state }) => state === "queued" || state === "running";

/** @returns {Incomplete[]} */
export function remembered() {
  return JSON.parse(localStorage.getItem(STORE) ?? "[]");
}

/** @param {(all: Incomplete[]) => Incomplete[]} change */
export function remember(change) {
  localStorage.setItem(STORE, JSON.stringify(change(remembered())));
}

/**
 * @param {number} ms
 * @param {AbortSignal} signal
 */
function pause(ms, signal) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, ms);
    signal.addEventListener(
      "abort",
      () => {
        clearTimeout(timer);
        reject(signal.reason);
      },
      { once: true },
    );
  });
}

/** A refusal that a retry cannot fix. */
class PermanentError extends Error {}

/**
 * Sends a body and reports the progress, which `fetch` cannot do.
 * @param {string} url
 * @param {Blob} body
 * @param {Record<string, string>} headers
 * @param {AbortSignal} signal
 * @param {(sent: number) => void} progress
 * @returns {Promise<string>} the ETag
 */
function put(url, body, headers, signal, progress) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const request = new XMLHttpRequest();
    request.open("PUT", url);
    for (const [name, value] of Object.entries({ ...headers, "x-hayloft-console": "1" }))
      request.setRequestHeader(name, value);
    request.upload.addEventListener("progress", (event) => progress(event.loaded));
    request.addEventListener("load", () => {
      if (request.status < 300) {
        resolve(request.getResponseHeader("etag") ?? "");
        return;
      }
      const xml = new DOMParser().parseFromString(request.responseText, "application/xml");
      const text = textOf(xml, "Message") || `The gateway answered ${request.status}.`;
      reject(request.status >= 500 || request.status === 429 ? new Error(text) : new PermanentError(text));
    });
    request.addEventListener("error", () => reject(new Error("The gateway cannot be reached.")));
    request.addEventListener("abort", () => reject(signal.reason));
    signal.addEventListener("abort", () => request.abort(), { once: true });
    request.send(body);
  });
}

/** Dispatches `uploaded` for each completed file. */
class Uploads extends EventTarget {
  /** @type {Upload[]} */
  all = [];
  running = 0;
  /** @type {HTMLElement | null} */
  panel = null;

  isBusy() {
    return this.all.some(isActive);
  }

  /**
   * @param {string} bucket
   * @param {{file: File, key: string}[]} files
   * @param {boolean} [mayReplace] otherwise a file whose key exists waits for the user's decision
   */
  add(bucket, files, mayReplace = false) {
    for (const { file, key } of files) {
      const row = h("li");
      /** @type {Upload} */
      const upload = { file, bucket, key, sent: 0, state: "queued", mayReplace, stop: new AbortController(), row };
      this.all.push(upload);
      this.draw(upload);
    }
    this.showPanel();
    this.next();
  }

  next() {
    while (this.running < CONCURRENCY) {
      const upload = this.all.find((one) => one.state === "queued");
      if (!upload) return;
      this.running += 1;
      this.run(upload).finally(() => {
        this.running -= 1;
        this.next();
      });
    }
  }

  /** @param {Upload} upload */
  async run(upload) {
    upload.state = "running";
    this.draw(upload);
    try {
      if (!upload.mayReplace && (await this.exists(upload))) {
        upload.state = "exists";
      } else {
        await (upload.file.size <= PART ? this.sendWhole(upload) : this.sendInParts(upload));
        upload.state = "done";
        this.dispatchEvent(new Event("uploaded"));
      }
    } catch (error) {
      upload.state = upload.stop.signal.aborted ? "cancelled" : "failed";
      upload.error = messageOf(error);
    }
    this.draw(upload);
    this.showPanel();
  }

  /**
   * False also if the user may not read the object: the upload then shows whether writing is allowed.
   * @param {Upload} upload
   */
  exists(upload) {
    return this.retry(upload, () => s3("HEAD", place(upload.bucket, upload.key))).then(
      () => true,
      () => false,
    );
  }

  /** @param {Upload[]} existing */
  overwrite(existing) {
    for (const upload of existing) {
      Object.assign(upload, { state: "queued", mayReplace: true });
      this.draw(upload);
    }
    this.next();
    this.showPanel();
  }

  /**
   * Retries with backoff until the attempt succeeds, is refused or is cancelled.
   * @template T
   * @param {Upload} upload
   * @param {() => Promise<T>} attempt
   * @returns {Promise<T>}
   */
  async retry(upload, attempt) {
    for (let wait = 500; ; wait = Math.min(2 * wait, MAX_BACKOFF)) {
      try {
        return await attempt();
      } catch (error) {
        const status = /** @type {{status?: number}} */ (error).status ?? 0;
        if (
          error instanceof PermanentError ||
          upload.stop.signal.aborted ||
          (status >= 400 && status < 500 && status !== 429)
        )
          throw error;
        await pause(wait * (0.5 + Math.random()), upload.stop.signal);
      }
    }
  }

  /**
   * @param {Upload} upload
   * @param {Blob} piece
   * @param {Record<string, string>} query
   * @param {Record<string, string>} headers
   */
  async send(upload, piece, query, headers) {
    const sum = checksum(new Uint8Array(await piece.arrayBuffer()));
    let reported = 0;
    const progress = (/** @type {number} */ sent) => {
      upload.sent += sent - reported;
      reported = sent;
      this.draw(upload);
    };
    const url = place(upload.bucket, upload.key, Object.keys(query).length ? query : undefined);
    const etag = await this.retry(upload, () => {
      progress(0);
      return put(url, piece, { ...headers, "x-amz-checksum-crc32": sum }, upload.stop.signal, progress);
    });
    progress(piece.size);
    return { etag, sum };
  }

  /** @param {Upload} upload */
  async sendWhole(upload) {
    const { file } = upload;
    await this.send(upload, file, {}, { "content-type": file.type || "application/octet-stream" });
  }

  /** @param {Upload} upload */
  async sendInParts(upload) {
    const { file, bucket, key } = upload;
    const step = Math.max(PART, Math.ceil(file.size / MAX_PARTS / 2 ** 20) * 2 ** 20);
    const { id, parts } = await this.begin(upload);
    /** @type {{number: number, from: number}[]} */
    const missing = [];
    for (let number = 1, from = 0; from < file.size; number += 1, from += step) {
      if (parts.has(number)) upload.sent += Math.min(step, file.size - from);
      else missing.push({ number, from });
    }
    const work = async () => {
      for (let part = missing.shift(); part; part = missing.shift()) {
        const { number, from } = part;
        const done = await this.send(
          upload,
          file.slice(from, from + step),
          { partNumber: String(number), uploadId: id },
          {},
        );
        parts.set(number, done);
      }
    };
    await Promise.all(Array.from({ length: CONCURRENCY }, work));
    const sorted = [...parts].sort(([a], [b]) => a - b);
    const body = toXml(
      "CompleteMultipartUpload",
      sorted.map(([number, { etag, sum }]) => ({ ETag: etag, ChecksumCRC32: sum, PartNumber: String(number) })),
      "Part",
    );
    await this.retry(upload, async () => {
      const response = await s3("POST", place(bucket, key, { uploadId: id }), body, {
        "content-type": "application/xml",
      });
      const error = (await xmlOf(response)).querySelector("Error");
      if (error) throw new Error(textOf(error, "Message"));
    });
    remember((all) => all.filter((one) => one.id !== id));
  }

  /**
   * Creates a multipart upload, or finds an interrupted one with its completed parts.
   * @param {Upload} upload
   * @returns {Promise<{id: string, parts: Map<number, {etag: string, sum: string}>}>}
   */
  async begin(upload) {
    const { file, bucket, key } = upload;
    const isSame = (/** @type {Incomplete} */ one) =>
      one.bucket === bucket && one.key === key && one.size === file.size && one.changed === file.lastModified;
    const before = remembered().find(isSame);
    if (before) {
      const parts = await this.retry(upload, () => this.parts(before)).catch(() => null);
      if (parts) return { id: before.id, parts };
      remember((all) => all.filter((one) => one.id !== before.id));
    }
    const headers = { "content-type": file.type || "application/octet-stream", "x-amz-checksum-algorithm": "CRC32" };
    const xml = await this.retry(upload, async () =>
      xmlOf(await s3("POST", place(bucket, key, { uploads: "" }), undefined, headers)),
    );
    const id = textOf(xml, "UploadId");
    remember((all) => [...all, { bucket, key, id, size: file.size, changed: file.lastModified }]);
    return { id, parts: new Map() };
  }

  /** @param {Incomplete} upload */
  async parts({ bucket, key, id }) {
    const parts = new Map();
    for (let marker = "0"; marker;) {
      const xml = await xmlOf(await s3("GET", place(bucket, key, { uploadId: id, "part-number-marker": marker })));
      for (const part of xml.querySelectorAll("Part")) {
        parts.set(Number(textOf(part, "PartNumber")), {
          etag: textOf(part, "ETag"),
          sum: textOf(part, "ChecksumCRC32"),
        });
      }
      marker = textOf(xml, "IsTruncated") === "true" ? textOf(xml, "NextPartNumberMarker") : "";
    }
    return parts;
  }

  /** @param {Upload} upload */
  draw(upload) {
    const { file, key, state, sent, row } = upload;
    const status = {
      queued: "Queued",
      running: `${size(sent)} of ${size(file.size)}`,
      done: size(file.size),
      failed: `Failed: ${upload.error}`,
      cancelled: "Cancelled",
      exists: "Not uploaded: an object of this name exists",
    }[state];
    const part = file.size ? sent / file.size : 1;
    // Updating in place keeps the focus on the button.
    if (row.dataset.state === state) {
      row.querySelector("progress")?.setAttribute("value", String(part));
      row.querySelector("small")?.replaceChildren(status);
      return;
    }
    row.dataset.state = state;
    /** @param {Upload["state"]} next */
    const become = (next) => {
      upload.state = next;
      this.draw(upload);
      this.next();
      this.showPanel();
    };
    const cancel = () => (state === "queued" ? become("cancelled") : upload.stop.abort(new Error("Cancelled")));
    const retry = () => {
      Object.assign(upload, { sent: 0, stop: new AbortController() });
      become("queued");
    };
    const action = isActive(upload)
      ? iconButton("close", `Cancel ${key}`, cancel)
      : state === "exists"
        ? button("Replace", () => this.overwrite([upload]), "small", { "aria-label": `Replace ${key}` })
        : iconButton("refresh", `Retry ${key}`, retry);
    replace(
      row,
      h(
        "div",
        { class: "grow" },
        h("span", { class: "name", title: key }, key),
        h("small", { class: state === "failed" && "bad" }, status),
        state === "running" && h("progress", { max: 1, value: part, "aria-label": `Progress of ${key}` }),
      ),
      state === "done" ? icon("good", "good") : action,
    );
  }

  showPanel() {
    this.panel?.remove();
    if (this.all.length === 0) return;
    const inState = (/** @type {string[]} */ ...states) => this.all.filter((upload) => states.includes(upload.state));
    const [active, failed, done] = [this.all.filter(isActive), inState("failed"), inState("done")];
    const existing = inState("exists");
    const title = active.length
      ? `Uploading ${count(active.length, "file")}`
      : `${count(done.length, "file")} uploaded`;
    const clear = () => {
      this.all = this.all.filter(isActive);
      this.showPanel();
    };
    const rows = [...existing, ...failed, ...active, ...inState("cancelled"), ...done]
      .slice(0, ROWS_SHOWN)
      .map((upload) => upload.row);
    this.panel = h(
      "aside",
      { class: "uploads", "aria-label": "Uploads" },
      h(
        "div",
        { class: "row" },
        h(
          "h2",
          { class: "grow" },
          title,
          failed.length > 0 && h("span", { class: "bad" }, `, ${failed.length} failed`),
          existing.length > 0 && `, ${existing.length} skipped`,
        ),
        existing.length > 1 && button("Replace all", () => this.overwrite(existing), "small"),
        active.length < this.all.length && iconButton("close", "Clear finished uploads", clear),
      ),
      h("ul", { class: "plain", tabindex: "0", "aria-label": "Files" }, rows),
    );
    document.body.append(this.panel);
  }
}

export const uploads = new Uploads();
