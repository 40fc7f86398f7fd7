// One access key: what it can do in each bucket, and where each right comes from.

import { rightsText, tags } from "./access.js";
import { activityCard } from "./activity.js";
import { act, read } from "./api.js";
import { credentials } from "./clients.js";
import { h, replace } from "./dom.js";
import { expiryChange, expiryField, expiryText } from "./expiry.js";
import { moment } from "./format.js";
import { trustsCard } from "./key-trusts.js";
import {
  ask,
  badge,
  button,
  card,
  empty,
  facts,
  iconButton,
  input,
  manualLink,
  notice,
  pageHeader,
  say,
  searchBox,
  show,
  table,
} from "./ui.js";

/** @type {Record<Api.AccessSource, string>} */
const SOURCES = { keyRights: "key rights", policy: "bucket policy", acl: "ACL" };

/** A longer list of buckets gets a search box. */
const SEARCH_ABOVE = 10;

const RIGHTS = /** @type {const} */ ([
  ["read", "Read", "List and download objects, and read K2V items."],
  ["write", "Write", "Upload, overwrite and delete objects and K2V items."],
  ["owner", "Owner", "Change the bucket's settings, and delete the bucket."],
]);

/** @param {string} id */
export function keyAddress(id) {
  return `#/keys/${encodeURIComponent(id)}`;
}

/** @param {{id: string, globalAliases: string[], localAliases?: string[]}} bucket */
export function bucketName({ id, globalAliases, localAliases }) {
  return globalAliases[0] ?? localAliases?.[0] ?? id;
}

/**
 * IDs and names of all buckets, for a `select`.
 * @returns {Promise<[string, string][]>}
 */
export async function bucketOptions() {
  const buckets = await read("ListBuckets");
  /** @type {[string, string][]} */
  const options = buckets.map(({ id, globalAliases }) => [id, bucketName({ id, globalAliases })]);
  return options.sort(([, a], [, b]) => a.localeCompare(b));
}

/**
 * @param {import("./app.js").Session} session
 * @param {Api.KeyInfo} key with its secret
 * @param {string} [bucket] for the examples
 */
export function showCredentials(session, key, bucket = "BUCKET") {
  show(`Credentials of ${key.name || key.accessKeyId}`, credentials(session, key, bucket));
}

/**
 * What limits a grant, in words.
 * @param {Api.AccessGrant} grant
 */
function limits({ objects, except = [], conditions = [], createOnly }) {
  /** @param {string[]} texts */
  const codes = (texts) => texts.flatMap((text, i) => [i > 0 && ", ", h("code", {}, text)]);
  return [
    ...(objects === "*" ? [] : objects ? [" ", ...codes([objects])] : [" with an empty prefix"]),
    ...(except.length ? [" except ", ...codes(except)] : []),
    createOnly && " without overwriting",
    ...(conditions.length ? [" depending on ", ...codes(conditions)] : []),
  ];
}

/**
 * One line for the operations that have the same limits and source.
 * @param {Api.AccessToBucket} access
 */
function grantList({ grants = [], summary }) {
  if (!grants.length) return h("span", { class: "soft" }, summary);
  const groups = Map.groupBy(grants, (grant) => JSON.stringify({ ...grant, operation: "" }));
  const lines = [...groups.values()].map((group) => {
    const first = /** @type {Api.AccessGrant} */ (group[0]);
    const operations = h("strong", {}, group.map((grant) => grant.operation).join(", "));
    const source = badge(`from ${SOURCES[first.source]}`, first.source === "keyRights" ? "" : "info");
    return h("li", {}, h("span", {}, operations, limits(first)), " ", source);
  });
  return h("ul", { class: "plain grants" }, lines);
}

/**
 * Sets the key's rights on a bucket.
 * @param {Api.KeyInfo} key
 * @param {{id: string, name: string} | undefined} bucket asked for if it is missing
 * @param {() => Promise<void>} reload
 */
async function editRights(key, bucket, reload) {
  /** @param {string | undefined} id */
  const rightsOn = (id) => key.buckets.find((other) => other.id === id)?.permissions;
  const shown = bucket ? rightsOn(bucket.id) : { read: true, write: true };
  const boxes = RIGHTS.map(([name, label, hint]) =>
    input({ name, label, hint, type: "checkbox", checked: shown?.[name] }),
  );
  /** @type {(import("./ui.js").Field | Node)[]} */
  const fields = [h("fieldset", {}, h("legend", {}, "Key rights"), boxes)];
  if (!bucket) {
    const options = await bucketOptions();
    fields.unshift({ name: "bucket", label: "Bucket", required: true, options: [["", "Choose a bucket"], ...options] });
  }
  const title = bucket ? `Rights on ${bucket.name}` : "Grant access";
  ask({ title, fields, action: bucket ? "Save" : "Grant access" }, async (values) => {
    const target = { bucketId: bucket?.id ?? values.bucket ?? "", accessKeyId: key.accessKeyId };
    const revoked = RIGHTS.filter(([name]) => bucket && shown?.[name] && !values[name]);
    const granted = RIGHTS.filter(([name]) => values[name] && !rightsOn(target.bucketId)?.[name]);
    /** @param {typeof granted} rights */
    const change = (rights) => ({ ...target, permissions: Object.fromEntries(rights.map(([name]) => [name, true])) });
    if (revoked.length) await act("DenyBucketKey", change(revoked));
    if (granted.length) await act("AllowBucketKey", change(granted));
    await reload();
  });
}

/**
 * @param {Api.KeyInfo} key
 * @param {() => Promise<void>} reload
 */
function accessCard(key, reload) {
  const entries = (key.access ?? []).map((access) => {
    const own = key.buckets.find((bucket) => bucket.id === access.id);
    return { access, rights: own?.permissions, name: bucketName(own ?? access) };
  });
  // Buckets on which it has rights come before those that are open to it anyway, such as public ones.
  entries.sort((a, b) => Number(!a.rights) - Number(!b.rights) || a.name.localeCompare(b.name));
  const rows = entries.map(({ access, rights, name }) => [
    h("span", { class: "chips" }, h("a", { href: `#/settings/${access.id}/access` }, name), tags(access.properties)),
    grantList(access),
    rightsText(rights),
    iconButton("edit", `Change rights on ${name}`, () => editRights(key, { id: access.id, name }, reload)),
  ]);
  const grant = button("Grant access", () => editRights(key, undefined, reload), "", { icon: "plus" });
  const text = ["What key rights, bucket policies and ACLs allow together. ", manualLink("access-control")];
  const list = table("Buckets", ["Bucket", "Access", "Key rights", ""], rows);
  list.classList.add("key-access");
  const search = searchBox("Search buckets", (wanted) => {
    const shown = entries.map(({ name }) => name.includes(wanted.trim().toLowerCase()));
    list.querySelectorAll("tbody tr").forEach((row, i) => row.toggleAttribute("hidden", !shown[i]));
  });
  const content = rows.length
    ? list
    : empty("bucket", "No access to any bucket", "Grant access to a bucket so that clients can use this key.");
  return card(
    "Effective access",
    { text, actions: grant },
    rows.length > SEARCH_ABOVE && h("div", { class: "filters" }, search),
    content,
  );
}

/**
 * @param {Api.KeyInfo} key
 * @param {() => Promise<void>} reload
 */
function editKey(key, reload) {
  const fields = [
    { name: "name", label: "Name", value: key.name },
    expiryField(key),
    { name: "create", label: "May create buckets", type: "checkbox", checked: key.permissions.createBucket },
  ];
  ask({ title: "Edit access key", fields, action: "Save" }, async ({ name, expiration, create }) => {
    const permission = { [create ? "allow" : "deny"]: { createBucket: true } };
    await act("UpdateKey", { name, ...expiryChange(expiration, key), ...permission }, { id: key.accessKeyId });
    await reload();
  });
}

/** @param {Api.KeyInfo} key */
function deleteKey({ name, accessKeyId: id }) {
  const text =
    "Clients that use it lose access at once, and share links that it signed stop working. No data is deleted.";
  ask({ title: `Delete the key ${name || id}?`, text, action: "Delete key", kind: "danger" }, async () => {
    await act("DeleteKey", undefined, { id });
    say("Key deleted.");
    location.hash = "#/keys";
  });
}

/**
 * @param {HTMLElement} place
 * @param {import("./app.js").Session} session
 * @param {string} id
 */
export async function showKey(place, session, id) {
  const reload = async () => {
    const [key, trusts] = await Promise.all([read("GetKeyInfo", { id, access: "true" }), trustsCard(id, reload)]);
    const reveal = async () => {
      const first = key.buckets[0];
      showCredentials(session, await read("GetKeyInfo", { id, showSecretKey: "true" }), first && bucketName(first));
    };
    const actions = [
      button("Delete", () => deleteKey(key), "danger", { icon: "trash" }),
      button("Edit", () => editKey(key, reload), "", { icon: "edit" }),
      button("Show credentials", reveal, "main", { icon: "eye" }),
    ];
    const details = facts([
      ["Access key ID", h("code", {}, id)],
      ["Created", moment(key.created)],
      ["Expires", expiryText(key)],
      ["May create buckets", key.permissions.createBucket ? "Yes" : "No"],
    ]);
    replace(
      place,
      pageHeader(key.name || "Unnamed key", { crumbs: [["Access keys", "#/keys"]], actions }),
      key.expired &&
        notice("bad", "This key has expired, so all its requests are refused. Edit it to set a later date."),
      h("section", { class: "card key-details", "aria-label": "Details" }, details),
      accessCard(key, reload),
      activityCard({ accessKeyId: id }),
      trusts,
    );
  };
  await reload();
}
