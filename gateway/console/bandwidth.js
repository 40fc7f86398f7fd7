// The traffic between zones: each machine's rates and limits, and how long it needs to catch up.

import { h } from "./dom.js";
import { bitRate, count, duration } from "./format.js";
import { card, manualLink, table, warningList } from "./ui.js";

/**
 * @param {Api.TransferRate | null | undefined} rate
 * @param {boolean} isUp
 */
function rateCell(rate, isUp) {
  if (!rate) return isUp ? "Unknown" : "Down";
  const limit = rate.limitBytesPerSec;
  return [bitRate(rate.bytesPerSec), h("small", {}, limit ? `Limit ${bitRate(limit)}` : "No limit")];
}

/** @param {Api.CatchUp | null | undefined} left */
function catchUpCell(left) {
  if (!left) return "–";
  const { blocks, secs, isSyncing } = left;
  if (!blocks) return isSyncing ? "Syncing" : "Up to date";
  const time = typeof secs === "number" ? `About ${duration(Math.max(secs, 1))}` : "No estimate yet";
  return [time, h("small", {}, `${count(blocks, "block")} ${isSyncing ? "found so far" : "left"}`)];
}

/**
 * A row for each machine, and a total if the zone has several.
 * @param {Api.ZoneBandwidth} site
 */
function zoneRows(site) {
  /**
   * @param {string} name
   * @param {Api.ZoneBandwidth | Api.MachineBandwidth} figures
   * @param {boolean} isUp
   */
  const row = (name, { upload, download, catchUp }, isUp) => [
    [h("strong", {}, site.zone ?? "No zone"), h("small", {}, name)],
    rateCell(upload, isUp),
    rateCell(download, isUp),
    catchUpCell(catchUp),
  ];
  const rows = site.machines.map((machine) =>
    row(machine.isGateway ? `${machine.name} (gateway)` : machine.name, machine, machine.isUp),
  );
  const isUp = site.machines.some((machine) => machine.isUp);
  return site.zone && rows.length > 1 ? [...rows, row("Total", site, isUp)] : rows;
}

/**
 * Nothing for a cluster of one zone, which has no such traffic, unless a machine has limits.
 * @param {Api.ClusterStatus} status
 */
export function bandwidthCard({ bandwidth: sites = [] }) {
  const machines = sites.flatMap((site) => site.machines);
  const hasLimits = machines.some(
    ({ upload, download, isFileInvalid }) => upload?.limitBytesPerSec || download?.limitBytesPerSec || isFileInvalid,
  );
  if (sites.filter((site) => site.zone).length < 2 && !hasLimits) return null;
  const warnings = machines
    .filter((machine) => machine.isFileInvalid)
    .map(
      ({ name }) =>
        `The bandwidth file of ${name} is not valid and is not applied. Run \`hayloft bandwidth\` on that machine to see why.`,
    );
  return card(
    "Bandwidth",
    { text: "Traffic with other zones in the last 10 seconds.", actions: manualLink("bandwidth", "Set limits") },
    warningList(warnings),
    table("Bandwidth", ["Zone", ">Upload", ">Download", "Catch-up"], sites.flatMap(zoneRows)),
  );
}
