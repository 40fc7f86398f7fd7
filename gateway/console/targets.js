// Targets: the webhooks and S3 stores to which gateways send notifications, alerts and replicas.

import { act, mayCall, read } from "./api.js";
import { h, replace } from "./dom.js";
import { settingsLink } from "./links.js";
import {
  ask,
  badge,
  button,
  choices,
  empty,
  iconButton,
  input,
  manualLink,
  pageHeader,
  say,
  show,
  table,
} from "./ui.js";

/** @type {Parameters<typeof choices>[2]} */
const KINDS = [
  { value: "webhook", title: "Webhook", text: "Receives notifications of buckets, or health alerts.", icon: "send" },
  { value: "s3", title: "S3 store", text: "Receives a continuous copy of buckets.", icon: "bucket" },
];

/** @type {Record<Api.WebhookFormat, string>} */
const FORMATS = {
  s3: "S3 event records",
  text: "Plain text (ntfy)",
  slack: "Slack, Mattermost",
  discord: "Discord",
  gotify: "Gotify",
};

const ENCRYPTIONS = { "": "The bucket's default", AES256: "SSE-S3", "aws:kms": "SSE-KMS", "aws:kms:dsse": "DSSE-KMS" };

/** @type {import("./ui.js").Field[]} */
const WEBHOOK_FIELDS = [
  { name: "webhook", label: "URL", type: "url", required: true, hint: "Its path is not shown again." },
  { name: "token", label: "Bearer token", type: "secret", placeholder: "Optional" },
  { name: "format", label: "Format", options: Object.entries(FORMATS) },
  { name: "alerts", label: "Send health alerts", type: "checkbox" },
];

/** @type {import("./ui.js").Field[]} */
const STORE_FIELDS = [
  { name: "endpoint", label: "Endpoint", type: "url", required: true, placeholder: "https://s3.example.net" },
  { name: "region", label: "Region", value: "us-east-1", required: true },
  { name: "accessKeyId", label: "Access key ID", required: true },
  { name: "secretAccessKey", label: "Secret access key", type: "secret", required: true },
  { name: "encryption", label: "Server-side encryption", options: Object.entries(ENCRYPTIONS) },
  { name: "kmsKeyId", label: "KMS key", placeholder: "Optional" },
  { name: "storageClass", label: "Storage class", placeholder: "The bucket's default" },
  { name: "virtualHost", label: "Address buckets as BUCKET.HOST", type: "checkbox" },
];

/**
 * The fields that depend on the kind. Those of the other kind are not in the form, so they are neither required nor sent.
 * @param {HTMLElement} kinds
 */
function fieldsByKind(kinds) {
  const [webhook, store] = [WEBHOOK_FIELDS.map(input), STORE_FIELDS.map(input)];
  const place = h("div", { class: "stack" }, webhook);
  kinds.addEventListener("change", () => replace(place, kinds.querySelector('[value="s3"]:checked') ? store : webhook));
  return place;
}

/**
 * @param {Record<string, string>} values
 * @returns {Promise<Api.TargetSettings>}
 */
async function settingsOf({ kind, buckets: listed = "", ...values }) {
  const names = listed.split(/[\s,]+/).filter(Boolean);
  const allBuckets = names.includes("*");
  const found = await Promise.all(
    (allBuckets ? [] : names).map((name) => read("GetBucketInfo", { globalAlias: name })),
  );
  const users = { allBuckets, buckets: found.map((bucket) => bucket.id) };
  if (kind === "s3") {
    const { endpoint, region, accessKeyId, secretAccessKey, virtualHost } = values;
    const { encryption, kmsKeyId, storageClass } = values;
    const uploads = { encryption, kmsKeyId: kmsKeyId?.trim(), storageClass: storageClass?.trim() };
    return { ...users, ...uploads, endpoint, region, accessKeyId, secretAccessKey, virtualHost: Boolean(virtualHost) };
  }
  const format = /** @type {Api.WebhookFormat} */ (values.format);
  return {
    ...users,
    webhook: values.webhook,
    token: values.token || undefined,
    format,
    alerts: Boolean(values.alerts),
  };
}

/** @param {() => Promise<void>} reload */
function addTarget(reload) {
  const kinds = choices("kind", "Kind", KINDS);
  const fields = [
    { name: "name", label: "Name", required: true, hint: "Buckets refer to the target by this name." },
    kinds,
    fieldsByKind(kinds),
    { name: "buckets", label: "Buckets that may use it", hint: "Names separated by commas. * is every bucket." },
  ];
  ask({ title: "New target", fields, action: "Add target" }, async (values) => {
    await act("CreateTarget", await settingsOf(values), { name: values.name?.trim() });
    say("Target added.");
    await reload();
  });
}

/** @param {Api.TargetInfo} target */
function testTarget({ name, kind, usedBy }) {
  /** @param {Api.TestTarget} request */
  const test = async (request) => {
    const { success, message, warnings = [] } = await act("TestTarget", request, { name });
    if (!success) throw new Error(message);
    if (warnings.length === 0) say(message);
    else show(`Test of ${name}`, ...[message, ...warnings].map((text) => h("p", {}, text)));
  };
  if (kind === "webhook" || usedBy.length > 0) return test({});
  const fields = [{ name: "remoteBucket", label: "Bucket in that store", required: true }];
  return ask({ title: `Test ${name}`, fields, action: "Test" }, ({ remoteBucket }) => test({ remoteBucket }));
}

/**
 * @param {Api.TargetInfo} target
 * @param {() => Promise<void>} reload
 */
function removeTarget({ name }, reload) {
  const text = "Nothing more is sent to it. A target that a bucket uses cannot be removed.";
  ask({ title: `Remove the target ${name}?`, text, action: "Remove target", kind: "danger" }, async () => {
    await act("DeleteTarget", undefined, { name });
    say("Target removed.");
    await reload();
  });
}

/**
 * @param {Api.TargetInfo} target
 * @param {import("./app.js").Session} session
 * @param {() => Promise<void>} reload
 */
function row(target, session, reload) {
  const { name, address, format, alerts, allBuckets, buckets, usedBy } = target;
  const uploads = [target.encryption, target.storageClass].map((text) => text && badge(text));
  const kind = badge(format ? FORMATS[format] : "S3 store");
  const none = () => h("span", { class: "soft" }, "None");
  const users = usedBy.map((bucket) => h("a", { href: settingsLink(bucket.name, "feed") }, bucket.name));
  return [
    [h("span", { class: "token-name" }, name), h("small", {}, h("code", {}, address))],
    h(
      "span",
      { class: "chips" },
      kind,
      uploads,
      alerts && badge("Alerts", "info"),
      target.paused && badge("Paused for review", "warn"),
    ),
    allBuckets ? "All buckets" : buckets.map((bucket) => bucket.name).join(", ") || none(),
    users.length > 0 ? h("span", { class: "chips" }, users) : none(),
    h(
      "div",
      { class: "row" },
      mayCall(session, "TestTarget") && iconButton("send", `Test ${name}`, () => testTarget(target)),
      mayCall(session, "DeleteTarget") && iconButton("trash", `Remove ${name}`, () => removeTarget(target, reload)),
    ),
  ];
}

/** @type {import("./app.js").Page} */
export async function showTargets(place, session) {
  const list = h("div");
  const reload = async () => {
    const rows = (await read("ListTargets")).map((target) => row(target, session, reload));
    replace(
      list,
      rows.length > 0
        ? table("Targets", ["Target", "Kind", "Allowed for", "Used by", ""], rows)
        : empty("send", "No targets", "Add a webhook for notifications and alerts, or an S3 store for replication."),
    );
  };
  await reload();
  const text = ["The webhooks and S3 stores to which gateways send data. ", manualLink("notifications#targets")];
  const add = button("New target", () => addTarget(reload), "main", { icon: "plus" });
  place.append(pageHeader("Targets", { text, actions: mayCall(session, "CreateTarget") && add }), list);
}
