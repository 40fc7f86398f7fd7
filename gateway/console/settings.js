// A bucket's tabs other than its objects, and the Settings tab itself.

import { activityCard } from "./activity.js";
import { act, read } from "./api.js";
import { accessTab } from "./bucket-access.js";
import { editDocument, policyTab } from "./bucket-documents.js";
import { feedTab } from "./bucket-feed.js";
import { bucketHeader, usageText } from "./bucket-frame.js";
import { Bucket } from "./bucket-model.js";
import { corsTab, lifecycleTab } from "./bucket-rules.js";
import { versioningTab } from "./bucket-versioning.js";
import { websiteTab } from "./bucket-website.js";
import { h, replace } from "./dom.js";
import { count, moment, size } from "./format.js";
import { settingsLink } from "./links.js";
import { migrationCard } from "./migration.js";
import { parseSize, sizeValue } from "./rules.js";
import { ask, badge, button, card, facts, iconButton, manualLink, meter, notice, say, table } from "./ui.js";

/** Settings that are edited as documents, by their names in S3. */
const DOCUMENTS = {
  acl: "Bucket ACL",
  ownershipControls: "Object ownership",
  encryption: "Default encryption",
  tagging: "Tags",
  requestPayment: "Request payment",
};
const ON_OTHER_TABS = [
  "policy",
  "publicAccessBlock",
  "versioning",
  "snapshots",
  "object-lock",
  "lifecycle",
  "cors",
  "website",
  "notification",
  "replication",
];

/** @param {Bucket} bucket */
function abortUploads(bucket) {
  const fields = [{ name: "hours", label: "Older than, in hours", type: "number", value: "24" }];
  const text = "Their parts are deleted. A client that is still uploading has to start again.";
  ask({ title: "Abort unfinished uploads", text, fields, action: "Abort uploads" }, async ({ hours = "" }) => {
    if (!/^\d+$/.test(hours)) throw new Error("Enter a whole number of hours.");
    const request = { bucketId: bucket.info.id, olderThanSecs: Number(hours) * 3600 };
    const { uploadsDeleted } = await act("CleanupIncompleteUploads", request);
    say(`${count(uploadsDeleted, "upload")} aborted.`);
    await bucket.reload();
  });
}

/** @param {Bucket} bucket */
function detailsCard(bucket) {
  const { info, session } = bucket;
  const { unfinishedUploads: uploads, unfinishedMultipartUploadBytes: uploadBytes } = info;
  return card(
    "Details",
    { actions: uploads > 0 && button("Abort old uploads", () => abortUploads(bucket)) },
    facts([
      ["S3 endpoint", h("code", {}, session.s3.url)],
      ["Region", h("code", {}, session.s3.region)],
      ["Bucket ID", h("code", {}, info.id)],
      ["Created", moment(info.created)],
      ["Stored", usageText(info)],
      ["Index shards", String(info.indexShards)],
      uploads > 0 && ["Incomplete uploads", `${uploads} (${size(uploadBytes)})`],
      Boolean(info.items) && ["K2V items", `${info.items?.toLocaleString("en")} (${size(info.itemBytes ?? 0)})`],
    ]),
  );
}

/** @param {Bucket} bucket */
function quotaCard(bucket) {
  const { info } = bucket;
  const { maxSize, maxObjects } = info.quotas;
  const fields = [
    {
      name: "size",
      label: "Maximum size",
      value: sizeValue(maxSize),
      placeholder: "No limit",
      hint: "For example 500 GB.",
    },
    {
      name: "objects",
      label: "Maximum number of objects",
      type: "number",
      value: String(maxObjects ?? ""),
      placeholder: "No limit",
    },
  ];
  const edit = () =>
    ask({ title: "Edit quotas", fields, action: "Save" }, (values) =>
      bucket.update({
        quotas: { maxSize: parseSize(values.size) ?? null, maxObjects: values.objects ? Number(values.objects) : null },
      }),
    );
  /** @type {(used: number, limit: number | null | undefined, text: (n: number) => string, label: string) => import("./ui.js").Content} */
  const quota = (used, limit, text, label) =>
    typeof limit === "number" ? [`${text(used)} of ${text(limit)}`, meter(used, limit, label)] : "No limit";
  return card(
    "Quotas",
    { text: "Uploads beyond a quota are refused.", actions: button("Edit quotas", edit) },
    facts([
      ["Size", quota(info.bytes, maxSize, size, "Size quota")],
      ["Objects", quota(info.objects, maxObjects, (number) => number.toLocaleString("en"), "Object quota")],
    ]),
  );
}

/** @param {Api.BucketInfo} info */
function conversionText({ classConversion: conversion, hasCoding }) {
  if (!conversion) return "";
  const state = conversion.done ? "Done" : hasCoding ? "In progress" : "Paused";
  const failed = conversion.failed ? `; ${count(conversion.failed, "version")} failed, see the gateway's log` : "";
  return `${state}: ${count(conversion.converted, "version")} (${size(conversion.convertedBytes)}) converted${failed}`;
}

/** @param {Bucket} bucket */
function storageClassCard(bucket) {
  const { info } = bucket;
  const isCoded = info.storageClass === "coded";
  if (!info.hasCoding && !isCoded) return null;
  const text = "Coded objects take half the space of three copies. They survive one loss, not two.";
  /** @type {import("./ui.js").Field[]} */
  const fields = [
    {
      name: "choice",
      label: "Storage class",
      value: info.storageClass,
      options: [
        ["standard", "Standard, for new objects"],
        ["coded", "Coded, for new objects"],
        ["existing", "Coded, and convert existing objects"],
      ],
      hint: "A coded object becomes standard again only by copying it.",
    },
  ];
  const edit = () =>
    ask({ title: "Change storage class", text, fields, action: "Save" }, ({ choice }) =>
      bucket.update({
        storageClass: { default: choice === "standard" ? "standard" : "coded", convertExisting: choice === "existing" },
      }),
    );
  const coded = info.hasCoding ? "Coded" : "Standard while erasure coding is off, then coded";
  return card(
    "Storage class",
    { text: [text, " ", manualLink("s3#storage-classes")], actions: button("Change storage class", edit) },
    facts([
      ["New objects", isCoded ? coded : "Standard"],
      Boolean(info.classConversion) && ["Existing objects", conversionText(info)],
    ]),
  );
}

/** @param {Bucket} bucket */
function offlineReadsCard(bucket) {
  const isOn = Boolean(bucket.info.offlineReads);
  const text = "A site that is cut off from the others answers reads from its own copy, which may be out of date.";
  const label = isOn ? "Disable offline reads" : "Enable offline reads";
  const effect = isOn
    ? "A site that is cut off refuses all requests to this bucket."
    : "At a site that is cut off, deleted objects stay readable and revoked keys keep reading until it is reconnected.";
  const change = () =>
    ask({ title: `${label}?`, text: effect, action: isOn ? "Disable" : "Enable" }, () =>
      bucket.update({ offlineReads: !isOn }),
    );
  return card(
    "Offline reads",
    { text: [text, " ", manualLink("offline-reads")], actions: button(label, change) },
    facts([["Without a quorum", isOn ? "Reads continue, writes fail" : "Reads and writes fail"]]),
  );
}

/** @param {Bucket} bucket */
function aliasCard(bucket) {
  const { id: bucketId, globalAliases } = bucket.info;
  const fields = [{ name: "name", label: "Alias", required: true }];
  const add = () =>
    ask({ title: "Add alias", fields, action: "Add" }, async ({ name = "" }) => {
      await act("AddBucketAlias", { bucketId, globalAlias: name.trim() });
      await bucket.reload();
    });
  const remove = (/** @type {string} */ globalAlias) => () =>
    ask(
      {
        title: `Remove the alias ${globalAlias}?`,
        text: "Clients that use this name stop working.",
        action: "Remove",
        kind: "danger",
      },
      async () => {
        await act("RemoveBucketAlias", { bucketId, globalAlias });
        if (globalAlias === bucket.name)
          location.replace(settingsLink(globalAliases.find((other) => other !== globalAlias) ?? bucketId));
        else await bucket.reload();
      },
    );
  const rows = globalAliases.map((alias) => [
    alias,
    globalAliases.length > 1 && iconButton("trash", `Remove the alias ${alias}`, remove(alias)),
  ]);
  const parts = { text: "The names by which clients address this bucket.", actions: button("Add alias", add) };
  return card("Aliases", parts, rows.length > 0 && table("Aliases", ["Alias", ""], rows));
}

/** @param {Bucket} bucket */
function documentsCard(bucket) {
  const others = Object.keys(bucket.settings).filter((name) => !ON_OTHER_TABS.includes(name));
  const titles = { ...Object.fromEntries(others.map((name) => [name, name])), ...DOCUMENTS };
  const rows = Object.entries(titles).map(([name, title]) => [
    title,
    bucket.settings[name] ? badge("set", "info") : h("span", { class: "soft" }, "not set"),
    iconButton("edit", `Edit ${title}`, () => editDocument(bucket, name, title)),
  ]);
  return card(
    "Other S3 settings",
    { text: "Edited as JSON or XML." },
    table("Other S3 settings", ["Setting", "State", ""], rows),
  );
}

/** @param {Bucket} bucket */
function deletionCard({ info, name }) {
  const text = "Only an empty bucket can be deleted. Its name can then be used again.";
  const remove = () =>
    ask({ title: `Delete ${name}?`, text, action: "Delete bucket", kind: "danger", confirm: name }, async () => {
      const query = { id: info.id, extended: "true" };
      const warning = (await act("DeleteBucket", undefined, query))?.warning;
      say(`Bucket ${name} deleted.${warning ? ` This may be permanent: ${warning}.` : ""}`);
      location.hash = "#/buckets";
    });
  const content = info.objects > 0 ? ` It still has ${count(info.objects, "object")}.` : "";
  return card("Delete bucket", { text: text + content, actions: button("Delete bucket", remove, "danger") });
}

/** @param {Bucket} bucket */
async function settingsTab(bucket) {
  const origin = bucket.info.hasOrigin && (await read("GetBucketOrigin", { id: bucket.info.id }));
  return [
    origin && migrationCard(bucket.name, origin),
    h("div", { class: "columns" }, detailsCard(bucket), quotaCard(bucket)),
    !bucket.session.accessKeyId && activityCard({ bucketId: bucket.info.id }),
    h("div", { class: "columns" }, aliasCard(bucket), documentsCard(bucket)),
    storageClassCard(bucket),
    offlineReadsCard(bucket),
    deletionCard(bucket),
  ];
}

/** @type {Record<string, (bucket: Bucket) => import("./ui.js").Content | Promise<import("./ui.js").Content>>} */
const TABS = {
  access: accessTab,
  policy: policyTab,
  versioning: versioningTab,
  lifecycle: lifecycleTab,
  cors: corsTab,
  website: websiteTab,
  feed: feedTab,
};

/** @type {import("./app.js").Page} */
export async function showSettings(place, session, [wanted = "", segment = ""]) {
  const isId = /^[0-9a-f]{32}$/.test(wanted);
  const info = await read("GetBucketInfo", { ...(isId ? { id: wanted } : { globalAlias: wanted }), access: "true" });
  const name = isId ? (info.globalAliases[0] ?? wanted) : wanted;
  const tab = Object.hasOwn(TABS, segment) ? segment : "";
  const draw = async () => {
    const content = await (TABS[tab] ?? settingsTab)(bucket);
    const error = bucket.info.access?.error;
    const warning = error && notice("bad", `The bucket's settings cannot be read, so all requests fail: ${error}`);
    replace(place, bucketHeader(session, name, bucket.info, tab), warning, content);
  };
  /** @type {Bucket} */
  const bucket = new Bucket(info, name, session, draw);
  document.title = `${name} – Hayloft`;
  await draw();
}
