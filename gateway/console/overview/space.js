// The overview's card about where each node's disk space goes.

import { h } from "../dom.js";
import { size } from "../format.js";
import { namesOf, storageNodes } from "../nodes.js";
import { card, manualLink, table } from "../ui.js";

/** @type {[string, keyof Api.SpaceAccount][]} */
const PARTS = [
  [">Live", "liveBytes"],
  [">Retained", "retainedBytes"],
  ["~>Metadata", "metadataBytes"],
  ["~>Reclaimable", "reclaimableBytes"],
  [">Free", "freeBytes"],
  ["~>Reserved", "reservedBytes"],
  ["~>Other", "otherBytes"],
];

/** @param {Api.StoredData} stored */
function bucketTotals({ bytes, lockedBytes, uploadBytes }) {
  const locked = typeof lockedBytes === "number" ? `, of which ${size(lockedBytes)} is locked,` : "";
  return `Before replication, the buckets hold ${size(bytes)}${locked} and ${size(uploadBytes)} of unfinished uploads. `;
}

/**
 * Nothing before the first layout.
 * @param {Api.ClusterHealth} health
 * @param {Api.Node[]} known
 */
export function spaceCard({ nodes = [], partitions, stored }, known) {
  const nameOf = namesOf(known);
  const rows = storageNodes(nodes, known).flatMap(({ id, space }) =>
    space ? [[h("strong", {}, nameOf(id)), ...PARTS.map(([, part]) => size(space[part]))]] : [],
  );
  if (!partitions || !rows.length) return null;
  return card(
    "Disk space",
    { text: [stored && bucketTotals(stored), manualLink("space")] },
    table("Disk space by node", ["Node", ...PARTS.map(([title]) => title)], rows),
  );
}
