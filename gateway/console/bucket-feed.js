// The Change feed tab: a bucket's notifications and replication, and how far behind each is.

import { act, mayCall, read } from "./api.js";
import { editDocument } from "./bucket-documents.js";
import { h, update } from "./dom.js";
import { count, duration, moment } from "./format.js";
import { ask, badge, button, card, empty, facts, iconButton, manualLink, poll, say, table } from "./ui.js";

/** @typedef {import("./bucket-model.js").Bucket} Bucket */

/**
 * @typedef {object} NotificationRule
 * @property {string} [Queue]
 * @property {string} [Topic]
 * @property {string} [CloudFunction]
 * @property {string[]} Event
 * @property {{S3Key: {FilterRule: {Name: string, Value: string}[]}}} [Filter]
 */

/**
 * @typedef {object} ReplicationRule
 * @property {string} Status
 * @property {string} [Prefix]
 * @property {{Prefix?: string, And?: {Prefix?: string}}} [Filter]
 * @property {{Bucket: string}} Destination
 * @property {{Status: string}} [DeleteMarkerReplication]
 */

const REFRESH_INTERVAL = 3000;

/** @type {Record<string, string>} */
const EVENTS = {
  "s3:ObjectCreated:*": "Created",
  "s3:ObjectRemoved:*": "Deleted",
  "s3:LifecycleExpiration:*": "Expired",
  "s3:ObjectTagging:*": "Tags changed",
  "s3:ObjectAcl:Put": "ACL changed",
};

/**
 * The target's name in an ARN of MinIO's or AWS's form.
 * @param {string} arn
 */
function targetName(arn) {
  return arn.split(/[:/]/).at(arn.startsWith("arn:minio:") ? -2 : -1) ?? arn;
}

/**
 * The choice among the targets that a bucket may use.
 * @param {Bucket} bucket
 * @param {Api.TargetKind} kind
 * @returns {Promise<import("./ui.js").Field>}
 */
async function targetField({ info }, kind) {
  const usable = (await read("ListTargets")).filter(
    (target) => target.kind === kind && (target.allBuckets || target.buckets.some(({ id }) => id === info.id)),
  );
  if (usable.length === 0) {
    throw new Error(`This bucket may use no ${kind === "s3" ? "S3 store" : "webhook"}. Add one on the Targets page.`);
  }
  return {
    name: "target",
    label: "Target",
    options: usable.map(({ name, address }) => [name, `${name} (${address})`]),
  };
}

/**
 * @param {Record<string, string>} values
 * @returns {NotificationRule}
 */
function notificationRule(values) {
  const events = Object.keys(EVENTS).filter((name) => values[name]);
  if (events.length === 0) throw new Error("No event is selected. Select at least one.");
  const filters = ["prefix", "suffix"].flatMap((name) => (values[name] ? [{ Name: name, Value: values[name] }] : []));
  const filter = filters.length > 0 ? { S3Key: { FilterRule: filters } } : undefined;
  return { Queue: `arn:minio:sqs::${values.target}:webhook`, Event: events, Filter: filter };
}

/** @param {Bucket} bucket */
function notificationsCard(bucket) {
  // The lists of queue, topic and function configurations, by their names in S3.
  const lists = /** @type {Record<string, NotificationRule[]>} */ (bucket.settings.notification ?? {});
  /** @type {(list: string, rules: NotificationRule[]) => Promise<void>} */
  const save = (list, rules) => {
    const kept = Object.entries({ ...lists, [list]: rules }).filter(([, each]) => each.length > 0);
    return bucket.put("notification", kept.length > 0 ? Object.fromEntries(kept) : null);
  };
  const add = async () => {
    const fields = [
      await targetField(bucket, "webhook"),
      ...Object.entries(EVENTS).map(([name, label], i) => ({ name, label, type: "checkbox", checked: i < 2 })),
      { name: "prefix", label: "Prefix", placeholder: "All objects" },
      { name: "suffix", label: "Suffix", placeholder: "All objects", hint: "For example .jpg." },
    ];
    ask({ title: "Add notification", fields, action: "Save" }, (values) =>
      save("QueueConfiguration", [...(lists.QueueConfiguration ?? []), notificationRule(values)]),
    );
  };
  const rows = Object.entries(lists).flatMap(([list, rules]) =>
    rules.map((rule, index) => {
      const name = targetName(rule.Queue ?? rule.Topic ?? rule.CloudFunction ?? "");
      const text = "Events that have not been delivered yet are not sent.";
      const question = { title: `Delete the notification to ${name}?`, text, action: "Delete", kind: "danger" };
      const remove = () => ask(question, () => save(list, rules.toSpliced(index, 1)));
      const filters = rule.Filter?.S3Key.FilterRule.map(({ Name, Value }) => `${Name.toLowerCase()} ${Value}`);
      return [
        h("strong", {}, name),
        rule.Event.map((event) => EVENTS[event] ?? event).join(", "),
        filters?.join(", ") || "All objects",
        iconButton("trash", `Delete the notification to ${name}`, remove),
      ];
    }),
  );
  const actions = [
    button("Edit as JSON", () => editDocument(bucket, "notification", "Notifications")),
    button("Add notification", add, "main", { icon: "plus" }),
  ];
  return card(
    "Notifications",
    { text: ["Call a webhook when an object changes. ", manualLink("notifications")], actions },
    rows.length > 0
      ? table("Notifications", ["Target", "Events", "Objects", ""], rows)
      : empty("send", "No notifications"),
  );
}

/** @param {ReplicationRule} rule */
function replicationText({ Status, Prefix, Filter, DeleteMarkerReplication }) {
  const prefix = Prefix || Filter?.Prefix || Filter?.And?.Prefix;
  const deletions = DeleteMarkerReplication?.Status === "Enabled" ? "with deletions" : "without deletions";
  return `${prefix ? `Prefix ${prefix}` : "All objects"}, ${Status === "Enabled" ? deletions : "disabled"}`;
}

/** @param {Bucket} bucket */
async function startReplication(bucket) {
  const fields = [
    await targetField(bucket, "s3"),
    {
      name: "destination",
      label: "Bucket in that store",
      required: true,
      hint: "Objects with equal keys are replaced.",
    },
    { name: "prefix", label: "Prefix", placeholder: "All objects" },
    { name: "deletes", label: "Replicate deletions", type: "checkbox" },
  ];
  ask({ title: "Replicate this bucket", fields, action: "Save" }, ({ target, destination = "", prefix, deletes }) => {
    const rule = {
      Status: "Enabled",
      Filter: { Prefix: prefix },
      Destination: { Bucket: `arn:aws:s3:::${destination.trim()}` },
      DeleteMarkerReplication: { Status: deletes ? "Enabled" : "Disabled" },
    };
    return bucket.put("replication", { Role: target, Rule: [rule] });
  });
}

/** @param {Bucket} bucket */
function replicationCard(bucket) {
  const setting = /** @type {{Role: string, Rule: ReplicationRule[]} | undefined} */ (bucket.settings.replication);
  const text = ["Keep a copy in another S3 store. ", manualLink("replication")];
  if (!setting) {
    const start = button("Set up replication", () => startReplication(bucket), "main");
    return card("Replication", { text }, empty("copy", "Not replicated", null, start));
  }
  const removal = { title: "Stop replication?", text: "The copy stays as it is.", action: "Stop", kind: "danger" };
  const actions = [
    button("Stop replication", () => ask(removal, () => bucket.put("replication", null)), "danger"),
    button("Edit as JSON", () => editDocument(bucket, "replication", "Replication")),
  ];
  return card(
    "Replication",
    { text, actions },
    facts([
      ["Target", targetName(setting.Role)],
      ["Bucket there", setting.Rule[0]?.Destination.Bucket.split(":").at(-1)],
      ["Replicated", setting.Rule.map((rule) => h("div", {}, replicationText(rule)))],
    ]),
  );
}

/** @param {Api.FeedEvent} event */
function eventText({ name, key, time }) {
  return `${name.replace(/^s3:/, "")} "${key}" at ${time}`;
}

/** @param {Api.ReplicationProgress} replication */
function replicationNotes({ failures, warnings, deferredExpirations, vanishedObjects, extraObjects }) {
  /** @type {[number | undefined, string][]} */
  const counts = [
    [deferredExpirations, "will expire once replicated"],
    [vanishedObjects, "deleted or lost here before being sent"],
    [extraObjects, "only in the replica, and kept because no client's deletion is on record"],
  ];
  const counted = counts.flatMap(([number, text]) => (number ? [`${count(number, "object")} ${text}`] : []));
  return [...(failures ?? []), ...(warnings ?? []), ...counted];
}

/** @param {Api.FeedSubscriber} subscriber */
function stateCell({ failingSecs, failingEvent, lastError, lostEvents, rejectedEvents, backlog, replication }) {
  const state =
    typeof failingSecs === "number"
      ? badge(`Failing for ${duration(failingSecs)}`, "bad")
      : replication && (replication.comparing || !replication.comparedAt)
        ? badge(replication.comparedAt ? "Comparing" : "First copy", "info")
        : backlog > 0
          ? badge("Catching up", "info")
          : badge("Up to date", "good");
  const failed = replication?.failedObjects
    ? badge(`${count(replication.failedObjects, "object")} not sent`, "bad")
    : null;
  return [
    h("span", { class: "chips" }, state, lostEvents && badge("Events were dropped", "bad"), failed),
    ...[lastError, ...(replication ? replicationNotes(replication) : [])].map((note) => note && h("small", {}, note)),
    rejectedEvents ? h("small", {}, `${count(rejectedEvents, "event")} rejected by the webhook and dropped`) : null,
    failingEvent && h("small", {}, `Failing event: ${eventText(failingEvent)}`),
    replication?.comparedAt && h("small", {}, "Last compared in full: ", moment(replication.comparedAt)),
  ];
}

/**
 * @param {Bucket} bucket
 * @param {Api.FeedSubscriber} subscriber
 */
function skipButton({ info, session }, { kind, target, failingSecs, failingEvent }) {
  const named = failingEvent ? ` It is ${eventText(failingEvent)}.` : "";
  const question = {
    title: `Skip events for ${target}?`,
    text: `The oldest waiting event is dropped, and is never sent to this webhook.${named}`,
    fields: [{ name: "all", label: "Drop the whole backlog", type: "checkbox" }],
    action: "Skip",
    kind: "danger",
  };
  const skip = () =>
    ask(question, async ({ all }) => {
      const { skipped, event } = await act("SkipFeedEvents", { bucketId: info.id, target, all: Boolean(all) });
      say(`${count(skipped, "event")} skipped.${event ? ` The oldest was ${eventText(event)}.` : ""}`);
    });
  const isStuck = kind === "notification" && typeof failingSecs === "number";
  return isStuck && mayCall(session, "SkipFeedEvents") && button("Skip", skip, "small");
}

/**
 * @param {Bucket} bucket
 * @param {Api.BucketFeed} feed
 */
function deliveryCard(bucket, { subscribers, keepSecs, maxEvents }) {
  const rows = subscribers.map((subscriber) => [
    [h("strong", {}, subscriber.target), h("small", {}, subscriber.replication ? "Replication" : "Notifications")],
    stateCell(subscriber),
    subscriber.backlog.toLocaleString("en") + (subscriber.backlogCapped ? "+" : ""),
    duration(subscriber.oldestSecs ?? 0),
    skipButton(bucket, subscriber),
  ]);
  const text = [
    `Undelivered events are kept for ${duration(keepSecs)}, up to ${count(maxEvents, "event")}. `,
    manualLink("notifications#backlog-limits"),
  ];
  const heads = ["Target", "State", ">Backlog", ">Lag", ""];
  return rows.length > 0 && card("Delivery", { text }, table("Delivery", heads, rows));
}

/**
 * The state of delivery, which refreshes itself until it leaves the page.
 * @param {Bucket} bucket
 */
async function delivery(bucket) {
  const place = h("div");
  const refresh = async () => update(place, deliveryCard(bucket, await read("GetBucketFeed", { id: bucket.info.id })));
  await refresh();
  const stop = poll(REFRESH_INTERVAL, async () => (place.isConnected ? refresh() : stop()));
  return place;
}

/** @param {Bucket} bucket */
export async function feedTab(bucket) {
  const { notification, replication } = bucket.settings;
  const hasState = Boolean(notification || replication) && mayCall(bucket.session, "GetBucketFeed");
  return [hasState && (await delivery(bucket)), notificationsCard(bucket), replicationCard(bucket)];
}
