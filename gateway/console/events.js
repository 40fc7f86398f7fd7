// What happened, and who changed what.

import { read } from "./api.js";
import { button, h, input, table } from "./dom.js";
import { moment } from "./format.js";

/** @typedef {{at: string, kind: "change" | "problem" | "over" | "news", who?: string, what: string}} Event */

/** @type {Record<Event["kind"], string>} */
const KINDS = { change: "Change", problem: "Problem", over: "Resolved", news: "News" };

/** @param {Event} event */
export function eventText(event) {
  if (event.kind === "over") return `Resolved: ${event.what}`;
  return event.who ? `${event.who} ${event.what}.` : event.what;
}

/** @type {import("./app.js").Page} */
export async function showEvents(place) {
  /** @type {Event[]} */
  const events = [];
  const list = h("div");
  const filter = input({ name: "filter", label: "Only with these words", type: "search" });
  const kinds = input({ name: "kind", label: "Kind", value: "", options: [["", "All"], ...Object.entries(KINDS)] });
  const controls = /** @type {[HTMLInputElement, HTMLSelectElement]} */ ([filter.querySelector("input"), kinds.querySelector("select")]);
  const draw = () => {
    const [words, kind] = controls.map((control) => control.value);
    const wanted = (words ?? "").toLowerCase().split(/\s+/);
    const fits = (/** @type {Event} */ event) => {
      const text = eventText(event).toLowerCase();
      return (!kind || event.kind === kind) && wanted.every((word) => text.includes(word));
    };
    const rows = events.filter(fits).map((event) => [moment(event.at), h("span", { class: `tag ${event.kind}` }, KINDS[event.kind] ?? event.kind), event.who ? eventText(event) : event.what]);
    list.replaceChildren(rows.length ? table("Events", ["When", "Kind", "Event"], rows) : h("p", {}, "No events."));
  };
  controls.forEach((control) => control.addEventListener("input", draw));
  /** @type {string | undefined} */
  let next;
  const more = button("Show older ones", async () => {
    const page = await read("ListEvents", { limit: "100", before: next ?? "" });
    events.push(...page.events);
    next = page.next;
    more.hidden = !next;
    draw();
  });
  const first = await read("ListEvents", { limit: "100" });
  events.push(...first.events);
  next = first.next;
  more.hidden = !next;
  draw();
  place.append(h("h1", {}, "Events"), h("p", { class: "soft" }, "Of the last 30 days."), h("div", { class: "row" }, filter, kinds), list, more);
}
