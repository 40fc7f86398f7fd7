// The K2V operations of the console, with values as bytes.

import { k2v } from "./api.js";

/** @typedef {{pk: string, entries: number, conflicts: number, bytes: number}} Partition */
/** @typedef {{bucket: string, partitionKey: string, sortKey: string}} Address */
/**
 * An item has several values after concurrent writes. `null` is a deletion.
 * @typedef {Address & {token: string, values: (Uint8Array<ArrayBuffer> | null)[]}} Item
 */
/**
 * @template T
 * @typedef {{entries: T[], next: string | null}} Page
 */
/** @typedef {{prefix?: string, start?: string, limit?: number}} Range */

/**
 * @param {string} bucket
 * @param {Range} range
 * @returns {Promise<Page<Partition>>}
 */
export async function readIndex(bucket, { prefix, start, limit }) {
  const response = await k2v(bucket, { prefix: prefix || undefined, start, limit: limit?.toString() });
  const page = /** @type {{partitionKeys: Partition[], nextStart: string | null}} */ (response);
  return { entries: page.partitionKeys, next: page.nextStart };
}

/**
 * @param {string} bucket
 * @param {string} partitionKey
 * @param {Range & {conflictsOnly?: boolean, singleItem?: boolean, tombstones?: boolean}} search
 * @returns {Promise<Page<Item>>}
 */
export async function readItems(bucket, partitionKey, search) {
  const response = await k2v(bucket, { search: "" }, [{ partitionKey, ...search, prefix: search.prefix || undefined }]);
  /** @typedef {{items: {sk: string, ct: string, v: (string | null)[]}[], nextStart: string | null}} Found */
  const [found] = /** @type {[Found]} */ (response);
  /** @param {string | null} value */
  const decode = (value) => (value === null ? null : Uint8Array.from(atob(value), (char) => char.charCodeAt(0)));
  const entries = found.items.map(({ sk, ct, v }) => ({
    bucket,
    partitionKey,
    sortKey: sk,
    token: ct,
    values: v.map(decode),
  }));
  return { entries, next: found.nextStart };
}

/**
 * Reads one item, even a deleted one.
 * @param {Address} address
 */
export async function readItem({ bucket, partitionKey, sortKey }) {
  return (await readItems(bucket, partitionKey, { start: sortKey, singleItem: true, tombstones: true })).entries[0];
}

/**
 * Supersedes exactly the values that the read with this causality token saw.
 * @param {Address & {token?: string}} item
 * @param {Uint8Array | null} value `null` deletes
 */
export async function writeItem({ bucket, partitionKey, sortKey, token }, value) {
  const v = value && btoa(Array.from(value, (byte) => String.fromCharCode(byte)).join(""));
  await k2v(bucket, {}, [{ pk: partitionKey, sk: sortKey, ct: token, v }]);
}

/** @param {Item | undefined} item */
export function exists(item) {
  return Boolean(item?.values.some(Boolean));
}
