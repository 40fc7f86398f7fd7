// Settings that are edited as documents: the Policy tab, and a dialog for any other setting.

import { Refused } from "./api.js";
import { h } from "./dom.js";
import { Editor } from "./editor.js";
import { formatJson } from "./json.js";
import { templates, withStatements } from "./policy.js";
import { ask, button, card, complain, form, manualLink, notice, show } from "./ui.js";

/** @typedef {import("./bucket-model.js").Bucket} Bucket */

/** @type {Record<string, unknown>} */
const EXAMPLES = {
  acl: { Canned: "private" },
  ownershipControls: { Rules: [{ ObjectOwnership: "BucketOwnerEnforced" }] },
  encryption: { Rules: [{ ApplyServerSideEncryptionByDefault: { SSEAlgorithm: "AES256" } }] },
  tagging: { TagSet: [{ Key: "team", Value: "photos" }] },
  requestPayment: { Payer: "BucketOwner" },
};

/**
 * Saves an editor's text. If it is invalid, the editor shows why.
 * @param {Bucket} bucket
 * @param {string} name
 * @param {Editor} editor
 * @returns {Promise<boolean>} whether it was saved
 */
async function save(bucket, name, editor) {
  if (!editor.validate()) return false;
  const text = editor.value.trim();
  try {
    await bucket.put(name, !text ? null : name === "policy" || editor.isXml ? text : JSON.parse(text));
    return true;
  } catch (error) {
    if (!(error instanceof Refused && error.status === 400)) throw error;
    editor.showRefusal(error.message);
    return false;
  }
}

/**
 * @param {Bucket} bucket
 * @param {string} name the setting's name in S3
 * @param {string} title
 */
export function editDocument(bucket, name, title) {
  const pretty = (/** @type {unknown} */ value) => (value ? JSON.stringify(value, null, 2) : "");
  const editor = new Editor(title, pretty(bucket.settings[name]), pretty(EXAMPLES[name]));
  const text = h(
    "p",
    { class: "soft" },
    "JSON as the AWS CLI takes it, or S3's XML. An empty document removes the setting.",
  );
  const buttons = button("Format", () => editor.format());
  const dialog = show(
    title,
    form({ action: "Save", buttons }, [text, editor.element], async () => {
      if (await save(bucket, name, editor)) dialog.close();
    }),
  );
}

/** @param {Bucket} bucket */
export function policyTab(bucket) {
  const { policy } = bucket.settings;
  const stored = policy?.Policy.trim() ?? "";
  const editor = new Editor(
    "Bucket policy",
    stored.includes("\n") ? stored : formatJson(stored),
    "No policy. Paste one here, or add a template.",
  );
  const choices = templates(policy?.Bucket ?? bucket.name, bucket.info.keys[0]?.accessKeyId ?? "ACCESS_KEY_ID");
  const options = [...choices.keys()].map((title) => h("option", {}, title));
  const menu = h("select", { "aria-label": "Add a template" }, h("option", { value: "" }, "Add a template…"), options);
  menu.addEventListener("change", () => {
    const statements = choices.get(menu.value);
    menu.value = "";
    try {
      if (statements && editor.validate()) editor.value = withStatements(editor.value, statements);
    } catch (error) {
      complain(error);
    }
  });
  const question = {
    title: "Delete the bucket policy?",
    text: bucket.isProtected
      ? "This ends the bucket's protection: its keys can then delete versions permanently."
      : "What it allows and what it denies both end. Key rights stay.",
    action: "Delete policy",
    kind: "danger",
  };
  const remove = () => ask(question, () => bucket.put("policy", null));
  const body = form({ action: "Save policy" }, editor.element, () =>
    policy && !editor.value.trim() ? remove() : save(bucket, "policy", editor),
  );
  body.querySelector(".form-actions")?.append(...(policy ? [button("Delete policy", remove, "danger")] : []));
  const text = [
    "Allows or denies S3 actions. A Deny wins over everything else. ",
    manualLink("access-control#bucket-policies"),
  ];
  return card(
    "Bucket policy",
    { text, actions: [menu, button("Format", () => editor.format())] },
    bucket.isProtected &&
      notice(
        "info",
        "This policy protects the bucket. Removing its denial of s3:DeleteObjectVersion ends the protection.",
      ),
    body,
  );
}
