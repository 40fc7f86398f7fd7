// The machines and open invitations of a cluster with a roster, their removal, and the review that follows a gateway's.

import { act, mayCall } from "./api.js";
import { h } from "./dom.js";
import { count, moment, shellWord } from "./format.js";
import { lastSeen, REMOVED, stateLabel } from "./nodes.js";
import { ask, badge, button, card, copyable, manualLink, notice, say, show, table, withCode } from "./ui.js";

/** @typedef {import("./app.js").Session} Session */

/** @param {Api.NextStep} step */
export function stepContent({ text, commands }) {
  return [h("p", {}, withCode(text)), commands.length > 0 && copyable(commands.join("\n"), "the commands")];
}

/**
 * What is due after machines have joined or were removed, with a link to the staged layout.
 * @param {Session} session
 * @param {Api.ClusterStatus} status
 */
export function nextSteps(session, { nextSteps: steps = [] }) {
  if (!steps.length) return null;
  // The link proposes the replication factor that the gateway recommends for the command line.
  const commands = steps.flatMap((step) => step.commands).join("\n");
  const copies = Number(/^hayloft layout apply --copies (\d+)$/m.exec(commands)?.[1]);
  const review =
    copies > 0 &&
    mayCall(session, "UpdateClusterLayout") &&
    h(
      "a",
      { class: "button main", href: `#/layout?copies=${copies}` },
      `Review the layout with ${count(copies, "copy", "copies")}`,
    );
  return notice(
    "info",
    h(
      "div",
      { class: "next-steps" },
      h("strong", {}, steps.length > 1 ? "Next steps" : "Next step"),
      steps.flatMap(stepContent),
      review && h("div", { class: "row" }, review),
    ),
  );
}

/**
 * A command that the console cannot run for the user, because the recovery key must never reach a gateway.
 * @param {string} change what needs the key, as the subject of a sentence
 * @param {string} command
 */
export function recoveryKeyCommand(change, command) {
  return [
    h(
      "p",
      {},
      `${change} needs the recovery key, which the console never asks for. Run this as root on a gateway's machine:`,
    ),
    copyable(command, "the command"),
  ];
}

/** @param {string[]} risks */
function riskNotice(risks) {
  return (
    risks.length > 0 &&
    notice(
      "bad",
      h("strong", {}, "It is not safe to remove this machine now."),
      risks.map((risk) => h("p", {}, withCode(risk))),
    )
  );
}

/** @param {Api.RemovedMachine} removed */
function reportRemoval({ name, isInvitation, delivery, isIncomplete }) {
  const done = isInvitation ? `Invitation for ${name} cancelled` : `Machine ${name} removed`;
  if (!delivery.unconfirmed.length && !isIncomplete) {
    say(`${done}.`);
    return;
  }
  show(
    isIncomplete ? `The removal of ${name} is not complete` : done,
    notice(
      "warn",
      h("p", {}, "These nodes have not confirmed the change. Each learns of it when it next reaches another member."),
      delivery.unconfirmed.map((node) => h("p", {}, h("strong", {}, node.name), `: ${node.error}`)),
    ),
  );
}

/**
 * Asks the gateway what a removal would do, and then the user.
 * @param {string} key of the machine or invitation; a removed machine may share its name with its successor
 * @param {() => Promise<unknown>} changed
 */
async function confirmRemoval(key, changed) {
  const plan = await act("RemoveMachine", { name: key, dryRun: true });
  const { name, isInvitation, needsRecoveryKey, risks, warning, refusal } = plan;
  const title = isInvitation ? `Cancel the invitation for ${name}` : `Remove ${name}`;
  if (refusal) {
    show(`${name} cannot be removed here`, riskNotice(risks));
    return;
  }
  if (needsRecoveryKey) {
    const command = recoveryKeyCommand("This change", `hayloft remove ${shellWord(name)}`);
    show(title, riskNotice(risks), warning && notice("warn", warning), command);
    return;
  }
  const force = risks.length > 0;
  const effect = [
    "The machine is cut off at once, and can return only as a new machine. Its disks are not erased. They keep its recovery points. ",
    manualLink("layout#remove-a-machine"),
  ];
  const question = isInvitation
    ? { text: "Its join command stops working.", action: "Cancel invitation", dismiss: "Keep it" }
    : {
        text: h("div", { class: "stack" }, riskNotice(risks), warning && notice("warn", warning), h("p", {}, effect)),
        action: force ? "Remove anyway" : "Remove machine",
        confirm: name,
      };
  ask({ title: `${title}?`, kind: "danger", ...question }, async () => {
    reportRemoval(await act("RemoveMachine", { name: key, force }));
    // The removal has succeeded even if the page cannot be redrawn.
    changed().catch(console.warn);
  });
}

/** @param {{node?: unknown, gateway?: unknown, bridgeOnly: boolean, witness?: boolean, pending?: boolean}} parts */
export function kindOf({ node, gateway, bridgeOnly, witness, pending }) {
  if (!node) return pending ? "Pending gateway" : "Gateway";
  const kind = bridgeOnly ? "Bridge" : witness ? "Witness" : "Storage";
  return gateway ? `${kind} and ${pending ? "pending " : ""}gateway` : kind;
}

/** @param {Api.RosterInfo} roster */
export function conversionNotice({ usingSecret }) {
  const names = usingSecret.map(({ hostname, isGateway }) => `${hostname} (${isGateway ? "gateway" : "node"})`);
  return notice(
    "warn",
    "The cluster secret is still accepted, so machines cannot be invited yet. ",
    names.length > 0 && `Not in the roster: ${names.join(", ")}. `,
    manualLink("upgrading#convert-to-a-roster", "Finish the conversion"),
  );
}

/**
 * @param {string} text
 * @param {string} label
 * @param {string} key of the machine or invitation
 * @param {import("./cluster.js").View} view
 */
export function removalButton(text, label, key, { session, changed }) {
  // `data-key` makes `update` replace a button whose label stays while its invitation changes.
  const attributes = { "aria-label": label, "data-key": key };
  return mayCall(session, "RemoveMachine") && button(text, () => confirmRemoval(key, changed), "small", attributes);
}

/**
 * What a removed gateway could have left behind, for as long as the operator has not confirmed all of it.
 * @param {Api.ReviewInfo | null} review
 * @param {import("./cluster.js").View} view
 */
export function reviewCard(review, { changed }) {
  if (!review?.isOpen) return null;
  /** @type {(label: string, text: string, request: Api.ConfirmReview) => () => void} */
  const confirm = (label, text, request) => () =>
    ask({ title: `Confirm ${label}?`, text: h("p", {}, withCode(text)), action: "Confirm" }, async () => {
      await act("ConfirmReview", request);
      await changed();
    });
  const rows = review.items.map(({ id, description, advice, isPaused }) => [
    h("strong", {}, id),
    stateLabel(isPaused ? { tone: "info", text: "Paused" } : { tone: "warn", text: "Active" }),
    description,
    button("Confirm", confirm(id, advice, { items: [id] }), "small", { "aria-label": `Confirm ${id}`, "data-key": id }),
  ]);
  const text = [
    "A removed gateway could have created or changed any of these. Confirm those that you keep. ",
    manualLink("encryption#revoke-a-stolen-gateway"),
  ];
  const actions = button(
    "Confirm all",
    confirm("all items", "Everything resumes, and the review ends.", { all: true }),
  );
  return card(
    "Review",
    { text, actions },
    review.warnings.map((warning) => notice("warn", warning)),
    rows.length > 0 && table("Review", ["Item", "State", "Details", ""], rows),
  );
}

/**
 * @param {Api.Machine} machine
 * @returns {{tone: import("./ui.js").Tone, text: string}}
 */
function machineState({ removed, isUp, poolSize }) {
  if (removed) return REMOVED;
  if (typeof poolSize === "number") return { tone: isUp ? "good" : "info", text: `${poolSize} running` };
  return isUp ? { tone: "good", text: "Up" } : { tone: "bad", text: "Down" };
}

/**
 * The invitations, and the machines that have no row among the storage nodes.
 * @param {import("./cluster.js").View} view
 */
export function otherMachinesCard(view) {
  const { roster, status, gateways } = view;
  if (!roster) return null;
  const others = roster.machines.filter(({ node }) => !status.nodes.some(({ id }) => id === node));
  const machines = others.map((machine) => {
    const { name, zone, node, gateway, removed, poolSize } = machine;
    const own = typeof poolSize === "number" ? "This pool" : "This machine";
    const announced = gateways.find(({ id }) => id === gateway);
    return [
      h("span", { class: "row" }, h("strong", {}, name), gateway === roster.gatewayId && badge(own)),
      [
        stateLabel(machineState(machine)),
        announced && h("small", {}, announced.isUp ? `Version ${announced.version}` : lastSeen(announced)),
      ],
      typeof poolSize === "number" && zone === name ? "Any" : zone,
      typeof poolSize === "number" ? "Gateway pool" : kindOf(machine),
      !removed && removalButton("Remove", `Remove ${name}`, node ?? gateway ?? name, view),
    ];
  });
  const invitations = roster.invitations.map(({ id, name, zone, gateway, bridgeOnly, witness, expires, expired }) => [
    h("strong", {}, name),
    expired
      ? stateLabel({ tone: "warn", text: "Invitation expired" })
      : [stateLabel({ tone: "info", text: "Invited" }), h("small", {}, "Expires ", moment(expires))],
    zone,
    kindOf({ node: true, gateway, bridgeOnly, witness }),
    removalButton("Cancel", `Cancel the invitation for ${name}`, id, view),
  ]);
  const rows = [...machines, ...invitations];
  return (
    rows.length > 0 &&
    card(
      "Other machines",
      { text: "Machines without a storage node, and open invitations." },
      table("Other machines", ["Machine", "State", "Zone", "Kind", ""], rows),
    )
  );
}
