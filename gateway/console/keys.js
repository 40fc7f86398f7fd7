// The list of access keys, and creating and importing one.

import { lastUse } from "./activity.js";
import { Refused, act, read } from "./api.js";
import { h, replace } from "./dom.js";
import { expiryChange, expiryField, expiryText } from "./expiry.js";
import { count, moment } from "./format.js";
import { bucketName, bucketOptions, keyAddress, showCredentials, showKey } from "./key.js";
import { ask, badge, button, empty, pageHeader, searchBox, table } from "./ui.js";

/** Buckets named in a row; the rest are counted. */
const NAMED_BUCKETS = 3;
const PAGE_SIZE = 100;

/** @typedef {Omit<Api.KeyInfo, "buckets" | "permissions"> & {buckets?: Api.KeyBucket[]}} ListedKey */

/**
 * The keys by name. A token whose scope only has `ListKeys` gets them without their buckets.
 * @returns {Promise<ListedKey[]>}
 */
async function listKeys() {
  const keys = await read("ListKeysInfo").catch(async (error) => {
    if (!(error instanceof Refused && error.status === 403)) throw error;
    return (await read("ListKeys")).map((key) => ({ ...key, accessKeyId: key.id }));
  });
  return keys.sort((a, b) => a.name.localeCompare(b.name));
}

/** @param {Api.KeyBucket[] | undefined} buckets */
function bucketsCell(buckets) {
  if (!buckets?.length) return h("span", { class: "soft" }, buckets ? "None granted" : "Unknown");
  const names = buckets.map(bucketName).sort();
  const more = names.length - NAMED_BUCKETS;
  const named = names.slice(0, NAMED_BUCKETS).map((name) => badge(name, "", "bucket"));
  return h("span", { class: "chips" }, named, more > 0 && h("small", {}, `and ${more} more`));
}

/**
 * @param {ListedKey} key
 * @param {Api.ActivityReport | undefined} used
 */
function row(key, used) {
  const entry = used?.entries.find(({ id }) => id === key.accessKeyId);
  const link = h("a", { href: keyAddress(key.accessKeyId) }, key.name || "Unnamed key");
  const id = h("small", {}, h("code", {}, key.accessKeyId));
  return [
    [link, id],
    bucketsCell(key.buckets),
    moment(key.created),
    expiryText(key),
    used ? lastUse(used, entry) : h("span", { class: "soft" }, "Unknown"),
  ];
}

/**
 * @param {import("./app.js").Session} session
 * @param {() => Promise<void>} reload
 */
async function createKey(session, reload) {
  // A token may be allowed to create keys, but not to list buckets.
  const buckets = await bucketOptions().catch(() => []);
  /** @type {import("./ui.js").Field[]} */
  const fields = [
    { name: "name", label: "Name", required: true, hint: "The person or program that will use it." },
    {
      name: "bucket",
      label: "Grant read and write access to",
      options: [["", "No bucket yet"], ...buckets],
      hint: "You can change its access later.",
    },
    expiryField(),
  ];
  /** @type {Api.KeyInfo | undefined} */
  let key;
  ask({ title: "New access key", fields, action: "Create key" }, async ({ name, bucket, expiration }) => {
    // If only the grant failed, submitting again must not create a second key.
    key ??= await act("CreateKey", { name, ...expiryChange(expiration) });
    if (bucket) {
      const permissions = { read: true, write: true };
      await act("AllowBucketKey", { bucketId: bucket, accessKeyId: key.accessKeyId, permissions });
    }
    await reload();
    showCredentials(session, key, buckets.find(([id]) => id === bucket)?.[1]);
  });
}

function importKey() {
  /** @type {import("./ui.js").Field[]} */
  const fields = [
    { name: "name", label: "Name", required: true },
    { name: "id", label: "Access key ID", required: true },
    { name: "secret", label: "Secret access key", required: true },
  ];
  const text = "Clients of another S3 store can keep their credentials when they move here.";
  ask({ title: "Import an access key", text, fields, action: "Import key" }, async ({ name, id = "", secret = "" }) => {
    const key = await act("ImportKey", { name, accessKeyId: id.trim(), secretAccessKey: secret.trim() });
    location.hash = keyAddress(key.accessKeyId);
  });
}

/** @type {import("./app.js").Page} */
export async function showKeys(place, session, [id]) {
  if (id) return showKey(place, session, id);
  const activity = read("GetActivity").catch(() => undefined);
  let keys = await listKeys();
  const used = await activity;
  let wanted = "";
  let limit = PAGE_SIZE;
  const list = h("div", { class: "stack" });
  const total = h("span", { class: "soft", role: "status" });
  const create = () => createKey(session, reload);
  const showMore = () => {
    limit += PAGE_SIZE;
    draw();
  };
  function draw() {
    /** @param {ListedKey} key */
    const texts = (key) => [key.name, key.accessKeyId, ...(key.buckets ?? []).map(bucketName)];
    const found = keys.filter((key) => texts(key).some((text) => text.toLowerCase().includes(wanted)));
    total.textContent = count(found.length, "key");
    const nothing = keys.length
      ? empty("search", "No matching keys", "The search covers names, IDs and buckets.")
      : empty("key", "No access keys yet", "Create a key for each person or program that uses your buckets.");
    const rows = found.slice(0, limit).map((key) => row(key, used));
    replace(
      list,
      rows.length ? table("Access keys", ["Key", "Buckets", "~Created", "Expires", "Last used"], rows) : nothing,
      found.length > limit && button("Show more", showMore),
    );
  }
  async function reload() {
    keys = await listKeys();
    draw();
  }
  const search = searchBox("Search keys", (text) => {
    wanted = text.trim().toLowerCase();
    draw();
  });
  draw();
  const actions = [button("Import key", importKey), button("New key", create, "main", { icon: "plus" })];
  const text = "S3 and K2V clients sign their requests with an access key.";
  place.append(pageHeader("Access keys", { text, actions }), h("div", { class: "filters" }, search, total), list);
}
