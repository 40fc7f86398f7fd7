// The front page: the verdict, a picture of the cluster, its space and traffic, and work in progress.

import { read } from "./api.js";
import { bandwidthCard } from "./bandwidth.js";
import { h, update } from "./dom.js";
import { eventList } from "./events.js";
import { healthWarnings, readHealth } from "./health.js";
import { icon } from "./icons.js";
import { zonesOf } from "./nodes.js";
import { clusterMap } from "./overview/map.js";
import { spaceCard } from "./overview/space.js";
import { figures, problemList, shareCards, verdict } from "./overview/summary.js";
import { trafficCard } from "./overview/traffic.js";
import { layoutProgress, repairProgress } from "./progress.js";
import { recoveryPointsCard } from "./recovery-points.js";
import { card, failure, poll } from "./ui.js";

/**
 * Turns a failure into a value. Parts of the page may fail, in an outage or for a token with a narrow scope, and the
 * verdict must still be shown.
 * @template T
 * @param {Promise<T>} request
 * @returns {Promise<T | Error>}
 */
const settled = (request) => request.catch((error) => error);

/** @param {Error} error */
const unavailable = (error) => h("p", { class: "soft" }, `Not available: ${error.message}`);

/**
 * @param {Api.ClusterHealth} health
 * @param {Api.ClusterStatus | Error} status
 * @param {Api.ClusterTopology | Error} topology
 */
function zonesCard(health, status, topology) {
  if (status instanceof Error) return card("Zones", {}, unavailable(status));
  const { gateways, links } = topology instanceof Error ? { gateways: [], links: [] } : topology;
  const text = topology instanceof Error && `Gateways and links are not available: ${topology.message}`;
  const key = h(
    "small",
    { class: "key" },
    h("span", {}, icon("node"), " Node"),
    h("span", {}, icon("disk"), " Disk"),
    h("span", {}, icon("gateway"), " Gateway"),
    links.length > 0 && h("span", {}, h("i"), " Round-trip time"),
  );
  return card("Zones", { text, actions: key }, clusterMap(zonesOf(status.nodes, health, gateways), links));
}

/** @param {Api.EventList | Error} list */
function eventsCard(list) {
  if (list instanceof Error) return card("Recent events", {}, unavailable(list));
  return card(
    "Recent events",
    { actions: h("a", { href: "#/events" }, "All events") },
    list.events.length ? eventList(list.events) : h("p", { class: "soft" }, "No events in the last 30 days."),
  );
}

/** @type {import("./app.js").Page} */
export async function showOverview(place) {
  const state = h("div", { class: "stack" });
  const events = h("div");
  const traffic = trafficCard();
  const drawState = async () => {
    const [health, status, history, topology] = await Promise.all([
      readHealth(),
      settled(read("GetClusterStatus")),
      settled(read("GetClusterLayoutHistory")),
      settled(read("GetClusterTopology")),
    ]);
    update(
      state,
      verdict(health),
      problemList(health),
      healthWarnings(health, drawState),
      !(history instanceof Error) && layoutProgress(history),
      h("div", { class: "overview" }, zonesCard(health, status, topology), figures(health)),
      shareCards(health),
      spaceCard(health, status instanceof Error ? [] : status.nodes),
      recoveryPointsCard(health, status instanceof Error ? [] : status.nodes),
      !(status instanceof Error) && bandwidthCard(status),
      !(status instanceof Error) && repairProgress(status.nodes),
    );
  };
  // An old verdict must not pass for the current one.
  const showUnknown = (/** @type {Error} */ error) => update(state, failure(error, drawState));
  const drawHistory = () =>
    Promise.all([
      settled(read("GetClusterTraffic")).then(traffic.draw),
      settled(read("ListEvents", { limit: "5" })).then((list) => update(events, eventsCard(list))),
    ]);
  // Events need a quorum, so they may be slow just when the verdict matters most.
  drawHistory();
  await drawState();
  place.append(h("h1", { class: "unseen" }, "Overview"), state, traffic.element, events);
  const stops = [poll(5000, () => drawState().catch(showUnknown)), poll(15_000, drawHistory)];
  return () => stops.forEach((stop) => stop());
}
