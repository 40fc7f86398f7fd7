// The progress of a bucket's migration from another store.

import { h } from "./dom.js";
import { count, moment, size } from "./format.js";

/**
 * @typedef {object} Migration The answer of GetBucketOrigin.
 * @property {{ endpoint: string, bucket: string }} origin
 * @property {boolean} filled
 * @property {number} objects
 * @property {number} bytes
 * @property {string[]} failures
 * @property {string[]} warnings
 * @property {string | null} verifiedAt
 */

/**
 * @param {string} heading
 * @param {string[]} lines
 */
function list(heading, lines) {
  return lines.length ? [h("h3", {}, heading), h("ul", {}, lines.map((line) => h("li", {}, line)))] : [];
}

/**
 * @param {string} name The bucket's name.
 * @param {Migration} migration
 */
export function migrationCard(name, { origin, filled, objects, bytes, failures, warnings, verifiedAt }) {
  const command = (/** @type {string} */ rest) => h("code", {}, `hayloft bucket origin ${rest}`);
  const next = verifiedAt
    ? h("p", {}, "The verification passed on ", moment(verifiedAt), ". Finish with ", command(`remove ${name} --yes`), ".")
    : h("p", {}, "Keep the old store until ", command(`verify ${name}`), " passes.");
  return h(
    "section",
    { class: failures.length ? "card wide warn" : "card wide" },
    h("h2", {}, "Migration"),
    h("p", {}, h("strong", {}, filled ? "Filled" : "Being filled"), ` from ${origin.bucket} at ${origin.endpoint}.`),
    h("p", {}, `Fetched in the background: ${count(objects, "object")}, ${size(bytes)}.`),
    next,
    list("Could not be fetched, will be retried", failures),
    list("Warnings", warnings),
  );
}
