// A folder as recovery points have it: what was there, what is gone, and buttons to download or restore it.

import { mayCall, read } from "./api.js";
import { breadcrumbs } from "./breadcrumbs.js";
import { h, replace } from "./dom.js";
import { exactTime, moment, size } from "./format.js";
import { icon } from "./icons.js";
import { linkTo, pastLink } from "./links.js";
import { confirmRestore } from "./restore.js";
import { badge, button, empty, manualLink, notice, pageHeader, table, warningList } from "./ui.js";

/** @type {Record<Api.PresentState, [string, import("./ui.js").Tone | ""]>} */
const STATES = { present: ["Still there", ""], changed: ["Changed", "warn"], deleted: ["Deleted", "bad"] };

/**
 * @typedef {object} View
 * @property {import("./app.js").Session} session
 * @property {string} bucket
 * @property {string} path
 * @property {string} at
 * @property {() => Promise<unknown>} reload
 */

/**
 * @param {View} view
 * @param {{key: string} | {prefix: string}} selection
 * @param {string} label
 * @param {string} kind
 */
function actions({ session, bucket, at, reload }, selection, label, kind) {
  const href = `${"key" in selection ? "past-object" : "archive"}?${new URLSearchParams({ bucket, at, ...selection })}`;
  const restore = () => confirmRestore({ bucket, at, ...selection }, reload);
  return h(
    "div",
    { class: "row" },
    session.mayBrowse &&
      h(
        "a",
        { class: `button ${kind}`, href, download: "", "aria-label": `Download ${label}` },
        icon("download"),
        "Download",
      ),
    mayCall(session, "RestoreObjects") &&
      button("Restore", restore, kind, { icon: "history", "aria-label": `Restore ${label}` }),
  );
}

/**
 * @param {View} view
 * @param {Api.PastEntry} entry
 */
function row(view, { key, size: bytes, modified, now }) {
  const name = key.slice(view.path.length) || key;
  const isObject = typeof bytes === "number";
  return [
    isObject ? h("bdi", {}, name) : h("a", { href: pastLink(view.bucket, key, view.at) }, h("bdi", {}, name)),
    badge(...STATES[now]),
    isObject ? size(bytes) : "",
    modified ? moment(modified) : "",
    actions(view, isObject ? { key } : { prefix: key }, name, "small"),
  ];
}

/**
 * @param {View} view
 * @param {string[]} times
 */
function timePicker({ bucket, path, at }, times) {
  const options = [...new Set([...times, at])]
    .sort()
    .reverse()
    .map((time) => h("option", { value: time }, exactTime(time)));
  const select = h("select", { "aria-label": "Point in time" }, options);
  select.value = at;
  select.addEventListener("change", () => (location.hash = pastLink(bucket, path, select.value)));
  return select;
}

/** @type {import("./app.js").Page} */
export async function showPast(place, session, [bucket = "", ...segments], query) {
  const path = segments
    .slice(0, -1)
    .map((segment) => `${segment}/`)
    .join("");
  const current = h("a", { class: "button", href: linkTo(bucket, path) }, "Show the current objects");
  const header = pageHeader(`${bucket} as it was`, { crumbs: [["Buckets", "#/buckets"]], actions: current });
  let at = query.get("at") ?? "";
  /** @type {(earlier: Api.PastEntry[], after?: string) => Promise<void>} */
  const load = async (earlier, after) => {
    const { points, entries, warnings, next } = await read("ReadRecoveryPoint", {
      bucket,
      prefix: path,
      ...(at && { at }),
      ...(after && { after }),
    });
    // A restore adds a point, which must not become the one that is shown.
    const used = points.used.at(-1);
    at ||= points.available.find((time) => used && time >= used) ?? used ?? points.available.at(-1) ?? "";
    if (!at)
      return replace(
        place,
        header,
        warningList(warnings),
        empty("history", "There is no recovery point yet", manualLink("recovery-points", "About recovery points")),
      );
    const [view, all] = [{ session, bucket, path, at, reload: () => load([]) }, [...earlier, ...entries]];
    const crumbs = breadcrumbs(view, (name, folder) => pastLink(name, folder, at));
    replace(
      place,
      header,
      h(
        "div",
        { class: "past stack" },
        h(
          "div",
          { class: "row" },
          crumbs,
          timePicker(view, points.available),
          all.length > 0 && actions(view, { prefix: path }, "this folder", ""),
        ),
        points.isDeletedBucket && notice("info", "The bucket that had this name at that time was deleted."),
        warningList(warnings),
        all.length > 0
          ? table(
              "Objects at that time",
              ["Name", "Now", "~>Size", "~Modified", ""],
              all.map((entry) => row(view, entry)),
            )
          : empty("history", "Nothing was here at that time", "Choose another point in time."),
        next ? button("Load more", () => load(all, next)) : null,
      ),
    );
  };
  await load([]);
}
