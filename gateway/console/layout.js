// Which machine keeps how much, at which site: changes are shown with what they will do before they are done.

import { act, read } from "./api.js";
import { ask, button, h, input, say, table } from "./dom.js";
import { count, readSize, size } from "./format.js";
import { namesOf, progress, warningList } from "./cluster.js";

/**
 * @param {any} before the layout in force
 * @param {any} preview
 * @param {(id: string) => string} name
 */
function comparison(before, preview, name) {
  const { statistics } = preview;
  const old = new Map(before.roles.map((/** @type {any} */ role) => [role.id, role]));
  /** @type {any[]} */
  const zones = statistics.zones;
  const rows = zones.flatMap((zone) => zone.nodes.map((/** @type {any} */ node) => {
    const was = old.get(node.id);
    old.delete(node.id);
    const moves = node.newPartitions * statistics.partitionSize;
    return [name(node.id), zone.name, was ? size(was.usableCapacity ?? 0) : "–", size(node.usableCapacity), before.version > 0 && node.newPartitions ? `up to ${size(moves)}` : "nothing"];
  }));
  rows.push(...[...old.values()].map((role) => [name(role.id), role.zone, size(role.usableCapacity ?? 0), "leaves", "nothing"]));
  const room = (before.partitionSize ?? 0) * 2 ** (before.parameters.partitionBits ?? 8);
  return h(
    "section",
    { class: "card" },
    h("h2", {}, "What it will do"),
    h("p", {}, h("strong", {}, size(statistics.effectiveCapacity)), " of your data will fit in", before.version > 0 ? `; now it is ${size(room)}` : "",
      `. Everything is kept ${statistics.replicationFactor} times, at ${count(statistics.effectiveZoneRedundancy, "site")}.`),
    statistics.lowUsableCapacity ? h("p", { class: "warn" }, "Much of the room can't be used this way: sites of about the same size use more of it.") : null,
    warningList(preview.newLayout.warnings ?? []),
    table("Nodes before and after", ["Node", "Site", ">Used of it now", ">Then", ">Fetches"], rows),
    h("details", {}, h("summary", {}, "How it was computed"), h("pre", { tabindex: "0" }, preview.message.join("\n"))),
  );
}

/** @type {import("./app.js").Page} */
export async function showLayout(place) {
  const [status, layout, history] = await Promise.all([read("GetClusterStatus"), read("GetClusterLayout"), read("GetClusterLayoutHistory")]);
  /** @type {import("./cluster.js").Node[]} */
  const nodes = status.nodes;
  const name = namesOf(nodes);
  const staged = new Map(layout.stagedRoleChanges.map((/** @type {any} */ change) => [change.id, change]));
  const applied = new Map(layout.roles.map((/** @type {any} */ role) => [role.id, role]));
  const ids = [...new Set([...nodes.map((node) => node.id), ...applied.keys()])];
  const result = h("div", { "aria-live": "polite" });

  const rows = ids.map((id) => {
    const role = staged.get(id) ?? applied.get(id) ?? {};
    const isIn = (applied.has(id) || staged.has(id)) && !role.remove;
    const cell = (/** @type {string} */ key, /** @type {string} */ label, /** @type {string} */ value, /** @type {Record<string, any>} */ more = {}) =>
      h("input", { name: key, value, "aria-label": `${label} of ${name(id)}`, ...more });
    const has = h("input", { type: "checkbox", name: "has", checked: isIn, "aria-label": `${name(id)} keeps data` });
    const fields = {
      zone: cell("zone", "Site", role.zone ?? "", { placeholder: "home" }),
      capacity: cell("capacity", "Room", role.capacity ? size(role.capacity) : "", { placeholder: "1 TB", size: 8 }),
      tags: cell("tags", "Tags", (role.tags ?? []).join(" "), { size: 10 }),
    };
    return { id, has, fields };
  });
  const redundancy = layout.stagedParameters?.zoneRedundancy ?? layout.parameters.zoneRedundancy;
  const copies = layout.stagedParameters?.replicationFactor ?? layout.parameters.replicationFactor;
  const parameters = h(
    "form",
    { class: "row" },
    input({ name: "copies", label: "Copies of everything", value: String(copies), options: ["1", "2", "3", "5"].map((n) => [n, n]) }),
    input({ name: "sites", label: "At how many sites", value: typeof redundancy === "object" ? String(redundancy.atLeast) : "maximum", options: [["maximum", "as many as possible"], ...["1", "2", "3", "5"].map((n) => /** @type {[string, string]} */ ([n, `at least ${n}`]))] }),
  );

  const preview = async () => {
    const changes = [];
    for (const { id, has, fields } of rows) {
      const known = applied.get(id);
      if (!has.checked) {
        if (known || staged.has(id)) changes.push({ id, remove: true });
        continue;
      }
      const capacity = readSize(fields.capacity.value);
      const zone = fields.zone.value.trim();
      if (!zone || !capacity) throw new Error(`${name(id)} needs a site and its room, such as 2 TB.`);
      const tags = fields.tags.value.split(/[\s,]+/).filter(Boolean);
      // What was shown rounded is not a change.
      const same = known && size(known.capacity) === fields.capacity.value ? known.capacity : capacity;
      changes.push({ id, zone, capacity: same, tags });
    }
    const { copies: wanted, sites } = Object.fromEntries(new FormData(parameters));
    const zoneRedundancy = sites === "maximum" ? "maximum" : { atLeast: Number(sites) };
    await act("UpdateClusterLayout", { roles: changes, parameters: { replicationFactor: Number(wanted), zoneRedundancy } });
    const shown = await act("PreviewClusterLayoutChanges", {});
    if (shown.error) throw new Error(shown.error);
    const version = shown.newLayout.version;
    const apply = () => ask({ title: "Apply this layout?", text: "Data begins to move at once. Everything stays readable and writable.", action: "Apply" }, async () => {
      await act("ApplyClusterLayout", { version });
      say(`Layout version ${version} is applied.`);
      location.hash = "#/cluster";
    });
    result.replaceChildren(comparison(layout, shown, name), h("div", { class: "row" }, button("Apply", apply, "main"), button("Take the changes back", revert, "quiet")));
    result.scrollIntoView({ behavior: "smooth" });
  };
  const revert = async () => {
    await act("RevertClusterLayout", {});
    say("The layout stays as it is.");
    location.hash = "#/cluster";
  };
  place.append(
    h("h1", {}, "Layout"),
    h("p", {}, "Each machine that keeps data has a site and gives some of its disks. Copies of everything lie at different sites."),
    ...[progress(history)].filter((card) => card !== null),
    staged.size ? h("p", { class: "warn" }, "Some changes are prepared, but not applied.") : "",
    table("Nodes", ["Node", "Keeps data", "Site", "Room", "Tags"], rows.map(({ id, has, fields }) => [name(id), has, fields.zone, fields.capacity, fields.tags])),
    parameters,
    h("div", { class: "row" }, button("Show what it will do", preview, "main"), staged.size ? button("Take the changes back", revert, "quiet") : null),
    result,
  );
}
