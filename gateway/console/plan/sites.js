// The form in which the sites of a plan are edited.

import { h } from "../dom.js";
import { readSize, size } from "../format.js";
import { button, form, iconButton, input } from "../ui.js";

/** Bits a second in the unit of the uplink field. */
const MBIT = 1e6;

/**
 * Reads `8 TB, 4 TB; 2 TB` as the disks of two nodes.
 * @param {string} site
 * @param {string} text
 */
function readNodes(site, text) {
  /** @param {string} disk */
  const readDisk = (disk) => {
    const bytes = readSize(disk);
    // A bare number is more likely half of "1,5 TB" than a disk of a few bytes.
    if (bytes === null || !/[a-z]/i.test(disk) || bytes > 2 ** 63) {
      throw new Error(`Site ${site}: "${disk.trim()}" is not a disk size. Write it like 8 TB or 1.5 TB.`);
    }
    return bytes;
  };
  return text.split(";").map((node) => node.split(",").map(readDisk));
}

/**
 * @param {string} site
 * @param {string} text empty for the assumed uplink
 */
function readUplink(site, text) {
  if (!text.trim()) return undefined;
  const bits = Math.round(Number(text) * MBIT);
  if (!Number.isSafeInteger(bits) || bits <= 0) {
    throw new Error(`Site ${site}: "${text}" is not an uplink. Write a number of Mbit/s, such as 40.`);
  }
  return bits;
}

/**
 * The fields of one site.
 * @param {Api.PlanSite} site
 * @param {string} assumedUplink
 * @param {() => void} remove
 */
function siteRow(site, assumedUplink, remove) {
  const shownDisks = (site.nodes ?? []).map((disks) => disks.map(size).join(", ")).join("; ");
  const element = h(
    "div",
    { class: "plan-site", role: "group" },
    input({ name: "name", label: "Name", value: site.name, required: true }),
    input({ name: "disks", label: "Disks", value: shownDisks, placeholder: "8 TB", required: true }),
    input({ name: "uplink", label: "Uplink (Mbit/s)", placeholder: assumedUplink }),
    input({ name: "witness", label: "Witness", type: "checkbox", checked: site.witness }),
    input({ name: "gateway", label: "Gateway", type: "checkbox", checked: !site.noGateway }),
    input({ name: "port", label: "Open port", type: "checkbox", checked: !site.noOpenPort }),
    iconButton("trash", "Remove site", remove),
  );
  /** @param {string} name */
  const field = (name) => /** @type {HTMLInputElement} */ (element.querySelector(`[name=${name}]`));
  const follow = () => {
    field("disks").disabled = field("witness").checked;
    element.ariaLabel = `Site ${field("name").value}`;
  };
  element.addEventListener("input", follow);
  follow();

  /** @returns {Api.PlanSite} */
  const read = () => {
    const [name, disks, witness] = [field("name").value.trim(), field("disks").value, field("witness").checked];
    // Shown sizes are rounded, so unchanged ones keep their exact values.
    const nodes = witness || disks === shownDisks ? site.nodes : readNodes(name, disks);
    const [noGateway, noOpenPort] = [!field("gateway").checked, !field("port").checked];
    return { name, nodes, witness, noGateway, noOpenPort, uplinkBitsPerSec: readUplink(name, field("uplink").value) };
  };
  return { element, read, focus: () => field("name").focus() };
}

/**
 * @param {Api.Plan | null} plan whose sites the form starts with
 * @param {(sites: Api.PlanSite[]) => Promise<void>} calculate
 */
export function sitesForm(plan, calculate) {
  const uplink = plan?.assumptions.uplinkBitsPerSec;
  const list = h("div", { class: "stack" });
  /** @type {Set<ReturnType<typeof siteRow>>} */
  const rows = new Set();
  /** @param {Api.PlanSite} site */
  const add = (site) => {
    const row = siteRow(site, uplink ? String(uplink / MBIT) : "", () => {
      rows.delete(row);
      row.element.remove();
      addButton.focus();
    });
    rows.add(row);
    list.append(row.element);
    return row;
  };
  const addButton = button("Add site", () => add({ name: "" }).focus(), "", { icon: "plus" });
  (plan?.sites ?? [{ name: "" }]).forEach(add);
  return form({ action: "Calculate", buttons: addButton, label: "Sites" }, list, () => {
    // An empty list would mean the cluster's sites.
    if (rows.size === 0) throw new Error("There are no sites. Add at least one.");
    return calculate([...rows].map((row) => row.read()));
  });
}
