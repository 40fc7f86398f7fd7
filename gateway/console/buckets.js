// The list of buckets.

import { labels, tags } from "./access.js";
import { mayCall, read, s3, textOf, xmlOf } from "./api.js";
import { newBucket, unfinishedSetups } from "./bucket-new.js";
import { h, replace } from "./dom.js";
import { count, moment, size } from "./format.js";
import { icon } from "./icons.js";
import { linkTo, settingsLink } from "./links.js";
import { PAGE_SIZE, Pager } from "./pager.js";
import { button, empty, meter, pageHeader, searchBox, table } from "./ui.js";

const FILTERS = ["public", "website", "versioned", "locked", "protected"];

/** @param {Api.BucketListItem} bucket */
function nameOf(bucket) {
  return bucket.globalAliases[0] ?? bucket.localAliases[0]?.alias ?? bucket.id;
}

/**
 * @param {string} name
 * @param {string} href
 * @param {import("./ui.js").Content} [badges]
 */
function nameCell(name, href, badges) {
  return h("div", { class: "bucket-name" }, h("a", { href }, icon("bucket"), name), badges);
}

/**
 * @param {Api.BucketListItem} bucket
 * @param {Api.BucketSize | null | undefined} usage `null` if it could not be read, `undefined` while it is loading
 */
function usageCells(bucket, usage) {
  if (!usage) return [0, 1].map(() => h("span", { class: "soft" }, usage === null ? "unknown" : "…"));
  const { maxSize } = usage.quotas;
  const isVersioned = (bucket.access?.versioning ?? "off") !== "off" && usage.objects > 0;
  const objects = usage.objects.toLocaleString("en");
  return [
    isVersioned
      ? h("span", { title: "Including noncurrent versions" }, objects, h("span", { class: "soft" }, " versions"))
      : objects,
    h(
      "span",
      { class: "usage" },
      size(usage.bytes),
      maxSize
        ? [
            h("span", { class: "soft" }, ` of ${size(maxSize)}`),
            meter(usage.bytes, maxSize, `Quota of ${nameOf(bucket)}`),
          ]
        : null,
      usage.lockedBytes ? h("small", {}, ` (${size(usage.lockedBytes)} locked)`) : null,
      usage.uploadBytes ? h("small", {}, ` + ${size(usage.uploadBytes)} of unfinished uploads`) : null,
      usage.itemBytes ? h("small", {}, ` + ${size(usage.itemBytes)} of K2V items`) : null,
    ),
  ];
}

/**
 * The buckets of a user who signed in with an access key.
 * @param {HTMLElement} place
 */
async function showOwnBuckets(place) {
  const xml = await xmlOf(await s3("GET", "s3/"));
  const buckets = [...xml.querySelectorAll("Bucket")].map((entry) => ({
    name: textOf(entry, "Name"),
    created: textOf(entry, "CreationDate"),
  }));
  let search = "";
  const content = h("div");
  const draw = () => {
    const found = buckets.filter(({ name }) => name.includes(search));
    const shown = pager.slice(found, count(found.length, "bucket"));
    const rows = shown.map(({ name, created }) => [nameCell(name, linkTo(name)), moment(created)]);
    const reason = buckets.length
      ? "No bucket has this name."
      : "Ask an operator to grant this key access to a bucket.";
    replace(
      content,
      rows.length ? table("Buckets", ["Name", ">Created"], rows) : empty("bucket", "No buckets", reason),
    );
  };
  const pager = new Pager(draw);
  const find = searchBox("Search buckets", (text) => {
    [search, pager.page] = [text.trim().toLowerCase(), 0];
    draw();
  });
  draw();
  replace(
    place,
    pageHeader("Buckets"),
    buckets.length > 10 && h("div", { class: "row" }, find),
    content,
    pager.element,
  );
}

/** @type {import("./app.js").Page} */
export async function showBuckets(place, session) {
  if (session.accessKeyId) return showOwnBuckets(place);
  // A size costs a quorum read, so sizes are read only for the rows on screen. `index.html` starts these two requests.
  const firstSizes = read("ListBuckets", { sizes: "true", limit: String(PAGE_SIZE) }).catch(() => []);
  let buckets = await read("ListBuckets", { access: "true" });
  /** @type {Map<string, Api.BucketSize | null | undefined>} */
  const sizes = new Map((await firstSizes).map((bucket) => [bucket.id, bucket.size]));
  let search = "";
  const content = h("div");
  const setups = h("div", { class: "stack" });
  const options = FILTERS.map((label) => h("option", { value: label }, `Only ${label}`));
  const filter = h(
    "select",
    { "aria-label": "Filter by property" },
    h("option", { value: "" }, "All buckets"),
    options,
  );

  const reload = async () => {
    buckets = await read("ListBuckets", { access: "true" });
    draw();
  };
  const create = () => button("New bucket", () => newBucket(session, reload), "main", { icon: "plus" });

  /** @param {Api.BucketListItem} bucket */
  const row = (bucket) => {
    const name = nameOf(bucket);
    const settings = settingsLink(bucket.globalAliases[0] ?? bucket.id);
    const href = session.mayBrowse && bucket.globalAliases.length ? linkTo(name) : settings;
    return [
      nameCell(name, href, tags(bucket.access)),
      ...usageCells(bucket, sizes.get(bucket.id)),
      moment(bucket.created),
      h(
        "a",
        { class: "button quiet square", href: settings, "aria-label": `Settings of ${name}`, title: "Settings" },
        icon("settings"),
      ),
    ];
  };

  /** @param {Api.BucketListItem[]} shown */
  const loadSizes = async (shown) => {
    const ids = shown.map(({ id }) => id).filter((id) => !sizes.has(id));
    if (ids.length === 0) return;
    for (const id of ids) sizes.set(id, undefined);
    const found = await read("ListBuckets", { sizes: "true", ids: ids.join(",") }).catch(() => []);
    for (const id of ids) sizes.set(id, found.find((bucket) => bucket.id === id)?.size ?? null);
    draw();
  };

  const draw = () => {
    const found = buckets
      .filter((bucket) => [nameOf(bucket), ...bucket.globalAliases].some((name) => name.includes(search)))
      .filter((bucket) => !filter.value || labels(bucket.access).includes(filter.value))
      .sort((a, b) => (nameOf(a) < nameOf(b) ? -1 : 1));
    const shown = pager.slice(found, count(found.length, "bucket"));
    toolbar.hidden = buckets.length === 0;
    replace(setups, unfinishedSetups(session, buckets, reload));
    if (shown.length) {
      replace(
        content,
        h(
          "div",
          { class: "bucket-list" },
          table("Buckets", ["Name", ">Objects", ">Size", "~>Created", ""], shown.map(row)),
        ),
      );
    } else if (buckets.length) {
      replace(content, empty("search", "No matching buckets", "Change the search or the filter."));
    } else {
      replace(
        content,
        empty(
          "bucket",
          "No buckets yet",
          "A bucket holds objects. Create one for files, backups or a website.",
          create(),
        ),
      );
    }
    loadSizes(shown);
  };
  const pager = new Pager(draw);
  const restart = () => {
    pager.page = 0;
    draw();
  };
  filter.addEventListener("change", restart);
  const find = searchBox("Search buckets", (text) => {
    search = text.trim().toLowerCase();
    restart();
  });
  const toolbar = h("div", { class: "row" }, find, filter);
  draw();
  place.append(
    pageHeader("Buckets", {
      text: "Browse objects, and set who can access them and how long they are kept.",
      actions: [
        mayCall(session, "ListDeletedObjects") &&
          h("a", { class: "button quiet", href: "#/deleted" }, icon("trash"), "Deleted buckets"),
        create(),
      ],
    }),
    setups,
    toolbar,
    content,
    pager.element,
  );
}
