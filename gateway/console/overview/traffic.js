// The charts of requests, throughput, latency and errors, and what the cache has saved.

import { h } from "../dom.js";
import { latency, rounded, size } from "../format.js";
import { card, messageOf } from "../ui.js";
import { chart } from "./chart.js";

/** @param {number} value */
const perSecond = (value) => `${rounded(value)}/s`;

/**
 * The use of the gateways' caches. Empty while no block was read from another site.
 * @param {Api.TrafficPoint[]} points
 */
function cacheSummary(points) {
  /** @param {"cacheHits" | "cacheMisses" | "cacheSavedBytes"} field */
  const total = (field) => points.reduce((sum, point) => sum + (point[field] ?? 0), 0);
  const reads = total("cacheHits") + total("cacheMisses");
  if (!reads) return "";
  const rate = Math.round((100 * total("cacheHits")) / reads);
  return `Cache: ${rate} % of reads from other sites were hits in the last hour, which saved ${size(total("cacheSavedBytes"))}.`;
}

export function trafficCard() {
  const requests = chart("Requests", perSecond, 1);
  const throughput = chart("Throughput", (bytes) => `${size(bytes).replace(".0 ", " ")}/s`, 1000);
  const latencies = chart("Latency", latency, 10);
  const errors = chart("Errors", perSecond, 1);
  const scope = h("span");
  const cache = h("p", { hidden: true });
  const charts = h(
    "div",
    { class: "charts" },
    [requests, throughput, latencies, errors].map(({ element }) => element),
  );

  /** @param {Api.ClusterTraffic | Error} traffic */
  const draw = (traffic) => {
    charts.hidden = traffic instanceof Error;
    cache.textContent = traffic instanceof Error ? "" : cacheSummary(traffic.points);
    cache.hidden = !cache.textContent;
    if (traffic instanceof Error) {
      scope.textContent = `The history is not available: ${messageOf(traffic)}`;
      return;
    }
    const { points, stepSecs } = traffic;
    const times = points.map((point) => point.at);
    /** @param {"requests" | "clientErrors" | "serverErrors" | "receivedBytes" | "sentBytes"} field */
    const rate = (field) => points.map((point) => point[field] / stepSecs);
    scope.textContent = `S3, K2V and website requests through ${traffic.scope === "cluster" ? "all gateways" : "this gateway"}`;
    requests.draw(times, stepSecs, [{ name: "All", values: rate("requests"), colour: "--series-1" }]);
    throughput.draw(times, stepSecs, [
      { name: "Out", values: rate("sentBytes"), colour: "--series-1" },
      { name: "In", values: rate("receivedBytes"), colour: "--series-2" },
    ]);
    latencies.draw(times, stepSecs, [
      { name: "Median", values: points.map((point) => point.latencyP50Ms ?? null), colour: "--series-1" },
      { name: "p99", values: points.map((point) => point.latencyP99Ms ?? null), colour: "--series-2" },
    ]);
    errors.draw(times, stepSecs, [
      { name: "Server (5xx)", values: rate("serverErrors"), colour: "--bad" },
      { name: "Client (4xx)", values: rate("clientErrors"), colour: "--soft" },
    ]);
  };
  return { element: card("Traffic", { actions: h("small", {}, scope) }, charts, cache), draw };
}
