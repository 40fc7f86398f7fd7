// Admin tokens: credentials for the admin API and this console.

import { act, read } from "./api.js";
import { ask, button, copyable, h, say, show, table } from "./dom.js";
import { moment } from "./format.js";

/** @typedef {{id?: string, name: string, created?: string, expiration?: string, expired: boolean, scope: string[]}} Token */

/** @type {import("./app.js").Page} */
export async function showTokens(place) {
  const list = h("div");
  /** @param {Token} token */
  const remove = ({ id = "", name }) => () => ask({
    title: `Delete the token ${name || id}?`,
    text: "Programs and console sessions that use it are refused from then on.",
    action: "Delete",
    kind: "danger",
  }, async () => {
    await act("DeleteAdminToken", undefined, { id });
    say("Token deleted.");
    await reload();
  });
  const reload = async () => {
    /** @type {Token[]} */
    const tokens = await read("ListAdminTokens");
    const rows = tokens.map((token) => [
      token.name,
      token.id ? h("code", {}, token.id) : "",
      token.scope.includes("*") ? "everything" : token.scope.join(", "),
      moment(token.created),
      token.expired ? h("span", { class: "bad" }, "expired") : token.expiration ? moment(token.expiration) : "never",
      token.id ? button("Delete", remove(token), "quiet", { "aria-label": `Delete ${token.name} (${token.id})` }) : "",
    ]);
    list.replaceChildren(table("Admin tokens", ["Name", "Id", "Scope", "Created", "Expires", ""], rows));
  };
  const create = () => ask({
    title: "New admin token",
    fields: [
      { name: "name", label: "Name", required: true, hint: "It appears in the event log." },
      { name: "scope", label: "Scope", value: "*", required: true, hint: "Endpoints of the admin API, separated by commas, such as GetClusterHealth, Metrics. * is everything." },
      { name: "expiration", label: "Expires on", type: "date", hint: "Empty: never." },
    ],
    action: "Create",
  }, async ({ name, scope = "", expiration }) => {
    const expiry = expiration ? { expiration: `${expiration}T00:00:00Z` } : {};
    const token = await act("CreateAdminToken", { name, scope: scope.split(/[\s,]+/).filter(Boolean), ...expiry });
    show(`Token ${token.name}`, h("p", {}, "Save this secret now; it is not shown again."), copyable(token.secretToken, "the secret"));
    await reload();
  });
  await reload();
  place.append(
    h("div", { class: "row" }, h("h1", {}, "Admin tokens"), button("New token", create, "main")),
    h("p", { class: "soft" }, "A token from the configuration file is changed in that file, on each gateway."),
    list,
  );
}
