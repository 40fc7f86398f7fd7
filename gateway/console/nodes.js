// Names and states of nodes and zones, as the pages about the cluster show them.

import { h } from "./dom.js";
import { duration } from "./format.js";

/** @typedef {{tone: import("./ui.js").Tone, text: string, isUp: boolean}} State */
/** @typedef {Api.Node & {name: string, state: State}} NamedNode */
/** @typedef {{name: string, nodes: NamedNode[], gateways: Api.GatewayStatus[], state: State}} Zone */

/**
 * Names nodes by their machines or hosts, adding the start of the ID where several share a name.
 * @param {{machine?: string | null, hostname?: string | null, id: string}[]} nodes
 * @returns {(id: string) => string}
 */
export function namesOf(nodes) {
  /** @type {Map<string, string>} */
  const names = new Map();
  const named = nodes.map(({ id, machine, hostname }) => ({ id, name: machine ?? hostname }));
  for (const { id, name } of named) {
    const isUnique = named.filter((other) => other.name === name).length === 1;
    if (name) names.set(id, isUnique ? name : `${name} (${id.slice(0, 4)})`);
  }
  return (id) => names.get(id) ?? id.slice(0, 16);
}

/**
 * The nodes that are more than bridges, sorted by name.
 * @template {{id: string}} T
 * @param {T[]} nodes
 * @param {Api.Node[]} known
 */
export function storageNodes(nodes, known) {
  const nameOf = namesOf(known);
  return nodes
    .filter(({ id }) => !known.some((node) => node.id === id && node.bridgeOnly))
    .sort((a, b) => nameOf(a.id).localeCompare(nameOf(b.id), "en", { numeric: true }));
}

/** @param {Api.GatewayStatus} gateway */
export function gatewayName({ machine, hostname, id }) {
  return machine || hostname || id.slice(0, 16);
}

/**
 * How the other members reach a node that is up.
 * @param {string} id
 * @param {Api.ClusterStatus} status
 */
export function routeText(id, { nodes, routes = [] }) {
  const introducers = routes.filter(({ to, punched }) => to === id && punched).map(({ via }) => via);
  const inbound = routes.filter(({ to, punched }) => to === id && !punched);
  const introduced = introducers.length ? `; direct connections introduced by ${nameList(nodes, introducers)}` : "";
  if (!inbound.length) return `Reached directly${introduced}`;
  const bridges = nameList(
    nodes,
    inbound.map(({ via }) => via),
  );
  const callers = inbound.flatMap(({ from }) => from ?? []);
  const isDirectFromHere = callers.length === inbound.length;
  return isDirectFromHere
    ? `Reached directly from this gateway, and through ${bridges} from ${nameList(nodes, callers)}${introduced}`
    : `Reached through ${bridges}${introduced}`;
}

/**
 * @param {Api.Node[]} nodes
 * @param {string[]} ids may repeat
 */
export function nameList(nodes, ids) {
  return new Intl.ListFormat("en").format([...new Set(ids)].map(namesOf(nodes)).sort());
}

/** @type {State} */
export const REMOVED = { tone: "bad", text: "Removed", isUp: false };

/** @type {Partial<Record<Api.NodeState, State>>} */
const STATES = {
  down: { tone: "bad", text: "Down", isUp: false },
  unreachable: { tone: "bad", text: "Unreachable", isUp: false },
  unresponsive: { tone: "bad", text: "Not responding", isUp: false },
  unknown: { tone: "warn", text: "Unknown", isUp: false },
  readOnly: { tone: "warn", text: "Read-only", isUp: true },
  refilling: { tone: "warn", text: "Refilling", isUp: true },
};

/**
 * @param {Api.Node} node
 * @param {Api.ClusterHealth} health
 * @returns {State}
 */
function stateOf(node, health) {
  if (node.removed) return REMOVED;
  const trouble = STATES[health.nodes?.find(({ id }) => id === node.id)?.state ?? (node.isUp ? "up" : "down")];
  if (trouble) return trouble;
  if (node.disks?.some((disk) => disk.trouble && !(disk.detail?.isRetiring && !disk.detail.isOffline)))
    return { tone: "warn", text: "Disk problem", isUp: true };
  return node.draining ? { tone: "info", text: "Draining", isUp: true } : { tone: "good", text: "Up", isUp: true };
}

/**
 * @param {NamedNode[]} nodes
 * @param {Api.GatewayStatus[]} gateways
 * @returns {State}
 */
function zoneState(nodes, gateways) {
  const members = nodes.length ? nodes.map((node) => node.state) : gateways;
  if (!members.some((member) => member.isUp)) return { tone: "bad", text: "Down", isUp: false };
  const isImpaired = nodes.some(({ state }) => ["warn", "bad"].includes(state.tone));
  return isImpaired ? { tone: "warn", text: "Degraded", isUp: true } : { tone: "good", text: "Up", isUp: true };
}

/**
 * Groups nodes and gateways by zone, sorted by name. Those without a zone come last, under the empty name.
 * @param {Api.Node[]} all
 * @param {Api.ClusterHealth} health
 * @param {Api.GatewayStatus[]} allGateways
 * @returns {Zone[]}
 */
export function zonesOf(all, health, allGateways) {
  const nameOf = namesOf(all);
  const named = all.map((node) => ({
    ...node,
    disks: node.disks?.toSorted((a, b) => a.path.localeCompare(b.path)),
    name: nameOf(node.id),
    state: stateOf(node, health),
  }));
  named.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const names = new Set([...all.map((node) => node.role?.zone ?? ""), ...allGateways.map(({ zone }) => zone ?? "")]);
  return [...names]
    .sort((a, b) => Number(!a) - Number(!b) || a.localeCompare(b, "en", { numeric: true }))
    .map((name) => {
      const nodes = named.filter((node) => (node.role?.zone ?? "") === name);
      const gateways = allGateways.filter(({ zone }) => (zone ?? "") === name);
      return { name, nodes, gateways, state: zoneState(nodes, gateways) };
    });
}

/** @param {{lastSeenSecsAgo?: number | null}} member */
export function lastSeen({ lastSeenSecsAgo: seconds }) {
  return typeof seconds === "number" ? `Last seen ${duration(seconds)} ago` : "Never seen";
}

/**
 * A state as a coloured dot with its word.
 * @param {Pick<State, "tone" | "text">} state
 */
export function stateLabel({ tone, text }) {
  return h("span", { class: `state ${tone}` }, text);
}

/**
 * @param {Api.GatewayStatus} gateway
 * @returns {Pick<State, "tone" | "text">}
 */
export function gatewayState({ isUp }) {
  return isUp ? { tone: "good", text: "Up" } : { tone: "bad", text: "Down" };
}
