// The overview's card about recovery points: their age and space on each node, and how to turn them on.

import { h } from "./dom.js";
import { duration, size } from "./format.js";
import { namesOf, storageNodes } from "./nodes.js";
import { card, copyable, manualLink, table } from "./ui.js";

const COLUMNS = ["Node", "Points", "Oldest", "Newest", "Next", ">Retained", "~>Metadata"];

/** @param {number | null | undefined} seconds */
const age = (seconds) => (typeof seconds === "number" ? `${duration(seconds)} ago` : "");

/** @param {Api.RecoverySummary} summary */
function countAndNext({ isEnabled, isFrozen, pointCount, nextInSecs }) {
  if (isFrozen) return [`${pointCount}, kept until released`, ""];
  if (!isEnabled) return [pointCount ? `Off, ${pointCount} left` : "Off", ""];
  return [String(pointCount), typeof nextInSecs === "number" ? `in ${duration(nextInSecs)}` : "after a change"];
}

/** @param {Api.NodeHealth} node */
function cells({ state, recovery }) {
  if (!recovery) {
    return [state === "down" ? "Unknown: down" : "Unknown: no report", ...COLUMNS.slice(2).fill("")];
  }
  const [points, next] = countAndNext(recovery);
  const { oldestSecsAgo, newestSecsAgo, retainedBytes, mirrorBytes } = recovery;
  return [points, age(oldestSecsAgo), age(newestSecsAgo), next, size(retainedBytes), size(mirrorBytes)];
}

/**
 * Nothing before the first layout.
 * @param {Api.ClusterHealth} health
 * @param {Api.Node[]} known
 */
export function recoveryPointsCard({ nodes: all = [], partitions }, known) {
  const nameOf = namesOf(known);
  const nodes = storageNodes(all, known);
  const summaries = nodes.flatMap(({ recovery }) => recovery ?? []);
  if (!partitions || !summaries.length) return null;
  const isInUse = summaries.some(({ isEnabled, pointCount }) => isEnabled || pointCount > 0);
  const text = isInUse
    ? "Daily states that no gateway can erase. Deleted data is retained, and uses space, until its points expire. "
    : "Recovery points are off. With them, each node keeps a week of daily states that no gateway can erase. ";
  const rows = nodes.map((node) => [h("strong", {}, nameOf(node.id)), ...cells(node)]);
  return card(
    "Recovery points",
    { text: [text, manualLink("recovery-points")] },
    isInUse && table("Recovery points by node", COLUMNS, rows),
    summaries.some(({ isEnabled, isFrozen }) => !isEnabled && !isFrozen) &&
      h(
        "div",
        { class: "stack" },
        h("p", {}, "To turn them on:"),
        copyable("hayloft recovery-points enable", "the command"),
      ),
  );
}
