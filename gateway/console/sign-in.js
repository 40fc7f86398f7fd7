// The sign-in page: an admin token, an access key, or single sign-on.

import { ask } from "./api.js";
import { h, replace } from "./dom.js";
import { logo } from "./icons.js";
import { form, input, notice, segmented } from "./ui.js";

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
        hint: [
          "Use ",
          h("code", {}, "admin_token"),
          " from the gateway's configuration, or a token that was created for you.",
        ],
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

/**
 * @param {HTMLElement} place
 * @param {import("./app.js").Session} session
 * @param {boolean} hasEnded whether that session ended while in use
 * @param {() => Promise<void>} done called after signing in
 */
export function showSignIn(place, session, hasEnded, done) {
  const method = session.accessKeyId ? "key" : "token";
  const current = h("div");
  /** @param {string} name */
  const choose = (name) => {
    const { label, fields = [] } = METHODS[name] ?? {};
    const submit = (/** @type {Record<string, string>} */ values) => ask("session", "POST", values).then(done);
    replace(current, form({ action: "Sign in", label }, fields.map(input), submit));
    current.querySelector("input")?.focus();
  };
  replace(
    place,
    h(
      "main",
      { class: "sign-in" },
      logo(),
      h("h1", {}, "Sign in to Hayloft"),
      hasEnded && notice("info", "Your session has ended. Sign in again."),
      !session.isPrivate &&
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
