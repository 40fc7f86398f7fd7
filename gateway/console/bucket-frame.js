// What all pages of a bucket share: its name, badges, usage and tabs.

import { tags } from "./access.js";
import { h } from "./dom.js";
import { count, size } from "./format.js";
import { linkTo, settingsLink } from "./links.js";
import { pageHeader, tabs } from "./ui.js";

const TAB_TITLES = {
  access: "Access",
  policy: "Policy",
  versioning: "Versioning",
  lifecycle: "Lifecycle",
  cors: "CORS",
  website: "Website",
  feed: "Change feed",
  "": "Settings",
};

/** @param {Api.BucketInfo} info */
export function usageText(info) {
  if (info.objects === 0) return "No objects";
  // A versioned bucket counts each version, so the figure can exceed the number of listed objects.
  return `${size(info.bytes)} in ${count(info.objects, info.settings?.versioning ? "object version" : "object")}`;
}

/**
 * @param {import("./app.js").Session} session
 * @param {string} name a name or an ID
 * @param {Api.BucketInfo | null} info `null` if the user may not read it
 * @param {string} current the tab
 */
export function bucketHeader(session, name, info, current) {
  const header = pageHeader(name, {
    crumbs: [["Buckets", "#/buckets"]],
    badges: tags(info?.access),
    actions: info && h("span", { class: "soft wide-only" }, usageText(info)),
  });
  header.classList.add("bucket-header");
  if (session.accessKeyId) return [header];
  const items = Object.entries(TAB_TITLES).map(([tab, title]) => ({
    title,
    href: settingsLink(name, tab),
    current: tab === current,
  }));
  if (session.mayBrowse && info?.globalAliases.length !== 0) {
    items.unshift({ title: "Objects", href: linkTo(name), current: current === "objects" });
  }
  return [header, tabs("Bucket", items)];
}
