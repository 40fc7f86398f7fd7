// The Versioning tab: versioning, protection, object lock, snapshots and restores.

import { act } from "./api.js";
import { editDocument } from "./bucket-documents.js";
import { h } from "./dom.js";
import { count, moment } from "./format.js";
import { linkTo } from "./links.js";
import { ask, badge, button, card, empty, iconButton, manualLink, notice, say, table } from "./ui.js";

/** @typedef {import("./bucket-model.js").Bucket} Bucket */

/** @param {Bucket} bucket */
function versioningCard(bucket) {
  const status = bucket.settings.versioning?.Status;
  const { protection, noncurrentDays } = bucket.info.access ?? {};
  const set = (/** @type {string} */ Status) => () => bucket.update({ settings: { versioning: { Status } } });
  const question = {
    title: "Suspend versioning of a protected bucket?",
    text: "Its keys can then overwrite or delete new data permanently.",
    action: "Suspend",
    kind: "danger",
  };
  const suspend = bucket.isProtected ? () => ask(question, set("Suspended")) : set("Suspended");
  const isEnabled = status === "Enabled";
  const actions = isEnabled
    ? button("Suspend versioning", suspend)
    : button("Enable versioning", set("Enabled"), "main");
  const state = isEnabled
    ? [badge("enabled", "good"), " Overwritten and deleted objects can be restored."]
    : status
      ? [badge("suspended", "warn"), " Existing versions are kept, but no new ones."]
      : [badge("off"), " Overwriting or deleting an object is permanent."];
  return card(
    "Versioning",
    { text: manualLink("backups#enable-versioning"), actions },
    h(
      "p",
      {},
      state,
      status && noncurrentDays ? ` Noncurrent versions expire after ${count(noncurrentDays, "day")}.` : null,
    ),
    protection === "enabled" && h("p", {}, badge("protected", "good", "shield"), " Keys cannot delete versions."),
    protection === "suspended" &&
      notice(
        "warn",
        "Not protected while versioning is suspended: new data can be overwritten or deleted permanently.",
      ),
  );
}

/** @param {Bucket} bucket */
function lockCard(bucket) {
  /** @typedef {{Rule?: {DefaultRetention?: {Mode: string, Days?: number, Years?: number}}}} Lock */
  const lock = /** @type {Lock | undefined} */ (bucket.settings["object-lock"]);
  const { Mode, Days, Years = 0 } = lock?.Rule?.DefaultRetention ?? {};
  const retention = Mode
    ? `New versions are locked for ${Days ? count(Days, "day") : count(Years, "year")} in ${Mode} mode.`
    : "There is no default retention.";
  const edit = () => editDocument(bucket, "object-lock", "Object lock", lock ?? { ObjectLockEnabled: "Enabled" });
  const actions = button("Configure", edit, "", {
    "aria-label": "Configure object lock",
    disabled: !bucket.settings.versioning,
  });
  const state = lock
    ? [badge("enabled", "good"), ` ${retention}`]
    : [badge("off"), " It needs versioning, and cannot be disabled once enabled."];
  return card("Object lock", { text: manualLink("backups#object-lock"), actions }, h("p", {}, state));
}

/**
 * @param {Bucket} bucket
 * @param {string} [snapshot] absent to ask for a time
 */
function restore(bucket, snapshot) {
  const fields = [
    ...(snapshot
      ? []
      : [{ name: "time", label: "Point in time", type: "datetime-local", required: true, hint: "In your time zone." }]),
    { name: "prefix", label: "Prefix", placeholder: "Whole bucket" },
    { name: "exact", label: "Also delete objects that were created later", type: "checkbox" },
  ];
  const text =
    "Objects return to their state at that time. A restore only adds versions, so another restore can undo it.";
  const title = snapshot ? `Restore from ${snapshot}?` : "Restore to a point in time";
  ask({ title, text, fields, action: "Restore", kind: "danger" }, async ({ time = "", prefix = "", exact }) => {
    const request = {
      bucketId: bucket.info.id,
      prefix,
      at: snapshot ?? new Date(time).toISOString(),
      exact: Boolean(exact),
    };
    let [restored, removed] = [0, 0];
    /** @type {string | null | undefined} */
    let after;
    do {
      /** @type {Api.RestoredObjects} */
      const batch = await act("RestoreObjects", { ...request, after });
      restored += batch.restored;
      removed += batch.removed;
      after = batch.next;
    } while (after);
    say(`Restored ${count(restored, "object")} and deleted ${count(removed, "newer object")}.`);
    await bucket.reload();
  });
}

/** @param {Bucket} bucket */
function snapshotsCard(bucket) {
  const bucketId = bucket.info.id;
  const { Snapshot: snapshots = [], Schedule: schedule } = bucket.settings.snapshots ?? {};
  const nameField = { name: "name", label: "Name", placeholder: "The current time" };
  const take = () =>
    ask(
      {
        title: "Take snapshot",
        text: "A snapshot is instant and copies no data.",
        fields: [nameField],
        action: "Take snapshot",
      },
      async ({ name }) => {
        await act("CreateBucketSnapshot", { bucketId, ...(name ? { name } : {}) });
        await bucket.reload();
      },
    );
  const scheduleFields = [
    {
      name: "hours",
      label: "Hours between snapshots",
      type: "number",
      value: String(schedule?.EveryHours ?? 24),
      hint: "0 ends the schedule.",
      required: true,
    },
    { name: "keep", label: "Snapshots to keep", type: "number", value: String(schedule?.Keep ?? 30), required: true },
  ];
  const plan = () =>
    ask({ title: "Snapshot schedule", fields: scheduleFields, action: "Save" }, async ({ hours, keep }) => {
      await act("ScheduleBucketSnapshots", { bucketId, everyHours: Number(hours), keep: Number(keep) });
      await bucket.reload();
    });
  const drop = (/** @type {string} */ name) => () =>
    ask(
      {
        title: `Drop the snapshot ${name}?`,
        text: "Versions that only it kept can then be deleted.",
        action: "Drop",
        kind: "danger",
      },
      async () => {
        await act("DeleteBucketSnapshot", { bucketId, name });
        await bucket.reload();
      },
    );
  const rows = snapshots
    .toSorted((a, b) => b.At.localeCompare(a.At))
    .map(({ Name: name, At: time }) => [
      bucket.session.mayBrowse ? h("a", { href: linkTo(`${bucket.name}@${name}`) }, name) : name,
      moment(time),
      h(
        "div",
        { class: "row" },
        button("Restore", () => restore(bucket, name), "small", { "aria-label": `Restore from ${name}` }),
        iconButton("trash", `Drop ${name}`, drop(name)),
      ),
    ]);
  const isVersioned = Boolean(bucket.settings.versioning);
  const text = schedule
    ? `One is taken every ${count(schedule.EveryHours, "hour")}, and the newest ${schedule.Keep} are kept.`
    : "Named points in time that you can browse and restore.";
  const actions = isVersioned && [
    button("Restore to a time", () => restore(bucket)),
    button("Schedule", plan),
    button("Take snapshot", take),
  ];
  return card(
    "Snapshots",
    { text, actions },
    rows.length
      ? table("Snapshots", ["Name", "Taken", ""], rows)
      : empty("history", "No snapshots", !isVersioned && "Snapshots need versioning."),
  );
}

/** @param {Bucket} bucket */
export function versioningTab(bucket) {
  return [h("div", { class: "columns" }, versioningCard(bucket), lockCard(bucket)), snapshotsCard(bucket)];
}
