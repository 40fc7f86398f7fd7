// Where everything stands: sites, their machines, and the disks of these.

import { act, read } from "./api.js";
import { ask, button, h, meter, say } from "./dom.js";
import { count, duration, size } from "./format.js";

/** @typedef {{available: number, total: number}} Space */
/**
 * @typedef {object} Node
 * @property {string} id
 * @property {boolean} isUp
 * @property {boolean} draining
 * @property {string} [addr]
 * @property {string} [hostname]
 * @property {string} [garageVersion]
 * @property {number} [lastSeenSecsAgo]
 * @property {{zone: string, capacity: number | null, tags: string[]}} [role]
 * @property {Space} [dataPartition]
 * @property {Space} [metadataPartition]
 * @property {number} [resyncQueueLen]
 * @property {number} [resyncSecsLeft]
 * @property {(Space & {path: string, trouble?: string})[]} [disks]
 */

/**
 * What people call the nodes: their host names, with a piece of the id where several have the same.
 * @param {{hostname?: string, id: string}[]} nodes
 * @returns {(id: string) => string}
 */
export function namesOf(nodes) {
  /** @type {Map<string, string>} */
  const names = new Map();
  for (const { id, hostname } of nodes) {
    const isAlone = nodes.filter((other) => other.hostname === hostname).length === 1;
    names.set(id, hostname ? (isAlone ? hostname : `${hostname} (${id.slice(0, 4)})`) : id.slice(0, 16));
  }
  return (id) => names.get(id) ?? id.slice(0, 16);
}

/**
 * A message of the gateway, with its `commands` as code.
 * @param {string} text
 */
export function withCode(text) {
  return text.split("`").map((part, i) => (i % 2 ? h("code", {}, part) : part));
}

/** @param {string[]} warnings */
export function warningList(warnings) {
  return warnings.length ? h("div", {}, h("h3", { class: "warn" }, "Warnings"), h("ul", {}, warnings.map((text) => h("li", {}, withCode(text))))) : null;
}

/** @type {Record<string, [string, string] | undefined>} */
const TROUBLE = {
  unreachable: ["bad", "running, but unreachable"],
  unresponsive: ["bad", "connected, but not responding"],
  readOnly: ["bad", "up, but takes no writes"],
  refilling: ["warn", "being refilled, not a copy yet"],
};

/**
 * @param {Node} node
 * @param {string} state in GetClusterHealth
 */
function stateOf(node, state) {
  const trouble = TROUBLE[state];
  const fetching = node.resyncQueueLen ? `, fetches ${count(node.resyncQueueLen, "block")}${node.resyncSecsLeft ? `, about ${duration(node.resyncSecsLeft)}` : ""}` : "";
  if (trouble) return [trouble[0], trouble[1] + fetching];
  if (!node.isUp) return ["bad", node.lastSeenSecsAgo === undefined ? "down, never seen" : `down, seen ${duration(node.lastSeenSecsAgo)} ago`];
  if (node.disks?.some((disk) => disk.trouble)) return ["warn", `up, with a disk problem${fetching}`];
  if (fetching) return ["warn", `up${fetching}`];
  return node.draining ? ["warn", "up, draining"] : ["good", "up"];
}

/**
 * @param {Node} node
 * @param {string} name
 * @param {{nodes?: {id: string, state: string}[], failedLinks?: {to: string, error: string}[]}} health
 */
function nodeCard(node, name, health) {
  const [kind, state] = stateOf(node, health.nodes?.find(({ id }) => id === node.id)?.state ?? "");
  const failed = health.failedLinks?.find((link) => link.to === node.id);
  const disks = (node.disks ?? []).map((disk) =>
    h("li", { class: disk.trouble ? "bad" : undefined }, h("code", {}, disk.path), meter(disk.total - disk.available, disk.total, `Space used on ${disk.path}`),
      disk.trouble ?? `${size(disk.available)} of ${size(disk.total)} free`));
  const metadata = node.metadataPartition;
  const snapshot = () => ask({ title: `Snapshot of the metadata of ${name}`, text: "A copy of the node's database, in its metadata directory: for before something risky.", action: "Take it" }, async () => {
    const { success, error } = await act("CreateMetadataSnapshot", {}, { node: node.id });
    if (error[node.id]) throw new Error(error[node.id]);
    say(`Taken: ${success[node.id].path}`);
  });
  const replace = () => ask({
    title: `Replace ${name}`,
    text: [
      h("ol", {},
        h("li", {}, "Install Hayloft on the new machine, with the cluster's secret, and start it."),
        h("li", {}, "On any machine, type: ", h("code", {}, `hayloft node replace ${node.id.slice(0, 16)} NEW-NODE`)),
        h("li", {}, "It takes the old one's place, and fetches all its data from the others.")),
    ],
    action: "Good",
  }, () => undefined);
  return h(
    "article",
    { class: `card node ${kind}` },
    h("h3", {}, name),
    h("p", { class: kind }, state),
    failed ? h("p", {}, `Last dial error: ${failed.error}`) : null,
    disks.length ? h("ul", { class: "disks" }, disks) : null,
    metadata ? h("p", { class: "soft" }, `Metadata: ${size(metadata.available)} of ${size(metadata.total)} free`) : null,
    h("p", { class: "soft" }, [node.addr, node.garageVersion && `version ${node.garageVersion}`, node.role?.capacity && `gives ${size(node.role.capacity)}`, ...(node.role?.tags ?? [])].filter(Boolean).join(" · ")),
    h("p", { class: "soft" }, h("code", {}, node.id.slice(0, 16))),
    h("div", { class: "row" }, node.isUp ? button("Snapshot", snapshot, "quiet", { "aria-label": `Snapshot of ${name}` }) : null, button("Replace", replace, "quiet", { "aria-label": `Replace ${name}` })),
  );
}

/** @param {any} history */
export function progress(history) {
  if (history.phase === "stable") return null;
  /** @type {any[]} */
  const waiting = history.nodes.filter((/** @type {any} */ node) => node.waitedFor);
  const name = namesOf(history.nodes);
  const rows = waiting.map((node) => {
    const left = [node.partitionsLeft && count(node.partitionsLeft, "partition"), node.blocksLeft && count(node.blocksLeft, "block")].filter(Boolean);
    return h("li", {}, h("strong", {}, name(node.id)), " ", node.isUp ? left.join(", ") || "is nearly done" : "is down");
  });
  return h("section", { class: "card warn" }, h("h2", {}, `Data is moving to layout version ${history.currentVersion}`),
    h("p", {}, "Everything can be read and written meanwhile."), rows.length ? h("div", {}, h("p", {}, "Still to come:"), h("ul", {}, rows)) : null);
}

/** @type {import("./app.js").Page} */
export async function showCluster(place) {
  const content = h("div", { class: "cards" });
  const draw = async () => {
    const [status, health, history] = await Promise.all([read("GetClusterStatus"), read("GetClusterHealth"), read("GetClusterLayoutHistory")]);
    /** @type {Map<string, Node[]>} */
    const zones = new Map();
    for (const node of status.nodes) {
      const zone = node.role?.zone ?? "";
      zones.set(zone, [...(zones.get(zone) ?? []), node]);
    }
    const name = namesOf(status.nodes);
    const sorted = [...zones].sort(([a], [b]) => Number(!a) - Number(!b) || a.localeCompare(b));
    content.replaceChildren(
      ...[progress(history)].filter((card) => card !== null),
      ...sorted.map(([zone, nodes]) => h("section", { class: "zone" }, h("h2", {}, zone || "No role in the layout"), nodes.map((node) => nodeCard(node, name(node.id), health)))),
    );
  };
  await draw();
  place.append(h("div", { class: "row" }, h("h1", {}, "Cluster"), h("a", { class: "button", href: "#/layout" }, "Change the layout")), content);
  const timer = setInterval(() => document.hidden || content.contains(document.activeElement) || draw().catch(() => undefined), 5000);
  return () => clearInterval(timer);
}
