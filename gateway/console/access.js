// Effective access, as the gateway reports it.

import { h } from "./dom.js";

/**
 * @typedef {object} Properties
 * @property {boolean} public
 * @property {"off" | "enabled" | "suspended"} protection
 * @property {number} [noncurrentDays]
 * @property {boolean} publicObjectAcls
 * @property {string[]} labels
 * @property {string} [error]
 */

/** @typedef {{grants: unknown[], summary: string}} Access */
/** @typedef {{read: boolean, write: boolean, owner: boolean}} Rights */

const WARNINGS = ["public", "protection suspended", "unreadable settings"];

/**
 * A bucket's properties as tags.
 * @param {Properties | undefined} properties
 */
export function tags(properties) {
  return (properties?.labels ?? []).flatMap((label) => [h("span", { class: WARNINGS.includes(label) ? "tag warn" : "tag" }, label), " "]);
}

/** @param {Rights | undefined} rights */
export function rightsText(rights) {
  return [rights?.read && "read", rights?.write && "write", rights?.owner && "owner"].filter(Boolean).join(", ") || "none";
}
