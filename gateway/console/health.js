// The cluster's health, and the banner that reports trouble on every page. The gateway reaches the verdict.

import { act, read, Refused } from "./api.js";
import { h, update } from "./dom.js";
import { icon } from "./icons.js";
import { ask, button, manualLink, notice, poll, withCode } from "./ui.js";

const INTERVAL = 10_000;
/** @type {Record<Api.HealthStatus, {tone: import("./ui.js").Tone, title: string}>} */
const VERDICTS = {
  healthy: { tone: "good", title: "Healthy" },
  degraded: { tone: "warn", title: "Degraded" },
  unavailable: { tone: "bad", title: "Unavailable" },
};

const NEEDS_ATTENTION = { ...VERDICTS.degraded, title: "Needs attention" };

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
    : {
        ...(health.status === "healthy" && health.needsAttention ? NEEDS_ATTENTION : VERDICTS[health.status]),
        needsLayout,
      };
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
  const details = h("a", { href: "#/" }, "Details");
  if (needsLayout) showBanner(tone, title, summary, h("a", { href: "#/layout" }, "Create the layout"));
  else if (tone === "good") update(banner);
  else if (health.status === "healthy") showBanner(tone, title, openWarnings(health)[0]?.what ?? summary, details);
  // One problem is named. For several, the summary of a cluster in trouble says more than the first of them.
  else
    showBanner(tone, title, problems.length === 1 ? (problems[0] ?? summary) : summary, details, helpLink(health, 0));
}

/**
 * The warnings that are not accepted, the most urgent first.
 * @param {Api.ClusterHealth} health
 */
export function openWarnings({ warningDetails = [] }) {
  return warningDetails.filter(({ isAccepted }) => !isAccepted);
}

/**
 * A notice for each open warning, and the accepted ones folded away.
 * @param {Api.ClusterHealth} health
 * @param {() => unknown} changed
 */
export function healthWarnings(health, changed) {
  /** @param {Api.WarningDetail} warning */
  const line = ({ id, what, advice, manual, isAccepted }) => {
    const toggle = async () => {
      await act("AcceptWarnings", { ids: id ? [id] : [], undo: isAccepted });
      await changed();
    };
    const text = h("p", {}, withCode(what), " This warning is hidden for everyone until it changes.");
    const confirm = () => ask({ title: "Accept this warning?", text, action: "Accept" }, toggle);
    return h(
      "p",
      {},
      withCode(`${what} ${advice} `),
      manualLink(manual.replace(".md", ""), "How to fix this"),
      " ",
      id && button(isAccepted ? "Show again" : "Accept", isAccepted ? toggle : confirm, "small", { "data-key": id }),
    );
  };
  const accepted = (health.warningDetails ?? []).filter(({ isAccepted }) => isAccepted);
  return [
    ...openWarnings(health).map((warning) => notice("warn", line(warning))),
    accepted.length > 0 &&
      h("details", {}, h("summary", {}, `Accepted warnings: ${accepted.length}`), accepted.map(line)),
  ];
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
