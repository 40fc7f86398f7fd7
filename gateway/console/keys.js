// Access keys: who may use which buckets.

import { rightsText, tags } from "./access.js";
import { act, read } from "./api.js";
import { ask, button, copyable, h, say, show, table } from "./dom.js";
import { moment } from "./format.js";
import { clientSettings } from "./clients.js";

/**
 * @param {import("./app.js").Session} session
 * @param {any} key
 */
function showSettings(session, key) {
  const bucket = key.buckets[0]?.globalAliases[0] ?? "BUCKET";
  const settings = clientSettings(session.s3, key.accessKeyId, key.secretAccessKey, bucket);
  show(
    `Key ${key.name || key.accessKeyId}`,
    h("dl", {}, h("dt", {}, "Access key id"), h("dd", {}, h("code", {}, key.accessKeyId)), h("dt", {}, "Secret access key"), h("dd", {}, h("code", {}, key.secretAccessKey))),
    h("h3", {}, "Settings for"),
    settings.map(([name, text], i) => h("details", { open: i === 0 }, h("summary", {}, name), copyable(text, `settings for ${name}`))),
  );
}

/**
 * @param {import("./app.js").Session} session
 * @param {string} id
 * @param {() => unknown} changed
 */
async function details(session, id, changed) {
  const key = await read("GetKeyInfo", { id, access: "true" });
  /** @type {any[]} */
  const buckets = key.access;
  const rows = buckets.map((bucket) => {
    const given = key.buckets.find((/** @type {{id: string}} */ other) => other.id === bucket.id);
    const name = bucket.globalAliases[0] ?? given?.localAliases[0] ?? bucket.id;
    return [[h("a", { href: `#/settings/${bucket.id}`, onclick: () => dialog.close() }, name), " ", ...tags(bucket.properties)], rightsText(given?.permissions), bucket.summary];
  });
  const secret = async () => showSettings(session, await read("GetKeyInfo", { id, showSecretKey: "true" }));
  const close = async () => {
    dialog.close();
    await changed();
  };
  const rename = () => ask({
    title: "Change the key",
    fields: [
      { name: "name", label: "Name", value: key.name },
      { name: "expiration", label: "Ends on", type: "date", value: key.expiration?.slice(0, 10) ?? "", hint: "Empty: never." },
      { name: "create", label: "May make buckets", type: "checkbox", checked: key.permissions.createBucket },
    ],
    action: "Save",
  }, async ({ name, expiration, create }) => {
    const end = expiration ? { expiration: `${expiration}T00:00:00Z` } : { neverExpires: true };
    const flag = create ? { allow: { createBucket: true } } : { deny: { createBucket: true } };
    await act("UpdateKey", { name, ...end, ...flag }, { id });
    await close();
  });
  const drop = () => ask({ title: `Delete the key ${key.name || id}?`, text: "Programs that use it stop at once. Links that it signed end.", action: "Delete it", kind: "danger" }, async () => {
    await act("DeleteKey", undefined, { id });
    say("The key is deleted.");
    await close();
  });
  const dialog = show(
    key.name || id,
    h("dl", {}, h("dt", {}, "Id"), h("dd", {}, h("code", {}, id)), h("dt", {}, "Ends"), h("dd", {}, key.expiration ? moment(key.expiration) : "never"), h("dt", {}, "May make buckets"), h("dd", {}, key.permissions.createBucket ? "yes" : "no")),
    rows.length ? table("Buckets", ["Bucket", "Key rights", "Effective access"], rows) : h("p", {}, "Access: no buckets. Grant access in a bucket's settings."),
    h("div", { class: "row" }, button("Secret and settings for programs", secret, "main"), button("Change", rename), button("Delete", drop, "danger")),
  );
}

/** @type {import("./app.js").Page} */
export async function showKeys(place, session) {
  const list = h("div");
  const reload = async () => {
    /** @type {any[]} */
    const keys = await read("ListKeys");
    const rows = keys.map((key) => {
      const open = button(key.name || "(no name)", () => details(session, key.id, reload), "link");
      return [open, h("code", {}, key.id), moment(key.created), key.expired ? h("span", { class: "bad" }, "has ended") : key.expiration ? moment(key.expiration) : "never"];
    });
    list.replaceChildren(rows.length ? table("Access keys", ["Name", "Id", "Made", "Ends"], rows) : h("p", {}, "There are no keys yet."));
  };
  const create = () => ask({
    title: "New access key",
    fields: [
      { name: "name", label: "Name", required: true, hint: "For whom, or for which program." },
      { name: "expiration", label: "Ends on", type: "date", hint: "Empty: never." },
      { name: "bucket", label: "May read and write the bucket", hint: "Its name; empty: none yet." },
    ],
    action: "Make it",
  }, async ({ name, expiration, bucket = "" }) => {
    const found = bucket.trim() ? await read("GetBucketInfo", { globalAlias: bucket.trim() }) : null;
    const key = await act("CreateKey", { name, ...(expiration ? { expiration: `${expiration}T00:00:00Z` } : {}) });
    if (found) {
      await act("AllowBucketKey", { bucketId: found.id, accessKeyId: key.accessKeyId, permissions: { read: true, write: true, owner: false } });
      key.buckets = [{ globalAliases: [bucket.trim()] }];
    }
    await reload();
    showSettings(session, key);
  });
  await reload();
  place.append(h("div", { class: "row" }, h("h1", {}, "Access keys"), button("New key", create, "main")), list);
}
