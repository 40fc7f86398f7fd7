// The page "Encryption": its state, the progress of a conversion or rotation, rejected rows, and the commands that change keys.

import { read } from "./api.js";
import { h, update } from "./dom.js";
import { count, duration, size } from "./format.js";
import { recoveryKeyCommand, stepContent } from "./machines.js";
import { badge, card, facts, manualLink, notice, pageHeader, poll, table, warningList } from "./ui.js";

const REFRESH_INTERVAL = 3000;

/** @type {Record<Api.EncryptionState, {label: string, tone: "good" | "info" | "warn", text: string}>} */
const STATES = {
  off: {
    label: "Not encrypted",
    tone: "warn",
    text: "Anyone with access to a storage node's disks can read its data and the S3 secret keys.",
  },
  converting: {
    label: "Converting",
    tone: "info",
    text: "New data is encrypted. Storage nodes still hold plaintext.",
  },
  on: {
    label: "Encrypted",
    tone: "good",
    text: "Storage nodes receive names, sizes and times, but no contents and no secrets.",
  },
  rotating: {
    label: "Rotating keys",
    tone: "info",
    text: "New data uses the new key. Earlier keys are accepted until all metadata is re-encrypted.",
  },
};

/** @param {Api.EncryptionInfo} info */
function stateCard({ state, generation, oldestGeneration: oldest, hasKeys }) {
  const { label, tone, text } = STATES[state];
  return card(
    "State",
    { text, actions: badge(label, tone, tone) },
    state !== "off" &&
      facts([
        ["Key generation", String(generation)],
        oldest < generation && ["Still accepted", oldest ? `Generation ${oldest} and later` : "Plaintext"],
        ["This gateway", hasKeys ? "Has the keys" : "Is waiting for the keys"],
        ["Recovery key", "Without it and without a gateway, the data is lost."],
      ]),
  );
}

/** @param {Api.EncryptionProgress} progress */
function progressCard({ stage, done, doneBytes, remaining, remainingBytes, waitingFor }) {
  const isRows = stage === "rows";
  const name = isRows ? "Metadata" : "Objects";
  const [past, left] = isRows ? [done, remaining] : [doneBytes, remainingBytes];
  const amount = (/** @type {number} */ number) => (isRows ? count(number, "row") : size(number));
  const isCounted = typeof left === "number";
  const detail = `${amount(past)} done${isCounted ? `, about ${amount(left)} left` : ""}`;
  // A bar without a value is shown as indeterminate.
  const value = isCounted && past + left > 0 && (past / (past + left)).toFixed(3);
  const bar = h("progress", { max: 1, value, "aria-label": `Progress of ${name}` });
  const text = ["Reads and writes continue.", waitingFor.length > 0 && ` Waiting for ${waitingFor.join(", ")}.`];
  return card(
    "Progress",
    { text },
    h("ul", { class: "plain bars" }, h("li", {}, h("strong", {}, name), h("small", {}, detail), bar)),
  );
}

/** @param {Api.RejectedRows[]} rejections */
function rejectionsCard(rejections) {
  const rows = rejections.map((node) => [
    h("strong", {}, node.name),
    node.count.toLocaleString("en"),
    `${duration(node.lastSecsAgo)} ago`,
    node.lastRow,
  ]);
  return card(
    "Rejected rows",
    {
      text: "Rows that failed authentication at this gateway since it started. The earliest sender comes first.",
      actions: manualLink("troubleshooting#rows-are-rejected", "What to do"),
    },
    table("Rejected rows", ["Node", ">Rows", "Last", "Reason"], rows),
  );
}

/** @param {Api.EncryptionInfo} info */
function skippedNotice({ skipped, skippedExamples }) {
  return notice(
    "warn",
    h("strong", {}, `Forged or damaged rows and objects that could not be encrypted: ${skipped}`),
    skippedExamples.map((example) => h("p", {}, example)),
  );
}

/** @param {Api.EncryptionInfo} info */
function commandCard({ state, prerequisites }) {
  if (state !== "off") {
    const parts = {
      text: "A rotation re-encrypts the metadata and rewrites no blocks. Removing a gateway rotates the keys too.",
      actions: manualLink("encryption#rotate-the-keys"),
    };
    const command = recoveryKeyCommand("A rotation", "hayloft rotate --yes");
    return card("Rotate the keys", parts, h("div", { class: "stack" }, command));
  }
  const parts = {
    text: "The cluster keeps running. This cannot be undone, and equal data is then stored separately.",
    actions: manualLink("encryption#encrypt-an-existing-cluster"),
  };
  const command = recoveryKeyCommand(prerequisites.length ? "The last step" : "This", "hayloft encrypt --yes");
  return card("Encrypt the cluster", parts, h("div", { class: "stack" }, prerequisites.flatMap(stepContent), command));
}

/** @type {import("./app.js").Page} */
export async function showEncryption(place) {
  const content = h("div", { class: "stack" });
  const draw = async () => {
    const info = await read("GetEncryption");
    update(
      content,
      warningList(info.warnings),
      stateCard(info),
      info.progress && progressCard(info.progress),
      info.skipped > 0 && skippedNotice(info),
      info.rejections.length > 0 && rejectionsCard(info.rejections),
      info.state !== "converting" && commandCard(info),
    );
  };
  await draw();
  const text = ["Gateways encrypt data before it reaches the storage nodes. ", manualLink("encryption")];
  place.append(pageHeader("Encryption", { text }), content);
  return poll(REFRESH_INTERVAL, draw);
}
