// The page "Layout": each node's zone and capacity. A change is staged and previewed before it is applied.

import { act, mayCall, read } from "./api.js";
import { h, replace, update } from "./dom.js";
import { count, readSize, size } from "./format.js";
import { namesOf } from "./nodes.js";
import { layoutProgress } from "./progress.js";
import {
  ask,
  badge,
  button,
  card,
  facts,
  form,
  input,
  manualLink,
  notice,
  pageHeader,
  poll,
  say,
  table,
  warningList,
} from "./ui.js";

const FACTORS = ["1", "2", "3", "5"];

// As in common/src/limits.rs.
const PARTITION_BITS = [8, 9, 10, 11, 12, 13, 14];
const PARTITIONS_PER_NODE = 4;

const ONE_LOSS = "survives one loss, not two";

/** @param {Api.LayoutNode} role */
function usableOf(role) {
  return role.witness ? "Witness" : size(role.usableCapacity ?? 0);
}

/**
 * What a staged layout changes, compared with the current one.
 * @param {Api.ClusterLayout} current
 * @param {Api.LayoutStatistics} statistics
 * @param {(id: string) => string} name
 * @param {number | undefined} stored bytes in the cluster, each counted once
 */
function comparison(current, statistics, name, stored) {
  const partitions = 2 ** (current.parameters.partitionBits ?? 8);
  const partitionBytes = stored === undefined ? statistics.partitionSize : stored / partitions;
  const before = new Map(current.roles.map((role) => [role.id, role]));
  const rows = statistics.zones.flatMap((zone) =>
    zone.nodes.map((node) => {
      const role = before.get(node.id);
      before.delete(node.id);
      const fetched = current.version > 0 && !node.witness ? Math.ceil(node.newPartitions * partitionBytes) : 0;
      return [
        name(node.id),
        zone.name,
        role ? usableOf(role) : "New",
        node.witness ? "Witness" : size(node.usableCapacity),
        fetched ? `${stored === undefined ? "up to" : "about"} ${size(fetched)}` : "–",
      ];
    }),
  );
  const removed = [...before.values()].map((role) => [name(role.id), role.zone, usableOf(role), "Removed", "–"]);
  const usableNow = current.partitionSize * partitions;
  const { replicationFactor, effectiveZoneRedundancy, effectiveCapacity, codedCapacity, changedShares } = statistics;
  const hasWitness = statistics.zones.some((zone) => zone.nodes.some((node) => node.witness));
  return [
    facts([
      ["Usable space", [h("strong", {}, size(effectiveCapacity)), current.version > 0 && ` (now ${size(usableNow)})`]],
      codedCapacity ? ["Usable space if coded", `${size(codedCapacity)}; coded data ${ONE_LOSS}`] : null,
      changedShares ? ["Shares of coded data to fetch", String(changedShares)] : null,
      replicationFactor
        ? [
            "Redundancy",
            hasWitness
              ? `3 copies of the metadata and 2 of the data, which ${ONE_LOSS}`
              : `${count(replicationFactor, "copy", "copies")} in at least ${count(effectiveZoneRedundancy, "zone")}`,
          ]
        : null,
    ]),
    statistics.lowUsableCapacity &&
      notice("warn", "Much of the capacity cannot be used. Zones of similar size use more of it."),
    table(
      "Nodes before and after",
      ["Node", "Zone", ">Usable now", ">Usable after", ">Data to fetch"],
      [...rows, ...removed],
    ),
  ];
}

/**
 * The controls for one node's role.
 * @param {string} id
 * @param {string} name
 * @param {Api.ClusterLayout} layout
 */
function roleEditor(id, name, layout) {
  const applied = layout.roles.find((role) => role.id === id);
  const staged = layout.stagedRoleChanges.find((change) => change.id === id);
  const role = staged && !staged.remove ? staged : applied;
  const shownCapacity = role?.capacity ? size(role.capacity) : "";
  const stores = h("input", {
    type: "checkbox",
    checked: Boolean(role) && !staged?.remove,
    "aria-label": `${name} stores data`,
  });
  const zone = h("input", { value: role?.zone, size: 12, list: "zones", "aria-label": `Zone of ${name}` });
  const capacity = h("input", {
    value: shownCapacity,
    size: 8,
    placeholder: "2 TB",
    "aria-label": `Capacity of ${name}`,
  });
  const tags = h("input", { value: role?.tags?.join(" "), size: 14, "aria-label": `Tags of ${name}` });
  const witness = h("input", {
    type: "checkbox",
    checked: Boolean(role?.witness),
    "aria-label": `${name} is a witness`,
  });
  const enable = () => [witness, zone, capacity, tags].forEach((control) => (control.disabled = !stores.checked));
  stores.addEventListener("change", enable);
  enable();
  return {
    cells: [
      h("span", { class: "row" }, h("strong", {}, name), staged && badge("Staged", "info")),
      stores,
      witness,
      zone,
      capacity,
      tags,
    ],
    /** @returns {Api.RoleChange[]} */
    changes() {
      if (!stores.checked) return role ? [{ id, remove: true }] : [];
      // The capacity is shown rounded, which must not count as a change.
      const bytes = capacity.value === shownCapacity ? role?.capacity : readSize(capacity.value);
      if (!zone.value.trim() || !bytes) throw new Error(`${name} needs a zone and a capacity, such as 2 TB.`);
      return [
        {
          id,
          zone: zone.value.trim(),
          capacity: bytes,
          tags: tags.value.split(/[\s,]+/).filter(Boolean),
          witness: witness.checked,
        },
      ];
    },
  };
}

/**
 * @param {Api.ClusterLayout} layout
 * @param {string | undefined} proposed a replication factor to select instead of the layout's
 */
function parameterFields({ parameters, stagedParameters }, proposed) {
  const zones = stagedParameters?.zoneRedundancy ?? parameters.zoneRedundancy ?? "maximum";
  const copies = proposed ?? stagedParameters?.replicationFactor ?? parameters.replicationFactor ?? 3;
  /** @type {[string, string][]} */
  const minimums = ["1", "2", "3", "4", "5"].map((n) => [n, `At least ${n}`]);
  return h(
    "div",
    { class: "columns" },
    input({
      name: "copies",
      label: "Replication factor",
      hint: "The number of copies of all data.",
      value: String(copies),
      options: FACTORS.map((n) => [n, n]),
    }),
    input({
      name: "zones",
      label: "Zone redundancy",
      hint: "The number of zones that the copies are spread over.",
      value: zones === "maximum" ? zones : String(zones.atLeast),
      options: [["maximum", "Maximum"], ...minimums],
    }),
    input({
      name: "coding",
      label: "Erasure coding",
      hint: `Allows the coded storage class, which needs less space and ${ONE_LOSS}.`,
      value: (stagedParameters?.coding ?? parameters.coding) ? "on" : "off",
      options: [
        ["off", "Off"],
        ["on", "On"],
      ],
    }),
  );
}

/**
 * The choice of the number of partitions, which only the first layout has.
 * @param {Api.ClusterLayout} layout
 * @param {number} nodes the number of nodes that may get a role
 */
function partitionsCard({ stagedParameters }, nodes) {
  const nodesFor = (/** @type {number} */ bits) => 2 ** bits / PARTITIONS_PER_NODE;
  const enough = PARTITION_BITS.find((bits) => nodesFor(bits) >= nodes) ?? Math.max(...PARTITION_BITS);
  return card(
    "Cluster size",
    {},
    input({
      name: "partitionBits",
      label: "Partitions",
      hint: "Choose for the size that the cluster may reach. The number cannot be changed after the first layout.",
      value: String(Math.max(stagedParameters?.partitionBits ?? 0, enough)),
      options: PARTITION_BITS.map((bits) => [String(bits), `${2 ** bits}, for up to ${nodesFor(bits)} nodes`]),
    }),
  );
}

async function revert() {
  await act("RevertClusterLayout", undefined);
  say("Staged changes reverted.");
  location.hash = "#/cluster";
}

/**
 * @param {number} version
 * @param {string[]} warnings they say what the layout can lose
 */
function confirmApply(version, warnings) {
  const effect = h("p", {}, "Data starts moving at once. Reads and writes continue.");
  const text = h("div", { class: "stack" }, warningList(warnings), effect);
  const kind = warnings.length ? "danger" : "main";
  ask({ title: `Apply layout version ${version}?`, text, action: "Apply", kind }, async () => {
    const { layout } = await act("ApplyClusterLayout", { version });
    say(`Layout version ${version} applied.`);
    for (const warning of layout.warnings ?? []) if (!warnings.includes(warning)) say(warning, "bad");
    location.hash = "#/cluster";
  });
}

/** @param {Api.ClusterLayoutHistory} history */
function confirmCancel({ currentVersion: version, queued = [] }) {
  const text = [
    "The cluster keeps its former layout, and no data is lost. The copies made so far are deleted.",
    queued.length > 0 && ` This also discards ${count(queued.length, "queued change")}.`,
  ];
  const title = `Cancel the move to layout version ${version}?`;
  ask({ title, text, action: "Cancel the move", kind: "danger", dismiss: "Keep moving" }, async () => {
    await act("CancelClusterLayoutChange", { version });
    say(`The move to layout version ${version} is cancelled.`);
    location.hash = "#/cluster";
  });
}

/** @type {import("./app.js").Page} */
export async function showLayout(place, session, _path, query) {
  const [{ nodes }, layout, history] = await Promise.all([
    read("GetClusterStatus"),
    read("GetClusterLayout"),
    read("GetClusterLayoutHistory"),
  ]);
  const name = namesOf(nodes);
  const order = (/** @type {string} */ id) => `${layout.roles.find((role) => role.id === id)?.zone ?? ""} ${name(id)}`;
  const candidates = nodes.filter((node) => !node.bridgeOnly);
  const ids = [...new Set([...candidates, ...layout.roles, ...layout.stagedRoleChanges].map(({ id }) => id))];
  const editors = ids.sort((a, b) => order(a).localeCompare(order(b))).map((id) => roleEditor(id, name(id), layout));
  const result = h("div", { "aria-live": "polite" });

  /** @param {Record<string, string>} values */
  const preview = async ({ copies, zones, coding, partitionBits }) => {
    replace(result);
    await act("UpdateClusterLayout", {
      roles: editors.flatMap((editor) => editor.changes()),
      parameters: {
        replicationFactor: Number(copies),
        zoneRedundancy: zones === "maximum" ? zones : { atLeast: Number(zones) },
        coding: coding === "on",
        partitionBits: partitionBits ? Number(partitionBits) : undefined,
      },
    });
    const shown = await act("PreviewClusterLayoutChanges", undefined);
    if ("error" in shown) throw new Error(shown.error);
    const { version, warnings = [] } = shown.newLayout;
    // A token may have the scope to change the layout, but not to read the health.
    const stored = (await read("GetClusterHealth").catch(() => null))?.stored;
    replace(
      result,
      card(
        `Preview of version ${version}`,
        { text: "These changes are staged. Nothing moves until you apply them." },
        warningList(warnings),
        shown.statistics && comparison(layout, shown.statistics, name, stored?.bytes),
        h(
          "details",
          {},
          h("summary", {}, "How it was computed"),
          h("pre", { tabindex: "0" }, shown.message.join("\n")),
        ),
        h(
          "div",
          { class: "row" },
          button("Apply", () => confirmApply(version, warnings), "main"),
          button("Revert", revert),
        ),
      ),
    );
    result.scrollIntoView({ block: "nearest" });
  };
  const editor = form(
    { action: "Preview changes", label: "Layout" },
    [
      card(
        "Roles",
        { text: "Capacity is the disk space that a node contributes. For a witness, it is the size of its spool." },
        table(
          "Roles",
          ["Node", "Stores data", "Witness", "Zone", "Capacity", "Tags"],
          editors.map(({ cells }) => cells),
        ),
      ),
      card(
        "Redundancy",
        {},
        parameterFields(
          layout,
          FACTORS.find((factor) => factor === query.get("copies")),
        ),
      ),
      layout.version === 0 && partitionsCard(layout, ids.length),
    ],
    preview,
  );
  editor.classList.add("layout-editor");
  // A preview no longer describes a form that was edited after it.
  editor.addEventListener("input", () => replace(result));

  /** @param {Api.ClusterLayoutHistory} shown */
  const progressCard = (shown) => {
    const mayCancel = shown.phase === "introduced" && mayCall(session, "CancelClusterLayoutChange");
    return layoutProgress(shown, mayCancel && button("Cancel the move", () => confirmCancel(shown), "small"));
  };
  const progress = h("div", {}, progressCard(history));
  const isStaged = layout.stagedRoleChanges.length > 0 || Boolean(layout.stagedParameters);
  const zones = [...new Set(layout.roles.map((role) => role.zone))];
  replace(
    place,
    pageHeader("Layout", {
      badges: layout.version > 0 && badge(`Version ${layout.version}`),
      text: "The layout decides which nodes hold the copies of the data.",
      actions: manualLink("layout"),
    }),
    progress,
    isStaged &&
      notice(
        "info",
        h(
          "div",
          { class: "row" },
          h("span", { class: "grow" }, "Changes are staged but not applied. Preview them below to apply them."),
          button("Revert", revert, "small"),
        ),
      ),
    warningList(layout.warnings ?? []),
    editor,
    h(
      "datalist",
      { id: "zones" },
      zones.map((value) => h("option", { value })),
    ),
    result,
  );
  return poll(5000, async () => update(progress, progressCard(await read("GetClusterLayoutHistory"))));
}
