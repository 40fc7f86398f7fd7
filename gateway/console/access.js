// A bucket's properties and a key's rights, in the words of the command line.

import { badge } from "./ui.js";

/** @type {Record<string, [import("./ui.js").Tone | "", import("./icons.js").IconName]>} */
const LOOKS = {
  public: ["warn", "globe"],
  website: ["info", "website"],
  versioned: ["", "history"],
  "versioning suspended": ["", "history"],
  locked: ["info", "lock"],
  protected: ["good", "shield"],
  "protection suspended": ["warn", "shield"],
  migrating: ["info", "download"],
  "unreadable settings": ["bad", "bad"],
};

/**
 * @param {Api.BucketProperties | null | undefined} properties
 * @returns {string[]}
 */
export function labels(properties) {
  const { labels: given = [], website, migrating } = properties ?? {};
  return [...new Set([...given, ...(website ? ["website"] : []), ...(migrating ? ["migrating"] : [])])];
}

/**
 * A bucket's properties as badges.
 * @param {Api.BucketProperties | null | undefined} properties
 */
export function tags(properties) {
  return labels(properties).flatMap((label) => [badge(label, LOOKS[label]?.[0], LOOKS[label]?.[1]), " "]);
}

/** @param {Api.BucketPermissions | undefined} rights */
export function rightsText(rights) {
  return (
    [rights?.read && "read", rights?.write && "write", rights?.owner && "owner"].filter(Boolean).join(", ") || "none"
  );
}
