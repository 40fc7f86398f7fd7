// The cluster's health, and the banner that reports trouble on every page. The gateway reaches the verdict.

import { read, Refused } from "./api.js";
import { h, update } from "./dom.js";
import { icon } from "./icons.js";
import { manualLink, poll, withCode } from "./ui.js";

const INTERVAL = 10_000;
/** @type {Record<Api.HealthStatus, {tone: import("./ui.js").Tone, title: string}>} */
const VERDICTS = {
  healthy: { tone: "good", title: "Healthy" },
  degraded: { tone: "warn", title: "Degraded" },
  unavailable: { tone: "bad", title: "Unavailable" },
};

export const banner = h("div", { role: "status" });
/** @type {Promise<Api.ClusterHealth> | undefined} */
let pending;
let lastRequest = 0;
let isWatching = false;

/** @param {Api.ClusterHealth} health */
export function verdictOf(health) {
  const needsLayout = !health.redundancy && health.storageNodes === 0 && health.connectedNodes > 0;
  return needsLayout
    ? { ...VERDICTS.degraded, title: "Not set up", needsLayout }
    : { ...VERDICTS[health.status], needsLayout };
}

/**
 * A link to the section of the manual about one of the problems.
 * @param {Api.ClusterHealth} health
 * @param {number} problem an index into `health.problems`
 */
export function helpLink(health, problem) {
  return manualLink((health.manual?.[problem] || "troubleshooting").replace(".md", ""), "How to fix this");
}

/**
 * @param {import("./ui.js").Tone} tone
 * @param {string} title
 * @param {string} text
 * @param {...import("./dom.js").Child} links
 */
function showBanner(tone, title, text, ...links) {
  if (!isWatching) return;
  update(
    banner,
    h(
      "div",
      { class: `banner ${tone}` },
      icon(tone),
      h("span", {}, h("strong", {}, `${title}. `), withCode(text)),
      h("div", { class: "row" }, links),
    ),
  );
}

/** @param {Api.ClusterHealth} health */
function report(health) {
  const { tone, title, needsLayout } = verdictOf(health);
  const { summary = "", problems = [] } = health;
  if (needsLayout) showBanner(tone, title, summary, h("a", { href: "#/layout" }, "Create the layout"));
  else if (tone === "good" && !problems.length) update(banner);
  else {
    const details = h("a", { href: "#/" }, "Details");
    // One problem is named. For several, the summary of a cluster in trouble says more than the first of them.
    const text = problems.length === 1 || tone === "good" ? (problems[0] ?? summary) : summary;
    showBanner(
      tone === "bad" ? tone : "warn",
      tone === "good" ? "Needs attention" : title,
      text,
      details,
      helpLink(health, 0),
    );
  }
}

/** Reads the health and updates the banner. Concurrent callers share one request. */
export function readHealth() {
  lastRequest = Date.now();
  pending ??= read("GetClusterHealth")
    .then(
      (health) => {
        report(health);
        return health;
      },
      (error) => {
        // A token whose scope excludes the health gets no banner.
        if (error instanceof Refused && [401, 403].includes(error.status)) update(banner);
        else showBanner("bad", "No current data", `${error.message} This page may be out of date.`);
        throw error;
      },
    )
    .finally(() => (pending = undefined));
  return pending;
}

/** Keeps the banner current until the returned function is called. */
export function watchHealth() {
  isWatching = true;
  readHealth().catch(console.warn);
  // Pages that read the health themselves make this request unnecessary.
  const stop = poll(INTERVAL / 2, async () => Date.now() - lastRequest > INTERVAL * 0.9 && readHealth());
  return () => {
    stop();
    isWatching = false;
    update(banner);
  };
}
