// The page "Nodes": every machine once, with its storage node, disks and gateway.

import { act, mayCall, read } from "./api.js";
import { h, update } from "./dom.js";
import { count, duration, size } from "./format.js";
import { healthWarnings, readHealth } from "./health.js";
import { addMachine, replaceMachine } from "./machine-add.js";
import { conversionNotice, kindOf, nextSteps, otherMachinesCard, removalButton, reviewCard } from "./machines.js";
import { gatewayName, gatewayState, lastSeen, nameList, routeText, stateLabel, zonesOf } from "./nodes.js";
import { layoutProgress } from "./progress.js";
import {
  ask,
  badge,
  button,
  card,
  copyable,
  manualLink,
  meter,
  pageHeader,
  poll,
  say,
  show,
  table,
  withCode,
} from "./ui.js";

/** @typedef {import("./nodes.js").NamedNode} NamedNode */

/**
 * What the rows of the page are drawn from.
 * @typedef {object} View
 * @property {import("./app.js").Session} session
 * @property {Api.ClusterStatus} status
 * @property {Api.ClusterHealth} health
 * @property {Api.RosterInfo | null} roster
 * @property {Api.GatewayStatus[]} gateways
 * @property {() => Promise<unknown>} changed redraws the page
 */

/** @param {...import("./ui.js").Content} items */
const steps = (...items) =>
  h(
    "ol",
    { class: "instructions" },
    items.map((item) => h("li", {}, item)),
  );

function explainAdding() {
  show(
    "Add a node",
    steps(
      ["Install Hayloft on the new machine. ", manualLink("installation#install-the-program", "Install the program")],
      [
        "Give it the cluster secret and the address of a running node, and start it. It then appears on this page, without a role. ",
        manualLink("upgrading#set-up-with-a-shared-secret", "Start a storage node"),
      ],
      ["Assign its zone and capacity in the ", h("a", { href: "#/layout" }, "layout"), ", and apply the change."],
    ),
    h(
      "p",
      { class: "soft" },
      "This cluster admits every node that has its secret. With a roster, a machine joins with one command, and can be removed without changing a secret. ",
      manualLink("upgrading#convert-to-a-roster", "Convert to a roster"),
    ),
  );
}

/** @param {NamedNode} node */
function explainReplacing({ id, name, machine }) {
  show(
    `Replace ${name}`,
    steps(
      machine
        ? 'Let the new machine join with "Add a machine".'
        : "Install Hayloft on the new machine, give it the cluster secret, and start it.",
      [
        "Run this command with the new node's name or ID:",
        copyable(`hayloft node replace ${id.slice(0, 16)} NEW-NODE --apply`, "the command"),
      ],
      "The new node takes over the zone, capacity and tags, and fetches its data from the other nodes.",
      ...(machine ? [`Remove ${machine} from the machines, if it is still a member.`] : []),
    ),
    manualLink("disaster-recovery#replace-a-failed-node", "Replace a failed node"),
  );
}

/**
 * @param {NamedNode} node
 * @param {string} path
 */
function acceptDiskButton({ id, name }, path) {
  const text = `Mount an empty disk at ${path} on ${name} first, and let the node's user write to it. The node then fills it from the other copies.`;
  const accept = () =>
    ask({ title: "Use a new disk?", text, action: "Use new disk" }, async () => {
      const [error] = Object.values((await act("AcceptDisk", { path }, { node: id })).error);
      if (error) throw new Error(`The disk was not accepted: ${error}.`);
      say(`${name} is filling its new disk.`);
    });
  return button("Use a new disk", accept, "small", { "aria-label": `Use a new disk at ${path} on ${name}` });
}

/** @param {string} name */
function diskLabel(name) {
  return h("span", { class: "path", title: name }, h("bdi", {}, name));
}

/** @param {Api.DiskDetail} detail */
function diskHistory({ usedBytes, errors, lastError, lastScrubMs }) {
  const scrub = lastScrubMs
    ? `scrubbed ${duration(Math.max(0, (Date.now() - lastScrubMs) / 1000))} ago`
    : "not scrubbed yet";
  const faults = errors ? h("span", { class: "bad" }, `${count(errors, "error")} (last: ${lastError})`) : "no errors";
  return h("p", {}, h("small", {}, `${size(usedBytes)} used · `, faults, ` · ${scrub}`));
}

/**
 * @param {string} name
 * @param {Api.DiskDetail} detail
 */
function retiringRow(name, detail) {
  const { usedBytes, secsLeft, obstacle } = detail;
  const estimate = typeof secsLeft === "number" ? `, about ${duration(Math.max(1, secsLeft))}` : "";
  return h(
    "li",
    {},
    diskLabel(name),
    h("small", {}, `Retiring: ${size(usedBytes)} left${estimate}`),
    obstacle && h("p", { class: "bad" }, `Stuck: ${obstacle}. `, manualLink("disks#retire-a-disk", "Retire a disk")),
    diskHistory(detail),
  );
}

/**
 * @param {string} name
 * @param {Api.DiskSpace & Partial<Api.Disk>} disk
 * @param {HTMLElement | false} [remedy]
 */
function diskRow(name, { available, total, trouble, detail }, remedy) {
  const label = diskLabel(name);
  if (detail?.isRetiring && !detail.isOffline) return retiringRow(name, detail);
  if (trouble)
    return h(
      "li",
      { class: "bad" },
      label,
      h(
        "p",
        {},
        withCode(trouble),
        " ",
        manualLink("disaster-recovery#replace-a-failed-disk", "Replace a disk"),
        " ",
        remedy,
      ),
      detail && diskHistory(detail),
    );
  return h(
    "li",
    {},
    label,
    h("small", {}, `${size(available)} free of ${size(total)}`),
    meter(total - available, total, `Space used on ${name}`),
    detail && diskHistory(detail),
  );
}

/**
 * How much of its capacity in the layout a node uses. Its file systems may be much larger.
 * @param {NamedNode} node
 */
function capacityRow({ name, role, usedBytes: used }) {
  if (!role?.capacity || typeof used !== "number") return null;
  return usageRow(role.witness ? "Spool" : "Capacity", name, used, role.capacity);
}

/**
 * @param {string} label
 * @param {string} name the node's
 * @param {number} used
 * @param {number} capacity
 */
function usageRow(label, name, used, capacity) {
  return h(
    "li",
    { class: "capacity" },
    h("strong", {}, label),
    h(
      "span",
      { class: used > capacity && "bad" },
      `${size(used)} of ${size(capacity)} used (${Math.round((100 * used) / capacity)}%)`,
    ),
    meter(used, capacity, `${label} used on ${name}`),
  );
}

/**
 * What a machine runs, and the state of its gateway.
 * @param {Api.Machine} machine
 * @param {Api.GatewayStatus[]} gateways
 */
function machineLine({ node, gateway, bridgeOnly, witness, pending }, gateways) {
  const announced = gateways.find(({ id }) => id === gateway);
  // The list is empty only if it could not be read. A gateway that has been down for an hour is not in it.
  const state = announced?.isUp
    ? ` · gateway up, version ${announced.version}`
    : gateway && gateways.length > 0 && h("span", { class: "bad" }, " · gateway down");
  return h("small", {}, kindOf({ node, gateway, bridgeOnly, witness, pending }), !pending && state);
}

/**
 * The disks of a node that is up, or why it is not.
 * @param {NamedNode} node
 * @param {View} view
 */
function nodeDetail(node, { health, session }) {
  const { id, state, disks = [], retiredDisks = [], metadataPartition: metadata } = node;
  if (node.removed) {
    return h(
      "div",
      {},
      h(
        "p",
        { class: "bad" },
        "Its machine was removed, but it still has a role. To restore the missing copies, apply a layout without it.",
      ),
      manualLink("layout#remove-a-machine", "Finish the removal"),
    );
  }
  if (!state.isUp) {
    const failed = health.failedLinks?.find((link) => link.to === id);
    return h(
      "div",
      {},
      h("p", { class: "bad" }, lastSeen(node)),
      failed && h("small", {}, `Last connection error: ${failed.error}`),
      manualLink("troubleshooting#a-node-is-down-or-does-not-join", "How to fix this"),
    );
  }
  if (node.bridgeOnly) return h("p", { class: "soft" }, "Holds no data.");
  const hosting = health.nodes?.find((known) => known.id === id)?.hosting;
  return h(
    "ul",
    { class: "plain disks" },
    capacityRow(node),
    hosting?.limitBytes ? usageRow("Host's limit", node.name, hosting.usedBytes, hosting.limitBytes) : null,
    disks.map((disk) =>
      diskRow(
        disk.path,
        disk,
        disk.trouble?.startsWith("failed") &&
          disk.detail?.isListed !== false &&
          mayCall(session, "AcceptDisk") &&
          acceptDiskButton(node, disk.path),
      ),
    ),
    retiredDisks.map((path) => h("li", {}, diskLabel(path), h("small", {}, "Retired: safe to remove"))),
    metadata && diskRow("Metadata", metadata),
  );
}

/**
 * @param {NamedNode} node
 * @param {Api.Machine | undefined} machine
 * @param {View} view
 */
function nodeActions(node, machine, view) {
  const { id, name, state, role, stagedRole, bridgeOnly } = node;
  const replace = () =>
    machine && !machine.gateway && !state.isUp ? replaceMachine(view.session, machine.name) : explainReplacing(node);
  const change = role
    ? button("Replace", replace, "small", { "aria-label": `Replace ${name}` })
    : h("a", { class: "button small", href: "#/layout" }, stagedRole ? "Review" : "Assign a role");
  return h(
    "div",
    { class: "row" },
    !bridgeOnly && mayCall(view.session, "UpdateClusterLayout") && change,
    machine && !machine.removed && removalButton("Remove", `Remove ${name}`, id, view),
  );
}

/**
 * @param {NamedNode} node
 * @param {View} view
 */
function nodeRow(node, view) {
  const { status, health, roster, gateways } = view;
  const machine = roster?.machines.find((known) => known.node === node.id);
  const hasBar = node.state.isUp && Boolean(capacityRow(node));
  const { id, name, state, role, stagedRole, resyncQueueLen: queue } = node;
  const { routes = [] } = status;
  const bridged = routes.filter(({ via }) => via === id).map(({ to }) => to);
  const { shares, recovery, hosting } = health.nodes?.find((known) => known.id === id) ?? {};
  const line = (/** @type {unknown[]} */ ...parts) => h("small", {}, parts.filter(Boolean).join(" · "));
  return h(
    "li",
    { class: "node" },
    h(
      "div",
      {},
      h(
        "div",
        { class: "row" },
        h("h3", {}, name),
        stateLabel(state),
        machine?.gateway && machine.gateway === roster?.gatewayId && badge("This machine"),
        role?.witness && badge("Witness"),
        hosting?.isLeaving && badge("Wants to leave"),
        role?.tags.map((tag) => badge(tag)),
      ),
      machine && machineLine(machine, gateways),
      h("small", {}, h("code", { title: id }, id.slice(0, 16))),
      line(node.addr, node.garageVersion && `version ${node.garageVersion}`),
      line(
        !hasBar && role?.capacity && `${role.witness ? "Spool" : "Capacity"} ${size(role.capacity)}`,
        stagedRole?.capacity && `${size(stagedRole.capacity)} staged in ${stagedRole.zone}`,
        !hasBar && !node.bridgeOnly && typeof node.usedBytes === "number" && `${size(node.usedBytes)} used`,
        recovery?.retainedBytes && `${size(recovery.retainedBytes)} of its used space is retained by recovery points`,
        queue && `${count(queue, "block")} to fetch`,
      ),
      shares &&
        line(
          shares.fragments && `${size(shares.fragmentBytes)} in fragments`,
          shares.trimBlocks && `${size(shares.trimBytes)} to trim`,
          shares.trimWaitsFor.length && `waiting for ${nameList(status.nodes, shares.trimWaitsFor)}`,
        ),
      state.isUp &&
        routes.length > 0 &&
        line(routeText(id, status), bridged.length && `Bridge to ${nameList(status.nodes, bridged)}`),
    ),
    nodeDetail(node, view),
    nodeActions(node, machine, view),
  );
}

/**
 * A card for each zone, and one for the nodes that are only bridges.
 * @param {View} view
 */
function nodeCards(view) {
  const zones = zonesOf(view.status.nodes, view.health, []);
  const rows = (/** @type {NamedNode[]} */ nodes) =>
    h(
      "ul",
      { class: "plain rows" },
      nodes.map((node) => nodeRow(node, view)),
    );
  const cards = zones.map(({ name, nodes, state }) => {
    const storing = nodes.filter((node) => !node.bridgeOnly);
    const actions = name && badge(state.text, state.tone, state.tone);
    return storing.length > 0 && card(name ? `Zone ${name}` : "Without a role", { actions }, rows(storing));
  });
  const bridges = zones.flatMap(({ nodes }) => nodes.filter((node) => node.bridgeOnly));
  const text = ["They connect machines that have no open port. ", manualLink("networking#bridges")];
  return [...cards, bridges.length > 0 && card("Bridges", { text }, rows(bridges))];
}

/**
 * The gateways that belong to no machine of the roster.
 * @param {View} view
 */
function gatewaysCard({ gateways, roster }) {
  const others = gateways.filter(({ id }) => !roster?.machines.some(({ gateway }) => gateway === id));
  if (!others.length) return null;
  const rows = others.map((gateway) => [
    h("span", { class: "row" }, h("strong", {}, gatewayName(gateway)), gateway.isSelf && badge("This gateway")),
    [stateLabel(gatewayState(gateway)), !gateway.isUp && h("small", {}, lastSeen(gateway))],
    gateway.zone ?? "–",
    gateway.version ?? "–",
  ]);
  return card(
    "Gateways",
    { text: "Gateways serve S3 and store nothing. One that is down is listed for an hour." },
    table("Gateways", ["Host", "State", "Zone", "Version"], rows),
  );
}

/** @type {import("./app.js").Page} */
export async function showCluster(place, session) {
  const content = h("div", { class: "stack" });
  const actions = h("div", { class: "row" });
  /** @returns {Promise<void>} */
  const draw = async () => {
    const [status, health, progress, topology, roster, review] = await Promise.all([
      read("GetClusterStatus"),
      readHealth(),
      // This fails while no node is reachable, when the rest of the page matters most.
      read("GetClusterLayoutHistory").then(layoutProgress, (error) =>
        card("Layout", { text: `Not available: ${error.message}` }),
      ),
      read("GetClusterTopology").catch((/** @type {Error} */ error) => error),
      mayCall(session, "GetRoster") ? read("GetRoster") : null,
      // Without a quorum nothing can be confirmed, and the page shows that problem instead.
      mayCall(session, "*") ? read("GetReview").catch(() => null) : null,
    ]);
    const gateways = topology instanceof Error ? [] : topology.gateways;
    const view = { session, status, health, gateways, roster: roster?.roster ? roster : null, changed: draw };
    update(
      content,
      healthWarnings(health, draw),
      nextSteps(session, status),
      reviewCard(review, view),
      progress,
      view.roster && !view.roster.secretRetired && conversionNotice(view.roster),
      nodeCards(view),
      otherMachinesCard(view),
      topology instanceof Error ? card("Gateways", { text: `Not available: ${topology.message}` }) : gatewaysCard(view),
    );
    const add = roster?.secretRetired
      ? button("Add a machine", () => addMachine(session, draw), "main", { icon: "plus" })
      : button("Add node", explainAdding, "main", { icon: "plus" });
    update(
      actions,
      mayCall(session, "UpdateClusterLayout") && h("a", { class: "button", href: "#/layout" }, "Edit layout"),
      mayCall(session, "*") && add,
    );
  };
  await draw();
  place.append(
    pageHeader("Nodes", {
      text: "Storage nodes hold the data. A zone is a site: a group of nodes that may fail together.",
      actions,
    }),
    content,
  );
  return poll(5000, draw);
}
