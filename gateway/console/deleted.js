// Recently deleted: what recovery points or versions have and is gone now, with buttons to restore it.

import { mayCall, read } from "./api.js";
import { breadcrumbs } from "./breadcrumbs.js";
import { h, replace } from "./dom.js";
import { exactTime, size } from "./format.js";
import { deletedLink, linkTo } from "./links.js";
import { confirmRestore } from "./restore.js";
import { button, empty, manualLink, notice, pageHeader, table, warningList } from "./ui.js";

const CRUMBS = /** @type {[string, string][]} */ ([["Buckets", "#/buckets"]]);

/**
 * @param {import("./app.js").Session} session
 * @param {Api.RestoreObjects} selection
 * @param {[label: string, kind: string]} look
 * @param {() => Promise<unknown>} reload
 */
function restoreButton(session, selection, [label, kind], reload) {
  const restore = () => confirmRestore({ ...selection, missing: true }, reload);
  return (
    mayCall(session, "RestoreObjects") &&
    button(kind === "main" ? "Restore all" : "Restore", restore, kind, {
      icon: "history",
      "aria-label": `Restore ${label}`,
    })
  );
}

/**
 * Adds a page to the entries so far. A folder can be on several pages.
 * @param {Api.DeletedEntry[]} entries
 * @param {Api.DeletedEntry[]} page
 */
function merged(entries, page) {
  const byKey = new Map(entries.map((entry) => [entry.key, entry]));
  for (const entry of page) {
    const { deleted = 0, bytes = 0, lastSeen = "" } = byKey.get(entry.key) ?? {};
    const latest = lastSeen > entry.lastSeen ? lastSeen : entry.lastSeen;
    byKey.set(entry.key, { ...entry, deleted: deleted + entry.deleted, bytes: bytes + entry.bytes, lastSeen: latest });
  }
  return [...byKey.values()].sort((a, b) => Number(b.isFolder) - Number(a.isFolder) || (a.key < b.key ? -1 : 1));
}

/** @param {Api.DeletedEntry} entry */
function extent({ isFolder, deleted, present }) {
  if (!isFolder) return "Deleted";
  const total = typeof present === "number" ? ` of ${(deleted + present).toLocaleString("en")}` : "";
  return `${deleted.toLocaleString("en")}${total} deleted`;
}

/**
 * @param {HTMLElement} place
 * @param {import("./app.js").Session} session
 */
async function showDeletedBuckets(place, session) {
  const { buckets, warnings } = await read("ListDeletedObjects");
  const rows = buckets.map(({ id, names, lastSeen }) => {
    const name = names[0] ?? id;
    const restored = async () => (location.hash = "#/buckets");
    return [
      h("a", { href: deletedLink(id) }, name),
      exactTime(lastSeen),
      restoreButton(session, { bucket: id }, [name, "small"], restored),
    ];
  });
  replace(
    place,
    pageHeader("Deleted buckets", { crumbs: CRUMBS }),
    warningList(warnings),
    rows.length > 0
      ? table("Deleted buckets", ["Name", "Last seen", ""], rows)
      : empty("trash", "No recovery point has a deleted bucket", manualLink("restore", "About restores")),
  );
}

/** @type {import("./app.js").Page} */
export async function showRecentlyDeleted(place, session, [bucket = "", ...segments]) {
  if (!bucket) return showDeletedBuckets(place, session);
  const path = segments
    .slice(0, -1)
    .map((segment) => `${segment}/`)
    .join("");
  /** @type {(earlier: Api.DeletedEntry[], after?: string) => Promise<void>} */
  const load = async (earlier, after) => {
    const page = await read("ListDeletedObjects", { bucket, prefix: path, ...(after && { after }) });
    const [entries, next] = [merged(earlier, page.entries), page.next];
    if (next && entries.length === 0) return load(entries, next);
    const reload = async () => (page.isDeletedBucket ? (location.hash = "#/buckets") : load([]));
    const rows = entries.map((entry) => {
      const name = entry.key.slice(path.length) || entry.key;
      const selection = entry.isFolder ? { prefix: entry.key } : { key: entry.key };
      return [
        entry.isFolder ? h("a", { href: deletedLink(bucket, entry.key) }, h("bdi", {}, name)) : h("bdi", {}, name),
        extent(entry),
        size(entry.bytes),
        exactTime(entry.lastSeen),
        restoreButton(session, { bucket, ...selection }, [name, "small"], reload),
      ];
    });
    const current =
      !page.isDeletedBucket && h("a", { class: "button", href: linkTo(bucket, path) }, "Show the current objects");
    replace(
      place,
      pageHeader(`Recently deleted in ${bucket}`, { crumbs: CRUMBS, actions: current }),
      h(
        "div",
        { class: "past stack" },
        h(
          "div",
          { class: "row" },
          breadcrumbs({ bucket, path }, deletedLink),
          rows.length > 0 && restoreButton(session, { bucket, prefix: path }, ["all", "main"], reload),
        ),
        page.isDeletedBucket && notice("info", "This bucket was deleted. A restore creates it again."),
        warningList(page.warnings),
        rows.length > 0
          ? table("Deleted objects", ["Name", "State", "~>Size", "Last seen", ""], rows)
          : empty("trash", "Nothing is missing here", manualLink("restore", "What can be restored")),
        next ? button("Load more", () => load(entries, next)) : null,
      ),
    );
  };
  await load([]);
}
