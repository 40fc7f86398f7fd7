// The page "Nodes": every storage node with its disks, by zone, and the gateways.

import { act, read } from "./api.js";
import { h, update } from "./dom.js";
import { count, size } from "./format.js";
import { readHealth } from "./health.js";
import { gatewayState, lastSeen, stateLabel, zonesOf } from "./nodes.js";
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
        manualLink("installation#3-start-the-storage-nodes", "Start a storage node"),
      ],
      ["Assign its zone and capacity in the ", h("a", { href: "#/layout" }, "layout"), ", and apply the change."],
    ),
  );
}

/** @param {NamedNode} node */
function explainReplacing({ id, name }) {
  show(
    `Replace ${name}`,
    steps(
      "Install Hayloft on the new machine, give it the cluster secret, and start it.",
      [
        "Run this command with the new node's host name or ID:",
        copyable(`hayloft node replace ${id.slice(0, 16)} NEW-NODE --apply`, "the command"),
      ],
      "The new node takes over the zone, capacity and tags, and fetches its data from the other nodes.",
    ),
    manualLink("disaster-recovery#replace-a-failed-node", "Replace a failed node"),
  );
}

/** @param {NamedNode} node */
function snapshotMetadata({ id, name }) {
  const text =
    "This copies the node's metadata database into its metadata directory, for example before an upgrade. It does not copy objects.";
  ask({ title: `Snapshot the metadata of ${name}`, text, action: "Create snapshot" }, async () => {
    const { success, error } = await act("CreateMetadataSnapshot", undefined, { node: id });
    if (error[id]) throw new Error(error[id]);
    say(`Snapshot created in ${success[id]?.path}.`);
  });
}

/**
 * @param {string} name
 * @param {Api.DiskSpace & {trouble?: string | null}} disk
 */
function diskRow(name, { available, total, trouble }) {
  const label = h("span", { class: "path", title: name }, h("bdi", {}, name));
  if (trouble)
    return h(
      "li",
      { class: "bad" },
      label,
      h("p", {}, withCode(trouble), " ", manualLink("disaster-recovery#replace-a-failed-disk", "Replace a disk")),
    );
  return h(
    "li",
    {},
    label,
    h("small", {}, `${size(available)} free of ${size(total)}`),
    meter(total - available, total, `Space used on ${name}`),
  );
}

/**
 * @param {NamedNode} node
 * @param {Api.ClusterHealth} health
 */
function nodeRow(node, health) {
  const { id, name, state, role, disks = [], metadataPartition: metadata, resyncQueueLen: queue } = node;
  const failed = health.failedLinks?.find((link) => link.to === id);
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
        role?.tags.map((tag) => badge(tag)),
      ),
      h("small", {}, h("code", { title: id }, id.slice(0, 16))),
      line(node.addr, node.garageVersion && `version ${node.garageVersion}`),
      line(
        role?.capacity && `Capacity ${size(role.capacity)}`,
        typeof node.usedBytes === "number" && `${size(node.usedBytes)} used`,
        queue && `${count(queue, "block")} to fetch`,
      ),
    ),
    state.isUp
      ? h(
          "ul",
          { class: "plain disks" },
          disks.map((disk) => diskRow(disk.path, disk)),
          metadata && diskRow("Metadata", metadata),
        )
      : h(
          "div",
          {},
          h("p", { class: "bad" }, lastSeen(node)),
          failed && h("small", {}, `Last connection error: ${failed.error}`),
          manualLink("troubleshooting#a-node-is-down-or-does-not-join", "How to fix this"),
        ),
    h(
      "div",
      { class: "row" },
      state.isUp &&
        button("Snapshot metadata", () => snapshotMetadata(node), "small", {
          "aria-label": `Snapshot metadata of ${name}`,
        }),
      role
        ? button("Replace", () => explainReplacing(node), "small", { "aria-label": `Replace ${name}` })
        : h("a", { class: "button small", href: "#/layout" }, "Assign a role"),
    ),
  );
}

/** @param {Api.GatewayStatus[]} gateways */
function gatewaysCard(gateways) {
  const rows = gateways.map((gateway) => [
    h(
      "span",
      { class: "row" },
      h("strong", {}, gateway.hostname || gateway.id.slice(0, 16)),
      gateway.isSelf && badge("This gateway"),
    ),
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
export async function showCluster(place) {
  const content = h("div", { class: "stack" });
  const draw = async () => {
    const [status, health, history, gateways] = await Promise.all([
      read("GetClusterStatus"),
      readHealth(),
      read("GetClusterLayoutHistory"),
      read("GetClusterTopology").then(
        (topology) => gatewaysCard(topology.gateways),
        (error) => card("Gateways", { text: `Not available: ${error.message}` }),
      ),
    ]);
    const zones = zonesOf(status.nodes, health, []).map(({ name, nodes, state }) =>
      card(
        name ? `Zone ${name}` : "Without a role",
        { actions: name && badge(state.text, state.tone, state.tone) },
        h(
          "ul",
          { class: "plain rows" },
          nodes.map((node) => nodeRow(node, health)),
        ),
      ),
    );
    update(content, layoutProgress(history), zones, gateways);
  };
  await draw();
  const actions = [
    h("a", { class: "button", href: "#/layout" }, "Edit layout"),
    button("Add node", explainAdding, "main", { icon: "plus" }),
  ];
  place.append(
    pageHeader("Nodes", {
      text: "Storage nodes hold the data. A zone is a site: a group of nodes that may fail together.",
      actions,
    }),
    content,
  );
  return poll(5000, draw);
}
