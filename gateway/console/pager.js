// Moves through a long list one page at a time, which keeps the document small.

import { h, replace } from "./dom.js";
import { complain } from "./ui.js";
import { icon } from "./icons.js";

export const PAGE_SIZE = 100;

export class Pager {
  page = 0;
  #text = h("span", { class: "soft grow", role: "status" });
  #previous;
  #next;

  /** @param {() => unknown} changed draws `page`, first loading more if it lies beyond the list */
  constructor(changed) {
    /** @type {(name: "left" | "right", label: string, step: number) => HTMLButtonElement} */
    const arrow = (name, label, step) => {
      const onclick = async () => {
        if (this.element.ariaBusy) return;
        this.element.ariaBusy = "true";
        this.page += step;
        try {
          await changed();
          scrollTo(0, 0);
        } catch (error) {
          this.page -= step;
          complain(error);
        } finally {
          this.element.ariaBusy = null;
        }
      };
      return h("button", { type: "button", class: "square", "aria-label": label, title: label, onclick }, icon(name));
    };
    this.#previous = arrow("left", "Previous page", -1);
    this.#next = arrow("right", "Next page", 1);
    this.element = h("div", { class: "row pager" }, this.#text, this.#previous, this.#next);
  }

  /**
   * Returns the items of the current page, and updates the controls.
   * @template T
   * @param {T[]} items
   * @param {string} total the length of the list in words
   * @param {boolean} [hasMore] whether more can be loaded
   */
  slice(items, total, hasMore = false) {
    const last = Math.max(0, Math.ceil(items.length / PAGE_SIZE) - 1);
    this.page = Math.min(this.page, last);
    const from = this.page * PAGE_SIZE;
    const shown = items.slice(from, from + PAGE_SIZE);
    const range = `${(from + 1).toLocaleString("en")}–${(from + shown.length).toLocaleString("en")} of `;
    const isPaged = last > 0 || hasMore;
    replace(this.#text, isPaged && shown.length > 0 && range, total);
    this.#previous.disabled = this.page === 0;
    this.#next.disabled = this.page === last && !hasMore;
    this.#previous.hidden = this.#next.hidden = !isPaged;
    this.element.hidden = items.length === 0 && !hasMore;
    return shown;
  }
}
