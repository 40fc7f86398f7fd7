// The progress of a layout change and of repairs.

import { h } from "./dom.js";
import { count, duration } from "./format.js";
import { namesOf, stateLabel } from "./nodes.js";
import { card, manualLink } from "./ui.js";

/**
 * @param {string} name
 * @param {number} done between 0 and 1
 * @param {import("./dom.js").Child} detail
 */
function bar(name, done, detail) {
  const progress = h("progress", { max: 1, value: done.toFixed(3), "aria-label": `Progress of ${name}` });
  return h("li", {}, h("strong", {}, name), h("small", {}, detail), progress);
}

/**
 * A card about the layout change under way, if there is one.
 * @param {Api.ClusterLayoutHistory} history
 * @param {import("./dom.js").Child} [action] a control to show in its head
 */
export function layoutProgress({ phase = "stable", nodes = [], queued = [], currentVersion }, action) {
  if (phase === "stable") return null;
  const name = namesOf(nodes);
  const bars = nodes
    .filter((node) => node.waitedFor || node.partitionsToSync > 0)
    .map(({ id, isUp, synced, partitionsLeft, partitionsToSync, blocksLeft }) => {
      const left = synced ? 0 : (partitionsLeft ?? partitionsToSync);
      const parts = [left && count(left, "partition"), blocksLeft && count(blocksLeft, "block")].filter(Boolean);
      const text = parts.length ? `${parts.join(" and ")} left` : synced ? "Done" : "Finishing";
      const detail = isUp ? text : stateLabel({ tone: "bad", text: "Down" });
      return bar(name(id), partitionsToSync ? 1 - left / partitionsToSync : Number(synced), detail);
    });
  const isBlocked = nodes.some((node) => node.waitedFor && !node.isUp);
  const text = [
    "Reads and writes continue.",
    isBlocked && " The change is waiting for a node that is down.",
    queued.length > 0 && ` ${count(queued.length, "more change")} queued.`,
  ];
  const link = isBlocked
    ? manualLink("layout#skip-a-dead-node", "Skip a dead node")
    : manualLink("layout#how-a-change-proceeds", "How a change proceeds");
  return card(
    `Moving data to layout version ${currentVersion}`,
    { text, actions: [link, action] },
    bars.length > 0 && h("ul", { class: "plain bars" }, bars),
  );
}

/**
 * Nodes report only what is left to fetch, so progress counts from the longest queue that this tab has seen.
 * @type {Map<string, number>}
 */
const longestQueues = new Map();

/**
 * A card about the nodes that are fetching missing blocks, if there are any.
 * @param {Api.Node[]} nodes
 */
export function repairProgress(nodes) {
  const name = namesOf(nodes);
  const bars = nodes.flatMap(({ id, isUp, resyncQueueLen: left, resyncSecsLeft: seconds }) => {
    if (!left || !isUp) {
      longestQueues.delete(id);
      return [];
    }
    const longest = Math.max(left, longestQueues.get(id) ?? 0);
    longestQueues.set(id, longest);
    return [
      bar(name(id), 1 - left / longest, `${count(left, "block")} left${seconds ? `, about ${duration(seconds)}` : ""}`),
    ];
  });
  if (!bars.length) return null;
  const parts = {
    text: "Nodes are fetching missing blocks from the other copies.",
    actions: h("a", { href: "#/work" }, "Workers"),
  };
  return card("Repair in progress", parts, h("ul", { class: "plain bars" }, bars));
}
