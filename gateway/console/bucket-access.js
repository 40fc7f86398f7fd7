// The Access tab: which keys can use a bucket, and what is public.

import { rightsText } from "./access.js";
import { act, read } from "./api.js";
import { h } from "./dom.js";
import { icon } from "./icons.js";
import { settingsLink } from "./links.js";
import { isPublishedAsWebsite, publication, publish } from "./policy.js";
import { ask, badge, button, card, copyable, empty, iconButton, input, manualLink, notice, table } from "./ui.js";

/** @typedef {import("./bucket-model.js").Bucket} Bucket */

const BLOCKS = {
  BlockPublicPolicy: "Refuse new public policies",
  RestrictPublicBuckets: "Ignore an existing public policy",
  BlockPublicAcls: "Refuse new public ACLs",
  IgnorePublicAcls: "Ignore existing public ACLs",
};

/**
 * @param {Bucket} bucket
 * @param {{accessKeyId: string, name: string, permissions?: Api.BucketPermissions}} [key] absent to choose one
 */
async function editRights(bucket, key) {
  const now = key ? key.permissions : { read: true, write: true };
  /** @type {import("./ui.js").Field[]} */
  const fields = [
    { name: "read", label: "Read", hint: "List and read objects.", type: "checkbox", checked: now?.read },
    { name: "write", label: "Write", hint: "Write and delete objects.", type: "checkbox", checked: now?.write },
    {
      name: "owner",
      label: "Owner",
      hint: "Change the bucket's settings, including its protection, and delete it.",
      type: "checkbox",
      checked: now?.owner,
    },
  ];
  if (!key) {
    // A token may have the scope to grant access, but not to list keys.
    const keys = (await read("ListKeys").catch(() => null))?.sort((a, b) => a.name.localeCompare(b.name));
    const listed = new Set(bucket.info.keys.map(({ accessKeyId }) => accessKeyId));
    const options = keys
      ?.filter(({ id }) => !listed.has(id))
      .map(({ id, name }) => /** @type {[string, string]} */ ([id, `${name} (${id})`]));
    const hint = keys ? ["Or ", h("a", { href: "#/keys" }, "create a key"), " first."] : "Its access key ID.";
    fields.unshift({
      name: "key",
      label: "Key",
      required: true,
      hint,
      options: options && [["", "Select a key"], ...options],
    });
  }
  const title = key ? `Rights of ${key.name || key.accessKeyId}` : "Grant access";
  ask({ title, fields, action: "Save" }, async (values) => {
    const target = { bucketId: bucket.info.id, accessKeyId: key?.accessKeyId ?? (values.key ?? "").trim() };
    const allow = { read: "read" in values, write: "write" in values, owner: "owner" in values };
    await act("AllowBucketKey", { ...target, permissions: allow });
    await act("DenyBucketKey", {
      ...target,
      permissions: { read: !allow.read, write: !allow.write, owner: !allow.owner },
    });
    await bucket.reload();
  });
}

/** @param {Bucket} bucket */
function keysCard(bucket) {
  const { keys: granted, access } = bucket.info;
  const { anonymous, otherKeys, keys: effective = [] } = access ?? {};
  const groups = Object.entries({ Anonymous: anonymous, "Any other key": otherKeys }).filter(
    ([, one]) => one?.grants?.length,
  );
  const keys = new Map([...effective, ...granted].map((key) => [key.accessKeyId, key]));
  const rows = [
    ...groups.map(([who, one]) => [h("strong", {}, icon("globe", "warn"), " ", who), "", one?.summary, ""]),
    ...[...keys].map(([id, key]) => [
      [
        h("a", { href: `#/keys/${encodeURIComponent(id)}` }, key.name || "Unnamed key"),
        h("small", {}, h("code", {}, id)),
      ],
      rightsText(granted.find((other) => other.accessKeyId === id)?.permissions),
      effective.find((other) => other.accessKeyId === id)?.summary,
      iconButton("edit", `Edit the rights of ${key.name || id}`, () => editRights(bucket, key)),
    ]),
  ];
  const text = [
    "What key rights, the policy and the ACL allow together. ",
    manualLink("access-control#check-who-can-access-a-bucket"),
  ];
  const actions = button("Grant access", () => editRights(bucket), "main", { icon: "plus" });
  return card(
    "Effective access",
    { text, actions },
    rows.length
      ? table("Access", ["Principal", "Key rights", "Effective access", ""], rows)
      : empty("key", "No keys", "No client can use this bucket until you grant a key access."),
  );
}

/** @param {Bucket} bucket */
function publicCard(bucket) {
  const { settings, info, name, session } = bucket;
  const current = publication(settings.policy);
  const published = current === "custom" ? null : current;
  const fields = [
    {
      name: "prefix",
      label: "Prefix",
      value: published?.prefix,
      placeholder: "Whole bucket",
      hint: "Only objects whose keys begin with this, such as public/.",
    },
    { name: "list", label: "Also allow listing", type: "checkbox", checked: published?.list },
  ];
  const question = {
    title: "Public access",
    text: "Anyone can then read these objects without a key. Other statements of the policy are kept.",
    fields,
    action: "Publish",
  };
  const edit = () =>
    ask(question, ({ prefix = "", list }) =>
      bucket.put("policy", publish(settings.policy, name, { prefix, list: Boolean(list) })),
    );
  const unpublish = () => bucket.put("policy", publish(settings.policy, name, null));
  const isBlocked = Boolean(settings.publicAccessBlock?.BlockPublicPolicy);
  const actions = current !== "custom" && [
    published && button("Unpublish", unpublish),
    button(published ? "Change" : "Publish", edit, "", { disabled: isBlocked }),
  ];
  const isPublic = info.access?.public;
  const policy = h("a", { href: settingsLink(name, "policy") }, "policy");
  const source = isPublishedAsWebsite(settings.policy)
    ? h("a", { href: settingsLink(name, "website") }, "website")
    : policy;
  const address =
    published && `${session.s3.url}/${name}/${published.prefix.split("/").map(encodeURIComponent).join("/")}`;
  return card(
    "Public access",
    { text: "Reading without a key.", actions },
    h(
      "p",
      {},
      isPublic ? badge("public", "warn", "globe") : badge("private", "", "lock"),
      " ",
      isPublic ? `Anonymous access: ${info.access?.anonymous?.summary}.` : "Anonymous callers have no access.",
      isBlocked && " The public access block prevents publishing.",
    ),
    isPublic && address && copyable(address, "the public URL"),
    isPublic &&
      !current &&
      h("p", { class: "soft" }, "This comes from the bucket's ", source, " or its ACL. Change it there."),
    current === "custom" &&
      notice("info", "The published statements were edited and do not fit this form. Change them in the ", policy, "."),
    info.access?.publicObjectAcls &&
      h("p", { class: "soft" }, "Single objects can also be made public by their own ACLs."),
  );
}

/** @param {Bucket} bucket */
function blockCard(bucket) {
  const current = bucket.settings.publicAccessBlock ?? {};
  const flags = Object.entries(BLOCKS);
  const fields = () =>
    flags.map(([name, label]) => input({ name, label, hint: name, type: "checkbox", checked: current[name] }));
  const edit = () =>
    ask({ title: "Public access block", fields: fields(), action: "Save" }, (values) => {
      const block = { ...current, ...Object.fromEntries(flags.map(([name]) => [name, name in values])) };
      return bucket.put("publicAccessBlock", Object.values(block).some(Boolean) ? block : null);
    });
  const items = flags.map(([name, label]) => h("li", {}, current[name] ? badge("on", "good") : badge("off"), label));
  const parts = {
    text: "Guards against making objects public by mistake.",
    actions: button("Edit", edit, "", { "aria-label": "Edit the public access block" }),
  };
  return card("Public access block", parts, h("ul", { class: "plain checklist" }, items));
}

/** @param {Bucket} bucket */
export function accessTab(bucket) {
  return [keysCard(bucket), h("div", { class: "columns" }, publicCard(bucket), blockCard(bucket))];
}
