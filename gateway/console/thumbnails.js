// Thumbnails, made in the browser because the gateway decodes no images. Each costs a download of the whole object, so
// only images in view are loaded, a few at a time, and only the reduced copy is kept.

import { contentUrl } from "./links.js";

export const MAX_THUMBNAIL_SOURCE = 12e6;
/** Leaves half of a browser's six connections to listings and previews. */
const CONCURRENCY = 3;
/** The longer side in pixels: twice a tile's, for dense screens. */
const SIDE = 400;
const CACHED = 500;

/** Thumbnails by their sources, oldest first. @type {Map<string, string>} */
const cache = new Map();

/**
 * @param {string} url
 * @param {AbortSignal} signal
 */
async function render(url, signal) {
  // The range bounds the download even if the object was replaced after it was listed.
  const response = await fetch(url, { signal, headers: { range: `bytes=0-${MAX_THUMBNAIL_SOURCE}` } });
  if (!response.ok) throw new Error(`The gateway answered ${response.status}.`);
  const image = await createImageBitmap(await response.blob());
  const scale = Math.min(1, SIDE / image.width, SIDE / image.height);
  const canvas = new OffscreenCanvas(Math.ceil(image.width * scale), Math.ceil(image.height * scale));
  const context = /** @type {OffscreenCanvasRenderingContext2D} */ (canvas.getContext("2d"));
  context.imageSmoothingQuality = "high";
  context.drawImage(image, 0, 0, canvas.width, canvas.height);
  image.close();
  return URL.createObjectURL(await canvas.convertToBlob({ type: "image/webp", quality: 0.8 }));
}

/** Fills frames with thumbnails as they come into view. */
export class Thumbnails {
  /** @type {Map<Element, string>} */
  #waiting = new Map();
  /** @type {Set<Element>} */
  #visible = new Set();
  #running = 0;
  #abort = new AbortController();
  #observer = new IntersectionObserver(
    (entries) => {
      for (const { target, isIntersecting } of entries) {
        if (isIntersecting) this.#visible.add(target);
        else this.#visible.delete(target);
      }
      this.#next();
    },
    { rootMargin: "200px" },
  );

  /**
   * @param {Element} frame keeps its content, an icon, until there is a thumbnail
   * @param {string} bucket
   * @param {{key: string, size: number, etag: string}} object
   */
  add(frame, bucket, { key, size, etag }) {
    if (size === 0 || size > MAX_THUMBNAIL_SOURCE) return;
    const url = contentUrl(bucket, key, etag);
    const cached = cache.get(url);
    if (cached) {
      show(frame, cached);
      return;
    }
    this.#waiting.set(frame, url);
    this.#observer.observe(frame);
  }

  /** Forgets all frames and cancels their downloads. */
  clear() {
    this.#observer.disconnect();
    this.#waiting.clear();
    this.#visible.clear();
    this.#abort.abort();
    this.#abort = new AbortController();
  }

  #next() {
    for (const frame of this.#visible) {
      if (this.#running >= CONCURRENCY) return;
      const url = this.#waiting.get(frame);
      this.#waiting.delete(frame);
      this.#visible.delete(frame);
      this.#observer.unobserve(frame);
      if (url) this.#load(frame, url);
    }
  }

  /**
   * @param {Element} frame
   * @param {string} url
   */
  async #load(frame, url) {
    this.#running += 1;
    try {
      const thumbnail = await render(url, this.#abort.signal);
      cache.set(url, thumbnail);
      for (const [source, old] of [...cache].slice(0, -CACHED)) {
        cache.delete(source);
        URL.revokeObjectURL(old);
      }
      show(frame, thumbnail);
    } catch (error) {
      frame.setAttribute("title", `No thumbnail: ${error instanceof Error ? error.message : error}`);
    } finally {
      this.#running -= 1;
      this.#next();
    }
  }
}

/**
 * @param {Element} frame
 * @param {string} src
 */
function show(frame, src) {
  frame.replaceChildren(Object.assign(new Image(), { src, alt: "" }));
}
