// The K2V browser: `#/k2v` lists buckets, `#/k2v/BUCKET` partition keys, and `#/k2v/BUCKET/PARTITION` items.

import { Refused, read } from "./api.js";
import { h, replace } from "./dom.js";
import { setting } from "./installation.js";
import { count, size } from "./format.js";
import { icon } from "./icons.js";
import { exists, readIndex, readItem, readItems } from "./k2v-api.js";
import { addItem, deleteItem, keyText, showItem } from "./k2v-item.js";
import { asText, toHex } from "./k2v-value.js";
import {
  badge,
  button,
  empty,
  failure,
  iconButton,
  manualLink,
  messageOf,
  pageHeader,
  searchBox,
  segmented,
  table,
} from "./ui.js";

/** @typedef {import("./k2v-api.js").Item} Item */

const PAGE_SIZE = 50;
/** Characters of a value that a list shows. */
const PREVIEW_LENGTH = 120;
/** Between the last key press and a search. */
const SEARCH_DELAY_MS = 200;

/** @param {...string} path a bucket and a partition key */
function address(...path) {
  return ["#/k2v", ...path.map(encodeURIComponent)].join("/");
}

/**
 * A list that is loaded page by page and searched by prefix.
 * @template T
 * @param {string} searchLabel
 * @param {(range: import("./k2v-api.js").Range) => Promise<import("./k2v-api.js").Page<T>>} fetchPage
 * @param {(entries: T[], prefix: string) => HTMLElement} render
 */
function pagedList(searchLabel, fetchPage, render) {
  /** @type {import("./k2v-api.js").Page<T>} */
  let loaded = { entries: [], next: null };
  let prefix = "";
  let newestRequest = 0;
  let timer = 0;
  const element = h("div", { class: "stack" });
  function draw() {
    const { entries, next } = loaded;
    replace(element, render(entries, prefix), next !== null && button("Load more", () => load(next)));
  }
  /** @param {string} [start] continues the list; without it, the list starts again */
  async function load(start) {
    const request = (newestRequest += 1);
    const page = await fetchPage({ prefix, start, limit: PAGE_SIZE });
    if (request !== newestRequest) return;
    loaded = { ...page, entries: [...(start === undefined ? [] : loaded.entries), ...page.entries] };
    draw();
  }
  /** @returns {Promise<void>} */
  const reload = () => load().catch((error) => replace(element, failure(error, reload)));
  const search = searchBox(searchLabel, (text) => {
    prefix = text;
    clearTimeout(timer);
    timer = setTimeout(reload, SEARCH_DELAY_MS);
  });
  /** @param {(entries: T[]) => T[]} change */
  const update = (change) => {
    loaded.entries = change(loaded.entries);
    draw();
  };
  return { element, search, reload, update };
}

/** @param {import("./app.js").Session} session */
async function bucketNames({ accessKeyId }) {
  if (!accessKeyId) return (await read("ListBuckets")).flatMap((bucket) => bucket.globalAliases.slice(0, 1)).sort();
  const { buckets } = await read("GetKeyInfo", { id: accessKeyId });
  return buckets.flatMap((bucket) => [...bucket.localAliases, ...bucket.globalAliases].slice(0, 1)).sort();
}

/**
 * What a bucket holds, by the first page of its index.
 * @param {string} bucket
 */
async function contents(bucket) {
  const { entries, next } = await readIndex(bucket, { limit: PAGE_SIZE });
  if (!entries.length) return "No items";
  const items = count(
    entries.reduce((sum, partition) => sum + partition.entries, 0),
    "item",
  );
  const text =
    next === null ? `${items} in ${count(entries.length, "partition")}` : `More than ${PAGE_SIZE} partitions`;
  return h("span", { class: "info" }, text);
}

/**
 * @param {HTMLElement} place
 * @param {import("./app.js").Session} session
 */
async function showBuckets(place, session) {
  const names = await bucketNames(session);
  /** @type {Map<string, HTMLElement>} */
  const cells = new Map();
  // One count at a time, and only for buckets that are shown, so that many buckets cause no burst of requests.
  let queue = Promise.resolve();
  let isClosed = false;
  /** @param {string} name */
  const cellOf = (name) => {
    const cell = cells.get(name) ?? h("small");
    cells.set(name, cell);
    queue = queue.then(async () => {
      if (cell.hasChildNodes() || !place.contains(cell) || isClosed) return;
      cell.append(
        await contents(name).catch((error) =>
          error instanceof Refused && error.status === 403 ? "No access" : messageOf(error),
        ),
      );
    });
    return cell;
  };
  const list = pagedList(
    "Search buckets",
    async ({ prefix = "", start = "" }) => {
      const found = names.filter((name) => name.includes(prefix.toLowerCase()) && name >= start);
      return { entries: found.slice(0, PAGE_SIZE), next: found[PAGE_SIZE] ?? null };
    },
    (found) => {
      const tiles = found.map((name) =>
        h("li", {}, h("a", { href: address(name) }, icon("bucket"), h("strong", {}, name), cellOf(name))),
      );
      if (tiles.length) return h("ul", { class: "plain k2v-buckets", "aria-label": "Buckets" }, tiles);
      return names.length
        ? empty("search", "No matching buckets")
        : empty("bucket", "No buckets", "K2V items are stored in buckets.");
    },
  );
  place.append(h("div", { class: "filters" }, list.search), list.element);
  await list.reload();
  return () => void (isClosed = true);
}

/**
 * @param {HTMLElement} place
 * @param {string} bucket
 */
async function showPartitions(place, bucket) {
  const list = pagedList(
    "Search by prefix",
    (range) => readIndex(bucket, range),
    (partitions, prefix) => {
      const rows = partitions.map(({ pk, entries, conflicts, bytes }) => [
        h(
          "span",
          { class: "chips" },
          h("a", { href: address(bucket, pk) }, keyText(pk)),
          conflicts > 0 && badge(count(conflicts, "conflict"), "warn", "warn"),
        ),
        entries.toLocaleString("en"),
        size(bytes),
      ]);
      if (rows.length) return table("Partition keys", ["Partition key", ">Items", ">Size"], rows);
      if (prefix) return empty("search", "No partition key has this prefix");
      return empty("k2v", "No items in this bucket", "K2V items are separate from the bucket's objects.");
    },
  );
  const add = () => addItem(bucket, undefined, (partitionKey) => (location.hash = address(bucket, partitionKey)));
  const actions = [
    iconButton("refresh", "Refresh", list.reload, ""),
    button("New item", add, "main", { icon: "plus" }),
  ];
  await list.reload();
  place.append(
    pageHeader(bucket, { crumbs: [["K2V", address()]], actions }),
    h("div", { class: "filters" }, list.search),
    list.element,
  );
}

/** @param {Item} item */
function preview({ values }) {
  if (values.length > 1) return badge(`${values.length} concurrent values`, "warn", "warn");
  const value = values[0] ?? new Uint8Array();
  const text = asText(value);
  const start = text?.slice(0, PREVIEW_LENGTH) ?? toHex(value.subarray(0, PREVIEW_LENGTH / 3));
  return h("span", { class: "k2v-preview" }, text === null && badge("binary"), h("code", {}, start));
}

/**
 * @param {HTMLElement} place
 * @param {string} bucket
 * @param {string} partitionKey
 */
async function showItems(place, bucket, partitionKey) {
  let conflictsOnly = false;
  /** @param {Item} item */
  const row = (item) => {
    /** @param {Item | undefined} now */
    const changed = (now) =>
      list.update((items) =>
        items.flatMap((other) => (other.sortKey !== item.sortKey ? [other] : now && exists(now) ? [now] : [])),
      );
    const open = async () => {
      const now = await readItem(item);
      if (now && exists(now)) return showItem(now, changed);
      changed(now);
      throw new Error("This item has been deleted.");
    };
    return [
      button(keyText(item.sortKey), open, "link"),
      preview(item),
      size(item.values.reduce((sum, value) => sum + (value?.length ?? 0), 0)),
      iconButton("trash", `Delete ${keyText(item.sortKey)}`, () => deleteItem(item, changed)),
    ];
  };
  /** @type {ReturnType<typeof pagedList<Item>>} */
  const list = pagedList(
    "Search by prefix",
    (range) => readItems(bucket, partitionKey, { ...range, conflictsOnly }),
    (items, prefix) => {
      if (items.length)
        return h("div", { class: "k2v-items" }, table("Items", ["Sort key", "Value", ">~Size", ""], items.map(row)));
      if (prefix) return empty("search", "No sort key has this prefix");
      return conflictsOnly ? empty("good", "No conflicts") : empty("k2v", "No items in this partition");
    },
  );
  const filter = segmented(
    "Items",
    [
      ["", "All items"],
      ["conflicts", "Conflicts"],
    ],
    "",
    (value) => {
      conflictsOnly = Boolean(value);
      list.reload();
    },
  );
  /** @param {string} key */
  const added = (key) => (key === partitionKey ? list.reload() : (location.hash = address(bucket, key)));
  const add = button("New item", () => addItem(bucket, partitionKey, added), "main", { icon: "plus" });
  const header = pageHeader(keyText(partitionKey), {
    crumbs: [
      ["K2V", address()],
      [bucket, address(bucket)],
    ],
    actions: [iconButton("refresh", "Refresh", list.reload, ""), add],
  });
  await list.reload();
  place.append(header, h("div", { class: "filters" }, list.search, filter), list.element);
}

/** @type {import("./app.js").Page} */
export async function showK2v(place, session, [bucket, partitionKey]) {
  const isAvailable = session.k2v && session.mayBrowse;
  if (isAvailable && bucket) {
    return partitionKey === undefined ? showPartitions(place, bucket) : showItems(place, bucket, partitionKey);
  }
  const text = [
    "Small values under a partition key and a sort key, stored in buckets beside their objects. ",
    manualLink("k2v"),
  ];
  place.append(pageHeader("K2V", { text }));
  if (isAvailable) return showBuckets(place, session);
  const enable = ["Set ", ...setting("k2v_api.api_bind_addr"), ", and restart it."];
  place.append(
    session.k2v
      ? empty(
          "lock",
          "This token cannot browse items",
          "Sign in with an access key, or with a token that has full access.",
        )
      : empty("k2v", "K2V is disabled on this gateway", enable),
  );
}
