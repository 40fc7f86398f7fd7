// Admin tokens: credentials for the admin API, the command line and this console.

import { act, read } from "./api.js";
import { h, replace } from "./dom.js";
import { expiryChange, expiryField, expiryText } from "./expiry.js";
import { moment } from "./format.js";
import {
  ask,
  badge,
  button,
  choices,
  copyable,
  iconButton,
  input,
  manualLink,
  notice,
  pageHeader,
  say,
  show,
  table,
} from "./ui.js";

/** Scopes named in a row; the rest are counted. */
const NAMED_SCOPES = 4;
/** The gateway appends this to the names of `admin_token` and `metrics_token`. */
const CONFIGURED = " (from the configuration file)";

/** @type {(keyof Api.Endpoints["get"] | keyof Api.Endpoints["post"] | "Metrics")[]} */
const MONITORING = [
  "Metrics",
  "GetClusterHealth",
  "GetClusterStatus",
  "GetClusterStatistics",
  "GetClusterTopology",
  "GetClusterTraffic",
  "GetClusterLayout",
  "GetClusterLayoutHistory",
  "GetRoster",
  "GetEncryption",
  "GetNodeInfo",
  "ListWorkers",
  "ListBlockErrors",
  "ListEvents",
];

/** @type {Parameters<typeof choices>[2]} */
const PRESETS = [
  { value: "all", title: "Full access", text: "Everything, including objects and secret keys.", icon: "shield" },
  { value: "monitoring", title: "Monitoring", text: "Reads health, metrics and events. Changes nothing.", icon: "eye" },
  { value: "custom", title: "Custom", text: "Only the endpoints that you list.", icon: "list" },
];

/** @param {string} text */
function parseScope(text) {
  const scope = text.split(/[\s,]+/).filter(Boolean);
  if (!scope.length) throw new Error("The scope is empty. List at least one endpoint.");
  return scope;
}

/** @param {string[]} [scope] */
function scopeField(scope = []) {
  const hint = "Endpoints of the admin API separated by commas, such as ListBuckets, Metrics. * is everything.";
  return input({ name: "scope", label: "Scope", value: scope.join(", "), hint });
}

/** @param {string[]} scope */
function scopeCell(scope) {
  if (scope.includes("*")) return badge("Full access", "info", "shield");
  // Monitoring tokens from before release 0.3 lack these two.
  const names = new Set([...scope, "GetRoster", "GetEncryption"]);
  if (names.size === MONITORING.length && MONITORING.every((name) => names.has(name))) {
    return badge("Monitoring", "", "eye");
  }
  const more = scope.length - NAMED_SCOPES;
  const named = scope.slice(0, NAMED_SCOPES).map((name) => badge(name));
  return h("span", { class: "chips", title: scope.join(", ") }, named, more > 0 && h("small", {}, `and ${more} more`));
}

/** @param {() => Promise<void>} reload */
function createToken(reload) {
  const presets = choices("preset", "Access", PRESETS);
  const custom = scopeField();
  custom.hidden = true;
  presets.addEventListener("change", () => (custom.hidden = !presets.querySelector('[value="custom"]:checked')));
  const nameField = { name: "name", label: "Name", required: true, hint: "It appears in the event log." };
  const question = {
    title: "New admin token",
    fields: [nameField, presets, custom, expiryField()],
    action: "Create token",
  };
  ask(question, async ({ name, preset, scope: listed = "", expiration }) => {
    const scope = preset === "custom" ? parseScope(listed) : preset === "monitoring" ? MONITORING : ["*"];
    const token = await act("CreateAdminToken", { name, scope, ...expiryChange(expiration) });
    show(
      `Token ${token.name}`,
      notice("warn", "Save this secret now. It cannot be shown again, because the cluster stores only its hash."),
      copyable(token.secretToken ?? "", "the secret"),
    );
    await reload();
  });
}

/**
 * @param {Api.AdminToken} token
 * @param {string} id
 * @param {() => Promise<void>} reload
 */
function actions(token, id, reload) {
  const label = token.name || id;
  const edit = () => {
    const fields = [{ name: "name", label: "Name", value: token.name }, scopeField(token.scope), expiryField(token)];
    ask({ title: "Edit admin token", fields, action: "Save" }, async ({ name, scope = "", expiration }) => {
      await act("UpdateAdminToken", { name, scope: parseScope(scope), ...expiryChange(expiration, token) }, { id });
      await reload();
    });
  };
  const remove = () => {
    const text = "Programs and console sessions that use it lose access at once.";
    ask({ title: `Delete the token ${label}?`, text, action: "Delete token", kind: "danger" }, async () => {
      await act("DeleteAdminToken", undefined, { id });
      say("Token deleted.");
      await reload();
    });
  };
  return h(
    "div",
    { class: "row" },
    iconButton("edit", `Edit ${label}`, edit),
    iconButton("trash", `Delete ${label}`, remove),
  );
}

/** @type {import("./app.js").Page} */
export async function showTokens(place) {
  const list = h("div");
  const reload = async () => {
    const rows = (await read("ListAdminTokens")).map((token) => [
      [
        h("span", { class: "token-name" }, token.id ? token.name : token.name.replace(CONFIGURED, "")),
        h("small", {}, token.id ? h("code", {}, token.id) : "From the configuration file"),
      ],
      scopeCell(token.scope),
      moment(token.created) || h("span", { class: "soft" }, "Unknown"),
      expiryText(token),
      token.id && actions(token, token.id, reload),
    ]);
    replace(list, table("Admin tokens", ["Token", "Scope", "~Created", "Expires", ""], rows));
  };
  await reload();
  const text = [
    "Credentials for the admin API, the command line and this console. ",
    manualLink("admin-api#token-scopes"),
  ];
  const create = button("New token", () => createToken(reload), "main", { icon: "plus" });
  const rotate = manualLink("security#rotate-the-admin-token", "Rotate the admin token");
  place.append(
    pageHeader("Admin tokens", { text, actions: create }),
    list,
    h("p", { class: "soft" }, "A token from the configuration file is changed in that file, on each gateway. ", rotate),
  );
}
