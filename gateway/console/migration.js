// The progress of a bucket's migration from another store.

import { h } from "./dom.js";
import { count, moment, size } from "./format.js";
import { badge, card, facts, manualLink, notice } from "./ui.js";

/**
 * @param {import("./ui.js").Tone} tone
 * @param {string} heading
 * @param {string[]} lines
 */
function problems(tone, heading, lines) {
  return (
    lines.length > 0 &&
    notice(
      tone,
      h("h3", {}, heading),
      h(
        "ul",
        {},
        lines.map((line) => h("li", {}, line)),
      ),
    )
  );
}

/**
 * @param {string} name the bucket's
 * @param {Api.BucketOrigin} migration
 */
export function migrationCard(name, { origin, filled, objects, bytes, failures, warnings = [], verifiedAt }) {
  const command = (/** @type {string} */ rest) => h("code", {}, `hayloft bucket origin ${rest}`);
  const next = verifiedAt
    ? ["The verification passed ", moment(verifiedAt), ". Finish with ", command(`remove ${name} --yes`), "."]
    : ["Keep the old store until ", command(`verify ${name}`), " passes."];
  return card(
    "Migration",
    { actions: manualLink("migration#migrate-a-bucket") },
    facts([
      ["Status", filled ? badge("Filled", "good") : badge("Being filled", "info")],
      ["Origin", `${origin.bucket} at ${origin.endpoint}`],
      ["Fetched", `${count(objects, "object")}, ${size(bytes)}`],
      ["Next step", next],
    ]),
    problems("warn", "Could not be fetched, will be retried", failures),
    problems("info", "Warnings", warnings),
  );
}
