// How the cluster is, in a sentence; what to do; and how much is going on.

import { ask, read } from "./api.js";
import { h, meter, svg } from "./dom.js";
import { count, duration, moment, size } from "./format.js";
import { namesOf, warningList, withCode } from "./cluster.js";
import { eventText } from "./events.js";

const INTERVAL = 2000;
const SAMPLES = 60;

/** @typedef {import("./cluster.js").Node} Node */

/**
 * The answer of GetClusterHealth. The gateway computes every figure; this page only shows them.
 * @typedef {object} Health
 * @property {"healthy" | "degraded" | "unavailable"} status
 * @property {string} summary
 * @property {number} storageNodes
 * @property {number} storageNodesUp
 * @property {string[]} [problems]
 * @property {string[]} [advice]
 * @property {string[]} [warnings]
 * @property {{replicationFactor: number, copies: number, zones: number, zonesUp: number, zoneFailuresTolerated: number}} [redundancy]
 * @property {{freeBytes: number, totalBytes: number, limitedBy: string, estimated: boolean}} [capacity]
 * @property {{buckets: number, objects: number, bytes: number}} [stored]
 * @property {{id: string, state: string}[]} [nodes]
 */

const VERDICTS = { healthy: ["good", "Healthy"], degraded: ["warn", "Degraded"], unavailable: ["bad", "Unavailable"] };

/** @param {Health} health */
function healthCard(health) {
  const { redundancy, problems = [], advice = [], warnings = [] } = health;
  const [kind, title] = redundancy ? VERDICTS[health.status] : ["warn", "Not set up"];
  const todo = problems.map((problem, i) => h("li", {}, h("strong", {}, problem), " ", withCode(advice[i] ?? "")));
  const figures = redundancy && [
    `Copies: ${redundancy.copies} of ${redundancy.replicationFactor} serving`,
    `Zones: ${redundancy.zonesUp} of ${redundancy.zones} up, ${redundancy.zoneFailuresTolerated} more can fail`,
    `Storage nodes: ${health.storageNodesUp} of ${health.storageNodes} up`,
  ];
  return h(
    "section",
    { class: `card health ${kind}` },
    h("h2", { class: kind === "good" ? undefined : kind }, title),
    h("p", {}, health.summary),
    figures ? h("p", { class: "soft" }, figures.join(" · ")) : h("p", {}, h("a", { href: "#/layout" }, "Create the layout")),
    todo.length ? h("div", {}, h("h3", {}, "What to do now"), h("ul", {}, todo)) : null,
    warningList(warnings),
  );
}

/** @param {Health} health */
function spaceCard({ capacity, stored }) {
  const about = capacity?.estimated ? "About " : "";
  return h(
    "section",
    { class: "card" },
    h("h2", {}, "Storage"),
    stored ? h("p", {}, h("strong", {}, size(stored.bytes)), ` stored: ${count(stored.objects, "object")} in ${count(stored.buckets, "bucket")}.`) : null,
    capacity
      ? [
          meter(capacity.totalBytes - capacity.freeBytes, capacity.totalBytes, "Usable space in use"),
          h("p", {}, about, h("strong", {}, size(capacity.freeBytes)), ` free of ${size(capacity.totalBytes)} usable.`),
          h("p", { class: "soft" }, `Limited by ${capacity.limitedBy}, the node that fills up first.`),
        ]
      : h("p", {}, "No space is usable without a layout."),
  );
}

/**
 * @param {Node[]} nodes
 * @param {Health} health
 */
function repairCard(nodes, { redundancy, nodes: states = [] }) {
  const busy = nodes.filter((node) => (node.resyncQueueLen ?? 0) > 0);
  const blocks = busy.reduce((sum, node) => sum + (node.resyncQueueLen ?? 0), 0);
  const left = Math.max(0, ...busy.map((node) => node.resyncSecsLeft ?? 0));
  const refilling = states.filter((node) => node.state === "refilling").map((node) => namesOf(nodes)(node.id));
  const lines = [
    redundancy && redundancy.copies < redundancy.replicationFactor && `Some data has only ${redundancy.copies} of its ${redundancy.replicationFactor} copies.`,
    refilling.length > 0 && `Being refilled: ${refilling.join(", ")}.`,
    blocks > 0 && `${count(blocks, "block")} to fetch on ${count(busy.length, "node")}${left ? `, about ${duration(left)} left` : ""}.`,
  ].filter(Boolean);
  return h("section", { class: "card" }, h("h2", {}, "Repair"), (lines.length ? lines : ["Nothing to repair."]).map((text) => h("p", {}, text)));
}

/** @typedef {{atMs: number, requests: number, failures: number, received: number, sent: number}} Traffic */

/**
 * A line of the last figures.
 * @param {number[]} values
 * @param {string} label
 */
function line(values, label) {
  const top = Math.max(1, ...values);
  const points = values.map((value, i) => `${(i * 100) / (SAMPLES - 1)},${29 - (value / top) * 27}`);
  return svg("svg", { viewBox: "0 0 100 30", preserveAspectRatio: "none", role: "img", "aria-label": label }, svg("polyline", { points: points.join(" ") }));
}

/** @param {Traffic} first */
function trafficCard(first) {
  const place = h("div", { class: "figures" });
  /** @type {{requests: number, received: number, sent: number}[]} */
  const rates = [];
  let last = first;
  const draw = () => {
    const now = rates[rates.length - 1] ?? { requests: 0, received: 0, sent: 0 };
    /** @type {[string, string, number[]][]} */
    const rows = [
      ["Requests", `${now.requests.toFixed(now.requests < 10 ? 1 : 0)}/s`, rates.map((rate) => rate.requests)],
      ["In", `${size(now.received)}/s`, rates.map((rate) => rate.received)],
      ["Out", `${size(now.sent)}/s`, rates.map((rate) => rate.sent)],
    ];
    place.replaceChildren(...rows.map(([name, text, values]) => h("div", {}, h("span", { class: "soft" }, name), h("strong", {}, text), line(values, `${name}, the last two minutes`))));
  };
  const look = async () => {
    if (document.hidden) return;
    /** @type {Traffic} */
    const now = await ask("traffic").catch(() => last);
    const seconds = (now.atMs - last.atMs) / 1000;
    if (seconds <= 0) return;
    const rate = (/** @type {"requests" | "received" | "sent"} */ name) => Math.max(0, now[name] - last[name]) / seconds;
    rates.push({ requests: rate("requests"), received: rate("received"), sent: rate("sent") });
    if (rates.length > SAMPLES) rates.shift();
    last = now;
    draw();
  };
  draw();
  const timer = setInterval(look, INTERVAL);
  const card = h("section", { class: "card" }, h("h2", {}, "Traffic"), h("p", { class: "soft" }, "Through this gateway"), place);
  return { card, stop: () => clearInterval(timer) };
}

/** @type {import("./app.js").Page} */
export async function showOverview(place) {
  const [health, status, events, traffic] = await Promise.all([
    read("GetClusterHealth"),
    read("GetClusterStatus"),
    read("ListEvents", { limit: "6" }).catch(() => ({ events: [] })),
    ask("traffic"),
  ]);
  const { card, stop } = trafficCard(traffic);
  const state = h("div", { class: "cards" });
  /**
   * @param {Health} newHealth
   * @param {any} newStatus
   */
  const draw = (newHealth, newStatus) =>
    state.replaceChildren(healthCard(newHealth), spaceCard(newHealth), repairCard(newStatus.nodes, newHealth), card);
  draw(health, status);
  /** @type {any[]} */
  const latest = events.events;
  place.append(
    h("h1", {}, "Overview"),
    state,
    h("section", { class: "card" }, h("h2", {}, "Recent events"),
      latest.length ? h("ul", { class: "events" }, latest.map((event) => h("li", { class: event.kind }, eventText(event), " ", h("span", { class: "soft" }, moment(event.at))))) : h("p", {}, "Nothing has happened yet."),
      h("p", {}, h("a", { href: "#/events" }, "All events"))),
  );
  const timer = setInterval(async () => {
    if (document.hidden) return;
    const news = await Promise.all([read("GetClusterHealth"), read("GetClusterStatus")]).catch(() => null);
    if (news) draw(...news);
  }, 5 * INTERVAL);
  return () => {
    clearInterval(timer);
    stop();
  };
}
