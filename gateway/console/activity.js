// The use of a key or a bucket, and why its requests were refused.

import { read } from "./api.js";
import { h, replace } from "./dom.js";
import { moment, size } from "./format.js";
import { card, facts, loading, manualLink, messageOf, table } from "./ui.js";

/**
 * @param {Api.ActivityReport} report
 * @param {Api.ActivityEntry | undefined} entry
 */
export function lastUse({ since }, entry) {
  if (entry?.lastUsed) return moment(entry.lastUsed);
  return h("span", { class: "soft" }, since ? ["No use recorded; records began ", moment(since)] : "No use recorded");
}

/**
 * @param {Api.ActivityReport} report
 * @param {boolean} hasCallers
 */
function describe(report, hasCallers) {
  const [entry] = report.entries;
  const rows = (entry?.refusals ?? []).map(({ reason, accessKeyId: id, count, last }) => [
    reason,
    ...(hasCallers ? [id ? h("a", { href: `#/keys/${encodeURIComponent(id)}` }, id) : "No key"] : []),
    count.toLocaleString("en"),
    moment(last),
  ]);
  return [
    facts([
      ["Last used", lastUse(report, entry)],
      ["Requests", (entry?.requests ?? 0).toLocaleString("en")],
      ["Received", size(entry?.receivedBytes ?? 0)],
      ["Sent", size(entry?.sentBytes ?? 0)],
    ]),
    rows.length > 0 && h("h3", {}, "Refused requests"),
    rows.length > 0 &&
      table("Refused requests", ["Refused because", ...(hasCallers ? ["Key"] : []), ">Times", "Last"], rows),
  ];
}

/**
 * It fills itself in, so that a slow node does not hold up the page.
 * @param {{accessKeyId: string} | {bucketId: string}} party
 */
export function activityCard(party) {
  const text = [
    "Approximate figures of the last 30 days, for all gateways. ",
    manualLink("monitoring#use-of-keys-and-buckets"),
  ];
  const placeholder = loading();
  const section = card("Use", { text }, placeholder);
  const head = section.firstElementChild;
  read("GetActivity", party).then(
    (report) => replace(section, head, describe(report, "bucketId" in party)),
    (error) => replace(section, head, h("p", { class: "soft" }, `Unknown: ${messageOf(error)}`)),
  );
  return section;
}
