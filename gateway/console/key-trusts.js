// The identities that an access key trusts.

import { act, read } from "./api.js";
import { h } from "./dom.js";
import { ask, badge, button, card, copyable, iconButton, manualLink, messageOf, say, table } from "./ui.js";

/**
 * @param {string} accessKeyId
 * @param {() => Promise<void>} reload
 */
function addTrust(accessKeyId, reload) {
  /** @type {import("./ui.js").Field[]} */
  const fields = [
    { name: "issuer", label: "Issuer", required: true, placeholder: "https://token.actions.githubusercontent.com" },
    { name: "audience", label: "Audience", required: true, hint: "For users of this console, its client ID." },
    { name: "subject", label: "Subject", hint: "A * stands for any text, as in repo:acme/site:*" },
    { name: "group", label: "Or a group" },
    {
      name: "jwks",
      label: "Issuer's keys",
      type: "area",
      hint: "A JSON Web Key Set, if gateways cannot reach the issuer.",
    },
    { name: "allowWide", label: "Allow a trust that can include third parties", type: "checkbox" },
  ];
  ask({ title: "Trust an identity", fields, action: "Add trust" }, async (values) => {
    const [issuer = "", audience = "", subject, group, jwks] = fields.map(
      ({ name }) => values[name]?.trim() || undefined,
    );
    const rule = { issuer, audience, subject, group, jwks };
    const { warning } = await act("AddKeyTrust", { accessKeyId, rule, allowWide: Boolean(values.allowWide) });
    if (warning) say(warning, "bad");
    await reload();
  });
}

/**
 * @param {Api.KeyTrustInfo} trust
 * @param {() => Promise<void>} reload
 */
function row({ id, rule, isWide }, reload) {
  const name = rule.subject ?? `group ${rule.group}`;
  const question = { title: `Stop trusting ${name}?`, text: "Its sessions and their share links end at once." };
  const remove = () =>
    ask({ ...question, action: "Remove trust", kind: "danger" }, () =>
      act("RemoveKeyTrust", undefined, { id }).then(reload),
    );
  return [
    h("span", { class: "chips" }, h("code", {}, name), isWide && badge("wide", "warn")),
    [rule.issuer, (rule.jwks ?? rule.ca) && h("small", {}, rule.jwks ? "With given keys" : "With a private CA")],
    rule.audience,
    iconButton("trash", `Remove the trust of ${name}`, remove),
  ];
}

/**
 * @param {string} accessKeyId
 * @param {() => Promise<void>} reload
 */
export async function trustsCard(accessKeyId, reload) {
  const text = ["Pods, CI jobs and users that act as this key without its secret. ", manualLink("applications")];
  /** @param {Api.KeyTrustInfo[]} trusts */
  const list = (trusts) =>
    trusts.length > 0 && [
      table(
        "Trusted identities",
        ["Identity", "Issuer", "Audience", ""],
        trusts.map((trust) => row(trust, reload)),
      ),
      copyable(`AWS_ROLE_ARN=arn:aws:iam::000000000000:role/${accessKeyId}`, "the role"),
    ];
  const content = await read("ListKeyTrusts", { accessKeyId }).then(list, (error) =>
    h("p", { class: "soft" }, `Unknown: ${messageOf(error)}`),
  );
  const actions = button("Trust an identity", () => addTrust(accessKeyId, reload), "", { icon: "plus" });
  return card("Trusted identities", { text, actions }, content);
}
