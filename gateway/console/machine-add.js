// "Add a machine": creates an invitation, shows its join command, and follows the machine until it has joined.

import { act, read } from "./api.js";
import { h, replace, update } from "./dom.js";
import { moment, shellWord } from "./format.js";
import { readHealth } from "./health.js";
import { composeFile } from "./installation.js";
import { nextSteps, recoveryKeyCommand } from "./machines.js";
import { routeText, zonesOf } from "./nodes.js";
import { ask, choices, copyable, manualLink, messageOf, notice, poll, segmented, show, warningList } from "./ui.js";

const WATCH_INTERVAL = 2000;

/** @type {Parameters<typeof choices>[2]} */
const KINDS = [
  { value: "storage", title: "Storage", text: "Holds copies of the data. It needs no open port.", icon: "node" },
  {
    value: "witness",
    title: "Witness",
    text: "A small third site that keeps two sites writable. The data survives one loss, not two.",
    icon: "eye",
  },
  {
    value: "bridge",
    title: "Bridge only",
    text: "Connects machines that have no open port, and holds no data. It needs an open port.",
    icon: "link",
  },
  {
    value: "gateway",
    title: "Storage and gateway",
    text: "Also serves S3 and this console. You need the recovery key.",
    icon: "gateway",
  },
];

const CIPHERTEXT_ONLY =
  "The machine stores encrypted data and gets no key. Its host sees names, sizes and times, but no contents and no secrets. With modified software, it could delete data or bring back earlier states.";

/** @type {Record<Api.EncryptionState, string>} */
const STORAGE_EXPOSURE = {
  off: "This cluster is not encrypted. Once the machine is in the layout, its host can read the objects stored there and all S3 secret keys, and could destroy data.",
  converting:
    "Until the conversion has finished, its host can read the data that is not yet encrypted, including S3 secret keys, and could destroy data.",
  on: CIPHERTEXT_ONLY,
  rotating: CIPHERTEXT_ONLY,
};

/**
 * What the person who hosts the machine can see.
 * @param {Api.CreatedInvitation} invitation
 */
function exposure({ gateway, bridgeOnly, encryption = "off" }) {
  const text = gateway
    ? "Anyone who controls a gateway can read, change and delete all data."
    : bridgeOnly
      ? "Its host sees the members' names and addresses and the amount of traffic, but no objects or keys."
      : STORAGE_EXPOSURE[encryption];
  return h("p", {}, h("strong", {}, "What the host can see. "), text, " ", manualLink("security", "Security model"));
}

/**
 * The ways in which the new machine can join, with that of this installation first.
 * @param {import("./app.js").Session} session
 * @param {Api.CreatedInvitation} invitation
 */
function joinCommands({ isPackage, image }, invitation) {
  const { token, bridgeOnly } = invitation;
  const ports = bridgeOnly ? "-p 3901:3901 -e HAYLOFT_PUBLIC_ADDRESS=HOST " : "";
  const getImage =
    !image.includes("/") &&
    h("p", {}, "The machine needs the image first. ", manualLink("guide/three-homes#invite-your-friends", "Send it"));
  /** @type {Record<string, import("./ui.js").Content>} */
  const ways = {
    Docker: [
      h("p", {}, "Run this on the new machine:"),
      copyable(
        `docker run -d --name hayloft --restart unless-stopped -v hayloft:/data ${ports}-e HAYLOFT_JOIN_TOKEN=${token} ${image}`,
        "the join command",
      ),
      getImage,
    ],
    Compose: [
      h("p", {}, "Paste this into a new project or stack of a NAS's container manager:"),
      copyable(composeFile(image, invitation), "the Compose file"),
      getImage,
    ],
    Package: [
      h(
        "p",
        {},
        manualLink("installation#install-the-program", "Install Hayloft"),
        " on the new machine, and run this there:",
      ),
      copyable(`sudo hayloft join ${token}${bridgeOnly ? " --public-address HOST" : ""}`, "the join command"),
    ],
  };
  const first = isPackage ? "Package" : "Docker";
  const current = h("div", { class: "stack" });
  /** @param {string} name */
  const choose = (name) => {
    replace(current, ways[name]);
    current.querySelectorAll("a").forEach((link) => (link.target = "_blank"));
  };
  choose(first);
  const options = Object.keys(ways).map((name) => /** @type {[string, string]} */ ([name, name]));
  return [h("div", {}, segmented("Installation", options, first, choose)), current];
}

/**
 * @param {import("./app.js").Session} session
 * @param {Api.CreatedInvitation} invitation
 */
function instructions(session, invitation) {
  const { name, zone, gateway, bridgeOnly, witness, expires, replaces, warnings } = invitation;
  const invite = `hayloft invite ${shellWord(name)}${zone === name ? "" : ` --zone=${shellWord(zone)}`} --gateway`;
  const commands = gateway
    ? [...recoveryKeyCommand("Inviting a gateway", invite), h("p", {}, "It prints the command for the new machine.")]
    : [
        ...joinCommands(session, invitation),
        bridgeOnly && h("p", {}, "Replace ", h("code", {}, "HOST"), " with the machine's public name or IP address."),
        witness &&
          h(
            "p",
            {},
            "A witness holds all metadata, including objects up to 16 KiB. Its spool gets half of its free space, or the size given with ",
            h("code", {}, "--capacity"),
            ". ",
            manualLink("witness#size-the-spool", "Size the spool"),
          ),
        h(
          "p",
          {},
          h("strong", {}, "Copy it now: it is not shown again. "),
          "It admits one machine and expires ",
          moment(expires),
          ". Send it privately.",
          replaces.length > 0 && ` The earlier invitation for ${name} is cancelled.`,
        ),
      ];
  return h("div", { class: "stack invitation" }, commands, warningList(warnings), exposure(invitation));
}

/**
 * How far the invited machine has come. `isOpen` says whether the instructions still apply.
 * @param {import("./app.js").Session} session
 * @param {Api.CreatedInvitation} invitation
 * @returns {Promise<{isOpen: boolean, content: import("./ui.js").Content}>}
 */
async function progressOf(session, { id, name, gateway, replacedNodes = [] }) {
  const roster = await read("GetRoster");
  const machine = roster.machines.find(
    (member) => member.name === name && !member.removed && !replacedNodes.includes(member.node ?? ""),
  );
  // A gateway may be invited to a machine that is a member already.
  if (!machine || (gateway && !machine.gateway)) {
    const listed = roster.invitations.find((open) => open.id === id);
    // An invitation for a gateway has no ID here, because the command line creates it.
    if (!id || (listed && !listed.expired)) return { isOpen: true, content: waiting(name) };
    const text = `The invitation ${listed ? "has expired" : "was cancelled"}. Add the machine again for a new one.`;
    return { isOpen: false, content: notice("warn", text) };
  }
  const [status, health] = await Promise.all([read("GetClusterStatus"), readHealth()]);
  const node = zonesOf(status.nodes, health, [])
    .flatMap((zone) => zone.nodes)
    .find((candidate) => candidate.id === machine.node);
  const state = node?.state.isUp
    ? `${routeText(node.id, status)}.`
    : [
        "Waiting for its node to connect. ",
        manualLink("troubleshooting#a-node-is-down-or-does-not-join", "Troubleshooting"),
      ];
  const joined = notice(node?.state.isUp ? "good" : "info", h("strong", {}, `${name} has joined. `), state);
  return { isOpen: false, content: [joined, nextSteps(session, status)] };
}

/** @param {string} name */
function waiting(name) {
  return notice("info", `Waiting for ${name} to join. You can close this dialog.`);
}

/**
 * @param {import("./app.js").Session} session
 * @param {Api.CreatedInvitation} invitation
 */
function follow(session, invitation) {
  const steps = instructions(session, invitation);
  // Navigating closes the dialog, and the token would be lost.
  steps.querySelectorAll("a").forEach((link) => (link.target = "_blank"));
  const progress = h("div", { class: "stack", role: "status" }, waiting(invitation.name));
  const dialog = show(`Add ${invitation.name}`, steps, progress);
  const stop = poll(WATCH_INTERVAL, async () => {
    try {
      const { isOpen, content } = await progressOf(session, invitation);
      steps.hidden = !isOpen;
      update(progress, content);
    } catch (error) {
      update(progress, notice("warn", `The machine's state is unknown. ${messageOf(error)}`));
    }
  });
  dialog.addEventListener("close", stop);
}

/**
 * @param {import("./app.js").Session} session
 * @param {() => Promise<unknown>} changed
 */
export function addMachine(session, changed) {
  const fields = [
    { name: "name", label: "Name", required: true, hint: "Letters, digits, hyphens, underscores and dots." },
    { name: "zone", label: "Zone", hint: "The site, such as a home. The default is the machine's name." },
    choices("kind", "Kind", KINDS),
  ];
  ask({ title: "Add a machine", fields, action: "Continue" }, async ({ name = "", zone = "", kind }) => {
    const gateway = kind === "gateway";
    const request = {
      name: name.trim(),
      zone: zone.trim() || undefined,
      bridgeOnly: kind === "bridge",
      witness: kind === "witness",
    };
    follow(session, await act("CreateInvitation", { ...request, gateway, dryRun: gateway }));
    // The join command must be shown even if the page cannot be redrawn.
    changed().catch(console.warn);
  });
}

/**
 * @param {import("./app.js").Session} session
 * @param {string} name of a machine that is down
 */
export function replaceMachine(session, name) {
  const text = "A new machine gets its name and role, and refills from the others. The lost one is removed after that.";
  ask({ title: `Replace ${name}?`, text, action: "Create invitation" }, async () =>
    follow(session, await act("CreateInvitation", { name, replace: true })),
  );
}
