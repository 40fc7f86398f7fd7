// The sign-in page: the command for a link, an admin token, an access key, or single sign-on.

import { ask } from "./api.js";
import { h, replace } from "./dom.js";
import { logo } from "./icons.js";
import { installation } from "./installation.js";
import { copyable, form, input, notice, segmented } from "./ui.js";

/** @type {Record<string, {label: string, fields: import("./ui.js").Field[]}>} */
const METHODS = {
  token: {
    label: "As an operator",
    fields: [
      {
        name: "token",
        label: "Admin token",
        type: "password",
        required: true,
        hint: "A token that was created for you, or the gateway's own.",
      },
    ],
  },
  key: {
    label: "With an access key",
    fields: [
      { name: "accessKeyId", label: "Access key ID", type: "username", required: true },
      {
        name: "secretAccessKey",
        label: "Secret access key",
        type: "password",
        required: true,
        hint: "You will see the buckets that this key can access.",
      },
    ],
  },
};

function linkHint() {
  return [
    h("p", {}, "For a link that signs you in, run this on the server:"),
    copyable(`${installation.isPackage ? "sudo " : ""}hayloft sign-in`, "the command"),
  ];
}

/**
 * @param {HTMLElement} place
 * @param {import("./app.js").Session} session
 * @param {string | undefined} reason why the user must sign in again
 * @param {() => Promise<void>} done called after signing in
 */
export function showSignIn(place, session, reason, done) {
  const method = session.accessKeyId ? "key" : "token";
  const current = h("div", { class: "stack" });
  /** @param {string} name */
  const choose = (name) => {
    const { label, fields = [] } = METHODS[name] ?? {};
    const submit = (/** @type {Record<string, string>} */ values) => ask("session", "POST", values).then(done);
    const link = name === "token" && session.hasAdminToken && linkHint();
    replace(current, link, form({ action: "Sign in", label }, fields.map(input), submit));
    current.querySelector("input")?.focus();
  };
  replace(
    place,
    h(
      "main",
      { class: "sign-in" },
      logo(),
      h("h1", {}, "Sign in to Hayloft"),
      reason && notice("info", reason),
      // A published port hides from the gateway that the browser is on the same machine.
      !(session.isPrivate || isSecureContext) &&
        notice("warn", "This connection does not use TLS. Anyone on the network path can read what you type."),
      h(
        "div",
        { class: "card" },
        session.singleSignOn && h("a", { class: "button", href: "sign-in" }, "Sign in with your account"),
        segmented(
          "Sign-in method",
          [
            ["token", "Operator"],
            ["key", "Access key"],
          ],
          method,
          choose,
        ),
        current,
      ),
    ),
  );
  document.title = "Sign in – Hayloft";
  choose(method);
}
