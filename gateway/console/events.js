// The event log: incidents and administrative changes, as sentences.

import { read } from "./api.js";
import { h, replace } from "./dom.js";
import { count, moment } from "./format.js";
import { icon } from "./icons.js";
import { button, empty, iconButton, pageHeader, searchBox, segmented } from "./ui.js";

const PAGE_SIZE = "200";

/** @type {Record<Api.EventKind, {label: string, icon: import("./icons.js").IconName, tone: string}>} */
const KINDS = {
  change: { label: "Change", icon: "user", tone: "" },
  problem: { label: "Problem", icon: "bad", tone: "bad" },
  over: { label: "Resolved", icon: "good", tone: "good" },
  news: { label: "Automatic", icon: "info", tone: "info" },
};

/** @type {[string, string][]} the kinds that each filter shows, and its text */
const FILTERS = [
  ["", "All"],
  ["problem over", "Problems"],
  ["change", "Changes"],
  ["news", "Automatic"],
];

/** @param {Api.Event} event */
export function eventText(event) {
  if (event.kind === "over") return `Resolved: ${event.what}`;
  return event.who ? `${event.who} ${event.what}.` : event.what;
}

/** @type {[RegExp, import("./icons.js").IconName][]} the icon of a change, by the first of these that its text matches */
const SUBJECTS = [
  [/^(granted|revoked) |^\w+ the access key/, "key"],
  [/^\w+ the admin token/, "token"],
  [/the bucket/, "bucket"],
  [/machine|invit|roster|signed change/, "node"],
  [/layout/, "layout"],
  [/node/, "node"],
];

/** @param {Api.Event} event */
function iconOf({ kind, what }) {
  const subject = kind === "change" ? SUBJECTS.find(([pattern]) => pattern.test(what)) : undefined;
  return icon(subject?.[1] ?? KINDS[kind].icon);
}

/** @param {string} text an ID in parentheses */
function shortId(text) {
  const id = text.slice(1, -1);
  return h("span", { class: "soft", title: id }, id.length > 16 ? `(${id.slice(0, 8)}…)` : text);
}

/**
 * The sentence, with the actor and quoted names emphasized and IDs shortened.
 * @param {Api.Event} event
 */
function sentence({ kind, who, what }) {
  const parts = what.split(/("[^"]+"|\([A-Za-z]{0,2}[0-9a-f]{8,}\))/).map((part, i) => {
    if (i % 2 === 0) return part;
    return part.startsWith('"') ? h("strong", {}, part.slice(1, -1)) : shortId(part);
  });
  if (who) return [h("strong", {}, who), " ", ...parts, what.endsWith("…") ? "" : "."];
  return kind === "change" || kind === "news"
    ? parts
    : [h("strong", { class: KINDS[kind].tone }, `${KINDS[kind].label}: `), ...parts];
}

/**
 * @param {Api.Event[]} events
 * @param {(at: string) => import("./dom.js").Child} [when]
 */
export function eventList(events, when = moment) {
  const items = events.map((event) => {
    const { tone } = KINDS[event.kind];
    return h(
      "li",
      {},
      h("span", { class: `event-mark ${tone}` }, iconOf(event)),
      h("p", {}, sentence(event)),
      when(event.at),
    );
  });
  return h("ol", { class: "plain event-list" }, items);
}

/** @param {string} at */
function timeOfDay(at) {
  const date = new Date(at);
  return h("time", { datetime: at, title: date.toLocaleString() }, date.toLocaleTimeString([], { timeStyle: "short" }));
}

/** @param {Api.Event} event */
function dayOf({ at }) {
  const date = new Date(at);
  return date.toDateString() === new Date().toDateString()
    ? "Today"
    : date.toLocaleDateString("en", { dateStyle: "full" });
}

/** @type {import("./app.js").Page} */
export async function showEvents(place) {
  /** @type {Api.EventList} */
  let loaded = { events: [] };
  const filter = { words: [""], kinds: "", who: "" };
  const list = h("div", { class: "stack" });
  const total = h("span", { class: "soft", role: "status" });
  const actors = h("select", { "aria-label": "Changed by" });

  /** @param {Api.Event} event */
  const matches = (event) =>
    (!filter.kinds || filter.kinds.split(" ").includes(event.kind)) &&
    (!filter.who || event.who === filter.who) &&
    filter.words.every((word) => eventText(event).toLowerCase().includes(word));

  function draw() {
    const found = loaded.events.filter(matches);
    const days = [...Map.groupBy(found, dayOf)].map(([day, events]) =>
      h("section", { class: "card event-day" }, h("h2", {}, day), eventList(events, timeOfDay)),
    );
    const all = count(loaded.events.length, loaded.next ? "loaded event" : "event");
    total.textContent = found.length === loaded.events.length ? all : `${found.length} of ${all}`;
    const nothing = loaded.events.length
      ? empty(
          "search",
          "No matching events",
          loaded.next ? "Older events have not been searched yet." : "Try other filters.",
        )
      : empty("events", "No events yet", "Problems and administrative changes will appear here.");
    replace(list, days.length ? days : nothing, loaded.next && button("Load older events", () => load(loaded.next)));
  }

  /** @param {string | null} [before] continues the list; without it, the list starts again */
  async function load(before) {
    const page = await read("ListEvents", { limit: PAGE_SIZE, before: before ?? undefined });
    loaded = { ...page, events: [...(before ? loaded.events : []), ...page.events] };
    const names = [...new Set([filter.who, ...loaded.events.map((event) => event.who)])].filter(Boolean).sort();
    const options = names.map((name) => h("option", { value: name, selected: name === filter.who }, name));
    replace(actors, h("option", { value: "" }, "Anyone"), options);
    draw();
  }

  /** @param {Partial<typeof filter>} change */
  const narrow = (change) => {
    Object.assign(filter, change);
    draw();
  };
  actors.addEventListener("change", () => narrow({ who: actors.value }));
  const search = searchBox("Search events", (text) => narrow({ words: text.toLowerCase().split(/\s+/) }));
  const kinds = segmented("Kind", FILTERS, "", (value) => narrow({ kinds: value }));
  await load();
  const text = "Problems and administrative changes of the last 30 days.";
  const header = pageHeader("Events", { text, actions: iconButton("refresh", "Refresh", () => load(), "") });
  place.append(header, h("div", { class: "filters" }, search, actors, kinds, total), list);
}
