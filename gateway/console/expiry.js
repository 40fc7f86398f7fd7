// The expiration of access keys and admin tokens.

import { moment } from "./format.js";
import { badge } from "./ui.js";

/** @typedef {{expiration?: string | null, expired?: boolean}} Expiring */

/** @param {Expiring} credential */
export function expiryText({ expiration, expired }) {
  if (expired) return badge("Expired", "bad", "clock");
  return expiration ? moment(expiration) : "Never";
}

/**
 * @param {Expiring} [credential]
 * @returns {import("./ui.js").Field}
 */
export function expiryField(credential) {
  const hint = "At 00:00 UTC. Leave it empty for no expiration.";
  return { name: "expiration", label: "Expires on", type: "date", value: credential?.expiration?.slice(0, 10), hint };
}

/**
 * The fields of a request for the date that was entered. An unchanged date keeps its time of day.
 * @param {string | undefined} date
 * @param {Expiring} [credential]
 */
export function expiryChange(date, credential) {
  if ((date ?? "") === (credential?.expiration?.slice(0, 10) ?? "")) return {};
  return date ? { expiration: `${date}T00:00:00Z` } : { neverExpires: true };
}
