// The object browser: one folder of a bucket. Its address holds the search and the previewed object.

import { mayCall, read } from "./api.js";
import { breadcrumbs } from "./breadcrumbs.js";
import { bucketHeader } from "./bucket-frame.js";
import { h, replace } from "./dom.js";
import { hasThumbnail } from "./file-types.js";
import { Folder } from "./folder.js";
import { count } from "./format.js";
import { icon } from "./icons.js";
import { archiveUrl, deletedLink, linkTo, pastLink } from "./links.js";
import { confirmDelete, download, newFolder } from "./object-actions.js";
import { ObjectList } from "./object-list.js";
import { PAGE_SIZE, Pager } from "./pager.js";
import { Preview } from "./preview.js";
import { button, complain, empty, iconButton, notice, searchBox, segmented } from "./ui.js";
import { uploads } from "./upload.js";
import { acceptDrops, filePicker, interrupted } from "./upload-sources.js";
import { showDeleted } from "./versions.js";

const VIEW_STORAGE = "hayloft object view ";
const SEARCH_DELAY = 250;
/** While files are uploaded, the folder is listed at most this often. */
const REFRESH_DELAY = 1000;

/** @typedef {import("./folder.js").Order} Order */

/** @type {Record<string, Order>} */
const ORDERS = {
  "A to Z": { by: "key", descending: false },
  "Z to A": { by: "key", descending: true },
  "Newest first": { by: "modified", descending: true },
  "Oldest first": { by: "modified", descending: false },
  "Largest first": { by: "size", descending: true },
  "Smallest first": { by: "size", descending: false },
};

/**
 * @typedef {object} BucketFacts
 * @property {boolean | null} isVersioned whether deletions can be undone; `null` if unknown
 * @property {boolean} hasVersions whether it may have noncurrent versions
 * @property {boolean} isSnapshot
 * @property {boolean} mayReadPoints
 * @property {() => Promise<void>} refreshHeader
 */

class Browser {
  #pager = new Pager(() => this.#turnPage());
  #list;
  #selection = h("div", { class: "row selection", role: "group", "aria-label": "Selection" });
  #sortNote = h("div");
  #nothing = h("div");
  #order = h(
    "select",
    { "aria-label": "Sort" },
    Object.keys(ORDERS).map((title) => h("option", {}, title)),
  );
  #search = searchBox("Search by prefix", (text) => this.#searchSoon(text));
  /** @type {Preview | null} */
  #preview = null;
  /** Whether the preview has its own entry in the history, which closing it then removes. */
  #wasPushed = false;
  #isGallery;
  #searchTimer = 0;
  #refreshTimer = 0;
  #stopped = new AbortController();
  #folder;
  #bucket;

  /**
   * @param {Folder} folder loaded
   * @param {BucketFacts} bucket
   */
  constructor(folder, bucket) {
    this.#folder = folder;
    this.#bucket = bucket;
    this.#list = new ObjectList(folder, { select: () => this.#drawSelection(), sort: (order) => this.#sort(order) });
    const chosen = localStorage.getItem(VIEW_STORAGE + folder.bucket);
    const images = folder.items.filter(({ key }) => hasThumbnail(key)).length;
    this.#isGallery = chosen ? chosen === "gallery" : images > folder.items.length / 2;
    this.#order.addEventListener("change", () => this.#sort(ORDERS[this.#order.value] ?? folder.order));
  }

  /** @param {HTMLElement} place */
  start(place) {
    const { bucket, path } = this.#folder;
    place.append(
      h(
        "div",
        { class: "browser stack" },
        this.#actions(),
        !this.#bucket.isSnapshot && interrupted(bucket),
        this.#toolbar(),
        this.#sortNote,
        this.#nothing,
        this.#list.element,
        this.#pager.element,
        this.#selection,
      ),
    );
    if (!this.#bucket.isSnapshot) acceptDrops(place, bucket, path);
    const { signal } = this.#stopped;
    uploads.addEventListener(
      "uploaded",
      () => (this.#refreshTimer ||= setTimeout(() => this.#refresh(), REFRESH_DELAY)),
      { signal },
    );
    addEventListener("hashchange", () => this.#follow(true), { signal });
    this.#draw();
    // The router may discard a page that loaded too late, and a dialog must not outlive it.
    setTimeout(() => signal.aborted || this.#follow(false));
  }

  stop() {
    this.#stopped.abort();
    clearTimeout(this.#searchTimer);
    clearTimeout(this.#refreshTimer);
    this.#list.stop();
    this.#preview?.close();
  }

  #actions() {
    const folder = this.#folder;
    const { bucket, path } = folder;
    const reload = () => this.#reload();
    const zip = {
      class: "button",
      href: archiveUrl(bucket, path),
      "aria-label": "Download folder as ZIP",
      title: "Download folder as ZIP",
    };
    const actions =
      !this.#bucket.isSnapshot &&
      h(
        "div",
        { class: "row" },
        h("a", zip, icon("download"), "ZIP"),
        button("New folder", () => newFolder(folder, reload)),
        filePicker(bucket, path, "folder"),
        filePicker(bucket, path, "files"),
      );
    return h("div", { class: "row" }, breadcrumbs(folder, linkTo), actions);
  }

  #toolbar() {
    const { bucket, path, search } = this.#folder;
    this.#showSearch(search);
    const views = segmented(
      "View",
      [
        ["list", "List", "list"],
        ["gallery", "Gallery", "grid"],
      ],
      this.#isGallery ? "gallery" : "list",
      (view) => {
        localStorage.setItem(VIEW_STORAGE + bucket, view);
        this.#isGallery = view === "gallery";
        this.#draw();
      },
    );
    const deleted =
      this.#bucket.hasVersions &&
      !this.#bucket.isSnapshot &&
      button("Deleted", () => showDeleted(bucket, path, () => this.#reload()), "quiet", {
        icon: "trash",
        title: "Deleted objects",
      });
    return h(
      "div",
      { class: "row toolbar" },
      this.#search,
      iconButton("refresh", "Refresh", () => this.#reload(), "quiet wide-only"),
      deleted,
      this.#bucket.mayReadPoints &&
        h("a", { class: "button quiet", href: deletedLink(bucket, path) }, icon("trash"), "Recently deleted"),
      this.#bucket.mayReadPoints &&
        h("a", { class: "button quiet", href: pastLink(bucket, path) }, icon("history"), "Go back in time"),
      h("div", { class: "row arrangement" }, this.#order, views),
    );
  }

  /** @param {string} text */
  #showSearch(text) {
    /** @type {HTMLInputElement} */ (this.#search.querySelector("input")).value = text;
  }

  #draw() {
    const folder = this.#folder;
    const { items, hasMore, isInKeyOrder, order, search } = folder;
    const amount = count(items.length, "item");
    const shown = this.#pager.slice(items, hasMore ? `${amount} loaded` : amount, hasMore && isInKeyOrder);
    this.#list.draw(shown, this.#isGallery);
    this.#order.selectedIndex = Object.values(ORDERS).findIndex(
      ({ by, descending }) => by === order.by && descending === order.descending,
    );
    const more = button("Load more", () => folder.loadMore().then(() => this.#draw()), "small");
    const note = `Sorted within the ${amount} loaded so far. The folder has more, which S3 lists only by name.`;
    replace(
      this.#sortNote,
      hasMore && !isInKeyOrder && notice("info", h("div", { class: "row" }, h("span", { class: "grow" }, note), more)),
    );
    replace(
      this.#nothing,
      items.length === 0 &&
        !hasMore &&
        (search
          ? empty(
              "search",
              "No matching objects",
              `No name in this folder begins with “${search}”. The search is case-sensitive.`,
            )
          : empty(
              "upload",
              folder.path ? "This folder is empty" : "This bucket is empty",
              !this.#bucket.isSnapshot && "Drop files or folders here to upload them.",
            )),
    );
  }

  #drawSelection() {
    const folder = this.#folder;
    const items = folder.items.filter(({ key }) => this.#list.selected.has(key));
    // A snapshot has no ZIP downloads.
    const canDownload = !this.#bucket.isSnapshot || (items.length === 1 && !items[0]?.isFolder);
    this.#selection.hidden = items.length === 0;
    replace(
      this.#selection,
      h("strong", { role: "status" }, `${items.length.toLocaleString("en")} selected`),
      button("Select page", () => this.#list.selectPage(true), "quiet wide-only"),
      button("Download", () => download(folder, items), "", { icon: "download", disabled: !canDownload }),
      !this.#bucket.isSnapshot &&
        button("Delete", () => confirmDelete(folder, items, this.#bucket, () => this.#reload()), "danger", {
          icon: "trash",
        }),
      iconButton("close", "Clear selection", () => this.#list.clearSelection()),
    );
  }

  /** @param {Order} order */
  #sort(order) {
    this.#folder.sort(order);
    this.#pager.page = 0;
    this.#draw();
  }

  async #turnPage() {
    const folder = this.#folder;
    if (folder.isInKeyOrder && (this.#pager.page + 1) * PAGE_SIZE > folder.items.length) await folder.loadMore();
    this.#draw();
  }

  async #reload(isSearch = false) {
    await this.#folder.reload();
    if (this.#stopped.signal.aborted) return;
    const keys = new Set(this.#folder.items.map(({ key }) => key));
    for (const key of this.#list.selected) if (!keys.has(key)) this.#list.selected.delete(key);
    this.#draw();
    if (!isSearch) this.#bucket.refreshHeader();
  }

  #refresh() {
    this.#refreshTimer = 0;
    this.#reload().catch(complain);
  }

  /** @param {string} prefix */
  #searchSoon(prefix) {
    clearTimeout(this.#searchTimer);
    this.#searchTimer = setTimeout(() => {
      this.#address({ prefix });
      this.#find(prefix);
    }, SEARCH_DELAY);
  }

  /** @param {string} prefix */
  #find(prefix) {
    this.#folder.search = prefix;
    this.#pager.page = 0;
    this.#reload(true).catch(complain);
  }

  /**
   * Changes the address without adding to the history.
   * @param {{prefix?: string, object?: string, version?: string}} query
   */
  #address(query) {
    const { bucket, path, search } = this.#folder;
    history.replaceState(null, "", linkTo(bucket, path, { prefix: search, ...query }));
  }

  /**
   * Shows what the address names.
   * @param {boolean} isNavigation whether the user came from another address of this page
   */
  #follow(isNavigation) {
    const query = new URLSearchParams(location.hash.split("?").slice(1).join("?"));
    const [key, prefix] = [query.get("object"), query.get("prefix") ?? ""];
    if (isNavigation && prefix !== this.#folder.search) {
      this.#showSearch(prefix);
      this.#find(prefix);
    }
    if (!key) {
      this.#preview?.close();
      this.#preview = null;
      return;
    }
    if (!this.#preview) this.#wasPushed = isNavigation;
    this.#preview ??= this.#openPreview();
    this.#preview.show(key, query.get("version") ?? "");
  }

  #openPreview() {
    const folder = this.#folder;
    /** @type {(object?: string, version?: string) => void} */
    const go = (object, version) => {
      if (!this.#preview || this.#stopped.signal.aborted) return;
      this.#address({ object, version });
      this.#follow(false);
    };
    const closed = () => {
      if (!this.#wasPushed) return go();
      this.#wasPushed = false;
      history.back();
    };
    const changed = () => this.#reload();
    /** @param {string} key */
    const remove = (key) =>
      confirmDelete(folder, [{ key, isFolder: false }], this.#bucket, async () => {
        const objects = folder.items.filter((item) => !item.isFolder);
        const index = objects.findIndex((item) => item.key === key);
        await changed();
        const isKept = folder.items.some((item) => item.key === key);
        const neighbour = isKept ? key : (objects[index + 1] ?? objects[index - 1])?.key;
        if (neighbour) go(neighbour);
        else closed();
      });
    return new Preview({ folder, go, closed, changed, remove: this.#bucket.isSnapshot ? null : remove });
  }
}

/** @type {import("./app.js").Page} */
export async function showObjects(place, session, [bucket = "", ...segments], query) {
  const folder = new Folder(
    bucket,
    segments
      .slice(0, -1)
      .map((segment) => `${segment}/`)
      .join(""),
  );
  // A last segment without a slash is a search too.
  folder.search = query.get("prefix") ?? segments.at(-1) ?? "";
  const [name = "", snapshot] = bucket.split("@");
  // Objects can be browsed even if the bucket's details cannot be read.
  const readInfo = async () =>
    session.accessKeyId ? null : read("GetBucketInfo", { globalAlias: name, access: "true" }).catch(() => null);
  const [info] = await Promise.all([readInfo(), folder.reload()]);
  const header = h("div", { class: "stack" }, bucketHeader(session, name, info, "objects"));
  const refreshHeader = async () => {
    const fresh = await readInfo();
    if (fresh) replace(header, bucketHeader(session, name, fresh, "objects"));
  };
  const current = h("a", { href: linkTo(name, folder.path) }, "Show the current objects");
  replace(
    place,
    header,
    snapshot && notice("info", "This is the read-only snapshot ", h("strong", {}, snapshot), ". ", current),
  );
  const isVersioned = info && info.access?.versioning === "enabled";
  const browser = new Browser(folder, {
    isVersioned,
    hasVersions: !info || Boolean(info.settings?.versioning),
    isSnapshot: Boolean(snapshot),
    mayReadPoints: !snapshot && mayCall(session, "ReadRecoveryPoint"),
    refreshHeader,
  });
  browser.start(place);
  return () => browser.stop();
}
