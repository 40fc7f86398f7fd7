// The dialog that previews and runs a restore, and the notice of how long a deletion can be undone.

import { act, read } from "./api.js";
import { h, replace } from "./dom.js";
import { count, exactTime, size } from "./format.js";
import { ask, messageOf, notice, say, show, warningList } from "./ui.js";

const NAMES_SHOWN = 5;
const ACTIONS = { create: "Restore", replace: "Replace", delete: "Delete" };

/**
 * Runs the batches of a restore, and sums them up.
 * @param {Api.RestoreObjects} request
 * @param {(restored: number) => boolean} proceed is told the progress, and returns false to stop
 */
async function restoreAll(request, proceed) {
  /** @type {Api.RestoredObjects[]} */
  const batches = [];
  /** @param {"restored" | "removed" | "replaced" | "bytes" | "deletedEarlier" | "onlyInPoints" | "withoutAcl"} name */
  const sum = (name) => batches.reduce((total, batch) => total + (batch[name] ?? 0), 0);
  try {
    do batches.push(await act("RestoreObjects", { ...request, after: batches.at(-1)?.next }));
    while (batches.at(-1)?.next && proceed(sum("restored")));
  } catch (error) {
    if (request.dryRun || sum("restored") + sum("removed") === 0) throw error;
    const done = `restoring ${count(sum("restored"), "object")} and deleting ${count(sum("removed"), "newer object")}`;
    throw new Error(`The restore stopped after ${done}: ${messageOf(error)}`, { cause: error });
  }
  return {
    restored: sum("restored"),
    removed: sum("removed"),
    replaced: sum("replaced"),
    bytes: sum("bytes"),
    deletedEarlier: sum("deletedEarlier"),
    onlyInPoints: sum("onlyInPoints"),
    withoutAcl: sum("withoutAcl"),
    readers: batches[0]?.readers ?? [],
    withheld: batches[0]?.withheld ?? [],
    restoreId: batches.at(-1)?.restoreId,
    destination: batches.at(-1)?.destination,
    isRecreated: batches.some((batch) => batch.isRecreated),
    examples: batches.flatMap((batch) => batch.examples ?? []).slice(0, NAMES_SHOWN),
    failed: batches.flatMap((batch) => batch.failed ?? []),
    warnings: [...new Set(batches.flatMap((batch) => batch.warnings ?? []))],
    points: [
      ...new Set(
        batches
          .flatMap((batch) => batch.points?.used ?? [])
          .sort()
          .map(exactTime),
      ),
    ],
  };
}

/** @param {{deletedEarlier: number, onlyInPoints: number}} plan */
function leftOut({ deletedEarlier, onlyInPoints }) {
  const missing = deletedEarlier + onlyInPoints;
  return missing > 0 ? ` Recently deleted has ${count(missing, "further object")}.` : "";
}

/** @param {string[]} lines */
const nameList = (lines) =>
  h(
    "ul",
    { class: "names" },
    lines.map((line) => h("li", {}, line)),
  );

/**
 * Shows what would change, and restores once that is confirmed. Closing the dialog stops after the current batch.
 * @param {Api.RestoreObjects} request
 * @param {() => Promise<unknown>} changed
 * @param {string} [hint]
 */
export async function confirmRestore(request, changed, hint = "") {
  const plan = await restoreAll({ ...request, dryRun: true }, () => true);
  if (plan.restored + plan.removed === 0 && !plan.isRecreated)
    throw new Error(`Nothing would change.${leftOut(plan)}${hint}`);
  /** @type {(verb: string, number: number) => string} */
  const deletions = (verb, number) => (request.exact ? ` and ${verb} ${count(number, "newer object")}` : "");
  const progress = h("p", { role: "status" });
  const text = h(
    "div",
    { class: "stack" },
    nameList(plan.examples.map(({ key, action }) => `${ACTIONS[action]} ${key}`)),
    h(
      "p",
      {},
      plan.points.length > 0 && `${size(plan.bytes)}, from the recovery points of ${plan.points.join(" and ")}. `,
      plan.isRecreated && "The bucket is created again, with its settings. ",
      plan.replaced > 0 && `This replaces newer content in ${count(plan.replaced, "object")}. `,
      request.missing
        ? "Nothing that exists is changed. "
        : !request.exact && "Objects that were created later are kept. ",
      `A command can undo this.${leftOut(plan)}${hint}`,
    ),
    plan.readers.length > 0 && h("p", {}, `Readable by ${plan.readers.join(", ")}.`),
    plan.withheld.length > 0 &&
      h(
        "p",
        {},
        `Not restored, because they grant access: ${plan.withheld.join(", ")}. \`hayloft bucket restore --with-access\` restores them.`,
      ),
    warningList(plan.warnings),
    progress,
  );
  const title = `Restore ${count(plan.restored, "object")}${deletions("delete", plan.removed)}?`;
  const dialog = ask(
    { title, text, action: "Restore", kind: plan.replaced + plan.removed ? "danger" : "main" },
    async () => {
      const { restored, removed, failed, warnings, withoutAcl, restoreId, destination } = await restoreAll(
        request,
        (done) => {
          progress.textContent = `${done.toLocaleString("en")} of ${count(plan.restored, "object")} restored.`;
          return dialog.open;
        },
      );
      const undo = restoreId ? ` To undo this: hayloft bucket restore ${destination} --undo ${restoreId}` : "";
      say(`Restored ${count(restored, "object")}${deletions("deleted", removed)}.${undo}`);
      await changed();
      const unexpected = warnings.filter((warning) => !plan.warnings.includes(warning));
      if (withoutAcl > 0) unexpected.push(`${count(withoutAcl, "object")} came back private, without an ACL.`);
      if (failed.length + unexpected.length > 0)
        show(
          "The restore needs attention",
          warningList(unexpected),
          failed.length > 0 && notice("bad", `${count(failed.length, "object")} could not be restored.`),
          nameList(failed.map(({ key, reason }) => `${key}: ${reason}`)),
        );
    },
  );
}

/** @param {Api.NodeRecoveryPoints[]} nodes */
function undoText(nodes) {
  const newest = nodes.flatMap(({ points, retentionSecs, summary }) =>
    points
      .filter(({ isHourly }) => !isHourly)
      .slice(-1)
      .map(({ taken, expiresInSecs }) => ({
        taken,
        seconds: expiresInSecs ?? retentionSecs + (summary.nextInSecs ?? 0),
      })),
  );
  const point = newest.sort((a, b) => a.taken.localeCompare(b.taken)).at(-1);
  if (!point) return "This is permanent, because versioning is not enabled and there is no recovery point.";
  const until = exactTime(Date.now() + point.seconds * 1000);
  return `Until ${until}, you can go back in time to the recovery point of ${exactTime(point.taken)}. What was written since then stays restorable for a day, if it has existed for an hour.`;
}

/** Says until when a deletion in an unversioned bucket can be undone. */
export function undoNotice() {
  const text = h("span", {}, "Checking whether this can be undone…");
  read("ListRecoveryPoints").then(
    ({ success }) => replace(text, undoText(Object.values(success))),
    (error) => replace(text, `This may be permanent: ${messageOf(error)}`),
  );
  return text;
}
