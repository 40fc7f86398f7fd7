// The verdict, the problems with their fixes, and the headline figures.

import { h } from "../dom.js";
import { count, size } from "../format.js";
import { helpLink, verdictOf } from "../health.js";
import { icon } from "../icons.js";
import { card, meter, withCode } from "../ui.js";

/** @param {Api.ClusterHealth} health */
export function verdict(health) {
  const { tone, title, needsLayout } = verdictOf(health);
  return h(
    "section",
    { class: `verdict ${tone}` },
    icon(tone),
    h("div", { class: "grow" }, h("h2", {}, title), h("p", {}, withCode(health.summary ?? ""))),
    needsLayout && h("a", { class: "button main", href: "#/layout" }, "Create the layout"),
  );
}

/** @param {Api.ClusterHealth} health */
export function problemList(health) {
  const { problems = [], advice = [] } = health;
  if (!problems.length) return null;
  const items = problems.map((problem, i) => {
    const fix = h("p", { class: "soft" }, withCode(advice[i] ?? ""));
    return h(
      "li",
      {},
      h("details", { class: "grow", open: i === 0 }, h("summary", {}, withCode(problem)), fix),
      helpLink(health, i),
    );
  });
  return card("What to do now", {}, h("ul", { class: "plain problems" }, items));
}

/**
 * @param {string} name
 * @param {import("../ui.js").Content} value
 * @param {...import("../ui.js").Content} details
 */
function figure(name, value, ...details) {
  return h("div", { class: "stat" }, h("h3", {}, name), h("p", { class: "value" }, value), ...details);
}

/** @param {Api.ClusterHealth} health */
export function figures({ redundancy, capacity, stored, storageNodes, storageNodesUp, status }) {
  const unit = (/** @type {string} */ text) => h("small", {}, ` ${text}`);
  const note = (/** @type {string} */ text) => h("small", {}, text);
  if (!redundancy) return null;
  const { zoneFailuresTolerated: spare, zones, zonesUp, copies, replicationFactor } = redundancy;
  const tone = status === "unavailable" ? "bad" : "warn";
  const isShort = copies < replicationFactor;
  const items = [
    figure(
      "Zones that can fail",
      h("span", { class: isShort && !spare && tone }, spare),
      note(`${zonesUp} of ${count(zones, "zone")} and ${storageNodesUp} of ${count(storageNodes, "node")} up`),
    ),
    figure(
      "Copies serving",
      [h("span", { class: isShort && tone }, copies), unit(`of ${replicationFactor}`)],
      note(
        isShort
          ? `Some data has only ${copies} of its ${count(replicationFactor, "copy", "copies")}`
          : "Every copy is online",
      ),
    ),
  ];
  items.push(
    stored
      ? figure(
          "Stored",
          size(stored.bytes),
          note(`${count(stored.objects, "object")} in ${count(stored.buckets, "bucket")}`),
        )
      : figure("Stored", "–", note("Not known at the moment")),
  );
  if (capacity) {
    const { freeBytes, totalBytes, limitedBy, estimated } = capacity;
    items.push(
      figure(
        "Usable space",
        [size(freeBytes), unit(`free of ${size(totalBytes)}`)],
        meter(totalBytes - freeBytes, totalBytes, "Usable space in use"),
        note(`${estimated ? "Estimated. " : ""}Limited by ${limitedBy}`),
      ),
    );
  }
  return h("section", { class: "card stats" }, h("h2", { class: "unseen" }, "Redundancy and space"), items);
}
