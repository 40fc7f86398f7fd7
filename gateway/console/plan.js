// The plan page: what each scheme gives on the cluster's sites, or on others that the user enters.

import { act, Refused } from "./api.js";
import { h, replace } from "./dom.js";
import { count, duration, size } from "./format.js";
import { odds, riskChart } from "./plan/chart.js";
import { sitesForm } from "./plan/sites.js";
import { badge, card, manualLink, messageOf, notice, pageHeader, table } from "./ui.js";

/** @param {Api.SchemeEstimate} estimate */
function survives({ survivesSites: sites, survivesDisks: disks }) {
  if (disks === 0) return "nothing";
  if (sites === 0) return `${count(disks, "disk")}, no site`;
  return sites < disks ? `${count(sites, "site")} or ${count(disks, "disk")}` : count(sites, "site");
}

/** @param {Api.Plan} plan */
function safetyCard({ schemes, excluded, current }) {
  const rows = schemes.map((estimate) => [
    h("span", { class: "row" }, h("strong", {}, estimate.name), current.includes(estimate.scheme) && badge("In use")),
    size(estimate.usableBytes),
    survives(estimate),
    odds(estimate.yearlyLoss),
    odds(estimate.yearlyBlockLoss),
  ]);
  const heads = ["Scheme", ">Usable", ">Survives", ">Data loss in a year", ">Loss of a few blocks"];
  const notes = [
    ...schemes.flatMap(({ note }) => note ?? []),
    ...excluded.map(({ name, reason }) => `Not possible: ${name} ${reason}.`),
  ];
  const items = notes.map((text) => h("li", {}, text));
  return card(
    "Space and risk",
    {},
    schemes.length > 0 && riskChart(schemes),
    h("ul", { class: "soft" }, items),
    schemes.length > 0 && table("Space and risk of each scheme", heads, rows),
  );
}

/** @param {Api.Plan} plan */
function serviceCard({ schemes }) {
  /** @type {(secs: number | null | undefined) => string} */
  const refill = (secs) => (typeof secs === "number" ? duration(secs) : "impossible");
  const rows = schemes.map(({ rates: { repairBytesPerSec: repair, downloadBytesPerSec: download }, ...estimate }) => [
    h("strong", {}, estimate.name),
    duration(estimate.hoursWithoutWrites * 3600),
    duration(estimate.hoursWithoutReads * 3600),
    refill(estimate.diskRepairSecs),
    refill(estimate.siteRepairSecs),
    repair ? `${size(repair)}/s` : "–",
    download ? `${size(download)}/s` : "local",
  ]);
  const heads = [
    "Scheme",
    ">No writes, a year",
    ">No reads, a year",
    ">Disk refill",
    ">Site refill",
    ">Repair",
    ">Download",
  ];
  return card("Downtime and repair", {}, table("Downtime and repair of each scheme", heads, rows));
}

/** @param {Api.Plan} plan */
function assumptionsCard({ statedAssumptions, caveats }) {
  const rows = statedAssumptions.map(({ name, value, source, option }) => [name, value, source, h("code", {}, option)]);
  const text = [
    `${caveats.join(" ")} To change an assumption, run `,
    h("code", {}, "hayloft plan"),
    " with its option.",
  ];
  return card("Assumptions", { text }, table("Assumptions", ["Assumption", "Value", "Source", "~Option"], rows));
}

/** @type {import("./app.js").Page} */
export async function showPlan(place) {
  const results = h("div", { class: "stack" });
  const status = h("p", { class: "unseen", role: "status" });
  /** @param {Api.Plan} plan */
  const show = (plan) =>
    replace(results, safetyCard(plan), plan.schemes.length > 0 && serviceCard(plan), assumptionsCard(plan));

  const first = await act("PlanCluster", {}).catch((error) => {
    // The cluster has no layout yet, or is too large to plan. Other sites can still be entered.
    if (!(error instanceof Refused && error.status === 400)) throw error;
    replace(results, notice("info", `Enter sites above: ${messageOf(error)}.`));
    return null;
  });
  if (first) show(first);

  const editor = sitesForm(first, async (sites) => {
    status.textContent = "";
    const plan = await act("PlanCluster", { sites, offSite: first?.offSite });
    show(plan);
    status.textContent = `${count(plan.schemes.length, "scheme")} calculated.`;
  });
  const text = "Compare usable space and risk for these sites, or for others. Nothing here changes the cluster.";
  replace(
    place,
    pageHeader("Plan", { text, actions: manualLink("planning") }),
    card("Sites", { text: "Separate disks with commas and nodes with semicolons: 8 TB, 4 TB; 2 TB." }, editor),
    status,
    results,
  );
}
