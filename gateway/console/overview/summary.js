// The verdict, the problems with their fixes, and the headline figures.

import { h } from "../dom.js";
import { count, duration, size } from "../format.js";
import { helpLink, openWarnings, verdictOf } from "../health.js";
import { icon } from "../icons.js";
import { card, manualLink, meter, withCode } from "../ui.js";

/**
 * What keeps a healthy cluster from being shown in green.
 * @param {Api.ClusterHealth} health
 * @returns {{tone: import("../ui.js").Tone, title: string} | undefined}
 */
function reservation(health) {
  const { needsAttention, capacity, verdicts } = health;
  const warnings = openWarnings(health);
  if (needsAttention) return undefined;
  if (capacity?.freeBytes === 0) return { tone: "warn", title: "Healthy, but out of space" };
  if (warnings.length) return { tone: "warn", title: `Healthy, with ${count(warnings.length, "warning")}` };
  return verdicts?.zoneLossesSurvived === 0 ? { tone: "info", title: "Healthy, with no spare zone" } : undefined;
}

/** @param {Api.ClusterHealth} health */
export function verdict(health) {
  const { tone, title, needsLayout } = { ...verdictOf(health), ...reservation(health) };
  return h(
    "section",
    { class: `verdict ${tone}` },
    icon(tone),
    h(
      "div",
      { class: "grow" },
      h("h2", {}, title),
      health.verdicts && h("p", {}, h("strong", {}, `${health.verdicts.data} ${health.verdicts.service}`)),
      h("p", {}, withCode(health.summary ?? "")),
    ),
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

const unit = (/** @type {string} */ text) => h("small", {}, ` ${text}`);
const note = (/** @type {string} */ text) => h("small", {}, text);
const names = (/** @type {string[]} */ all) => new Intl.ListFormat("en").format(all);

/** @param {Api.ClusterHealth} health */
function copiesNote({ redundancy, shares, witness, nodes }) {
  if (shares?.partitionsUnreadable) return "Too few to read all data";
  if (shares?.partitionsWithoutSpare) return "Some data has no spare";
  if (witness && nodes?.some(({ id, state }) => id === witness.id && state !== "up")) {
    return "Data has both copies; the witness is not serving";
  }
  if (redundancy && redundancy.copies < redundancy.replicationFactor) {
    return `Some data has only ${redundancy.copies} of its ${count(redundancy.replicationFactor, "copy", "copies")}`;
  }
  if (witness) return "The witness is a copy of metadata only";
  return shares?.coding ? "Coded data survives one loss, not two" : "Every copy is online";
}

/**
 * @param {Api.ClusterShares} shares
 * @param {Api.CodedCapacity | null | undefined} space
 */
function codingCard({ fragmentBytes, trimBlocks, trimBytes, trimWaitsFor }, space) {
  const waiting = trimWaitsFor.length ? `, waiting for ${names(trimWaitsFor)}` : "";
  const trim = trimBlocks ? `${size(trimBytes)} of whole copies to trim${waiting}.` : "Nothing to trim.";
  return card(
    "Erasure coding",
    { text: ["Coded data survives one loss, not two. ", manualLink("erasure-coding")] },
    h("p", {}, `${size(fragmentBytes)} in fragments. ${trim}`),
    space && h("p", {}, `Room for ${size(space.freeBytes)} more coded data, of ${size(space.totalBytes)} in all.`),
  );
}

/** @param {Api.WitnessStatus} witness */
function witnessCard({ name, spoolUsedBytes: used, spoolLimitBytes: limit, spoolState, heldFor, fullInSecs }) {
  const head = { text: ["Its spool takes the second copy of new data while a zone is down. ", manualLink("witness")] };
  if (typeof used !== "number") return card(`Witness ${name}`, head, h("p", { class: "soft" }, "It does not answer."));
  const whom = heldFor.length ? `, for ${names(heldFor)}` : "";
  const outlook = typeof fullInSecs === "number" ? ` Full in about ${duration(fullInSecs)}.` : "";
  return card(
    `Witness ${name}`,
    head,
    h("p", {}, `Spool: ${size(used)} of ${size(limit)}${whom}.`, spoolState === "full" ? " It is full." : outlook),
    meter(used, limit, "Spool in use"),
  );
}

/**
 * Nothing for a cluster with whole copies only.
 * @param {Api.ClusterHealth} health
 */
export function shareCards({ shares, witness, capacity }) {
  return [shares?.coding && codingCard(shares, capacity?.coded), witness && witnessCard(witness)];
}

/** @param {Api.ClusterHealth} health */
export function figures(health) {
  const { redundancy, capacity, stored, storageNodes, storageNodesUp, status } = health;
  if (!redundancy) return null;
  const { zoneFailuresTolerated: spare, zones, zonesUp, copies, replicationFactor } = redundancy;
  const tone = status === "unavailable" ? "bad" : "warn";
  const isShort = copies < replicationFactor;
  const items = [
    figure(
      "Zone outages that S3 survives",
      h("span", { class: isShort && !spare && tone }, spare),
      note(`${zonesUp} of ${count(zones, "zone")} and ${storageNodesUp} of ${count(storageNodes, "node")} up`),
    ),
    figure(
      "Copies serving",
      [h("span", { class: isShort && tone }, copies), unit(`of ${replicationFactor}`)],
      note(copiesNote(health)),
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
        capacity.coded ? "Usable space, standard class" : "Usable space",
        [size(freeBytes), unit(`free of ${size(totalBytes)}`)],
        meter(totalBytes - freeBytes, totalBytes, "Usable space in use"),
        note(`${estimated ? "Estimated. " : ""}Limited by ${limitedBy}`),
      ),
    );
  }
  return h("section", { class: "card stats" }, h("h2", { class: "unseen" }, "Redundancy and space"), items);
}
