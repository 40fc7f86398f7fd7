// The Lifecycle and CORS tabs: lists of rules, with a form for one rule.

import { editDocument } from "./bucket-documents.js";
import { h } from "./dom.js";
import * as rules from "./rules.js";
import { ask, badge, button, card, empty, iconButton, input, manualLink, say, table } from "./ui.js";

/** @typedef {import("./bucket-model.js").Bucket} Bucket */
/** @typedef {import("./ui.js").Content} Content */
/** @typedef {import("./rules.js").Values} Values */

/**
 * @template {{ID?: string}} Rule
 * @typedef {object} RuleKind
 * @property {string} setting its name in S3
 * @property {string} element the name of its list of rules
 * @property {string} title
 * @property {Content} text
 * @property {[import("./icons.js").IconName, string, string]} none the empty state
 * @property {string[]} heads
 * @property {(rule: Rule) => Content[]} cells
 * @property {Values} defaults
 * @property {(values: Values) => Node[]} fields
 * @property {(rule: Rule) => Values} toValues
 * @property {(values: Values) => Rule} fromValues
 * @property {(rule: Rule) => unknown} normalize
 */

/**
 * Whether a rule comes out of its form unchanged. Any other is edited as JSON, so that no part of it is lost.
 * @template {{ID?: string}} Rule
 * @param {RuleKind<Rule>} kind
 * @param {Rule} rule
 */
function fitsForm(kind, rule) {
  const element = h("form", {}, kind.fields(kind.toValues(rule)));
  const values = Object.fromEntries([...new FormData(element)].map(([name, value]) => [name, String(value)]));
  try {
    return rules.isSameDocument(kind.normalize(kind.fromValues(values)), kind.normalize(rule));
  } catch {
    return false;
  }
}

/**
 * @template {{ID?: string}} Rule
 * @param {Bucket} bucket
 * @param {RuleKind<Rule>} kind
 * @param {Rule[]} all
 */
function rulesCard(bucket, kind, all) {
  const save = (/** @type {Rule[]} */ list) => bucket.put(kind.setting, list.length ? { [kind.element]: list } : null);
  const editJson = () => editDocument(bucket, kind.setting, kind.title);
  /** @type {(title: string, values: Values, act: (rule: Rule) => unknown) => void} */
  const form = (title, values, act) => {
    const dialog = ask({ title, fields: kind.fields(values), action: "Save rule" }, async (entered) => {
      await act(kind.fromValues(entered));
    });
    dialog.classList.add("wide");
  };
  const rows = all.map((rule, index) => {
    const name = rule.ID || `Rule ${index + 1}`;
    const edit = () => {
      if (fitsForm(kind, rule))
        return form(`Edit ${name}`, kind.toValues(rule), (changed) => save(all.with(index, changed)));
      say("The form cannot show all of this rule, so it opens as JSON.");
      editJson();
    };
    const remove = () =>
      ask({ title: `Delete ${name}?`, action: "Delete rule", kind: "danger" }, () => save(all.toSpliced(index, 1)));
    const actions = h(
      "div",
      { class: "row" },
      iconButton("edit", `Edit ${name}`, edit),
      iconButton("trash", `Delete ${name}`, remove),
    );
    return [h("strong", {}, name), ...kind.cells(rule), actions];
  });
  const add = () => form("Add rule", kind.defaults, (rule) => save([...all, rule]));
  const actions = [button("Edit as JSON", editJson), button("Add rule", add, "main", { icon: "plus" })];
  const element = card(
    kind.title,
    { text: kind.text, actions },
    rows.length ? table(kind.title, ["Rule", ...kind.heads, ""], rows) : empty(...kind.none),
  );
  element.classList.add("rules");
  return element;
}

/** @param {string[]} texts */
function lines(texts) {
  return h(
    "ul",
    { class: "plain" },
    texts.map((text) => h("li", {}, text)),
  );
}

/**
 * Makes the fields of a form with these values.
 * @param {Values} values
 * @returns {(name: string, label: string, more?: Partial<import("./ui.js").Field>) => HTMLElement}
 */
function fieldsWith(values) {
  return (name, label, more = {}) =>
    input({
      name,
      label,
      ...(more.type === "checkbox" ? { checked: Boolean(values[name]) } : { value: values[name] }),
      ...more,
    });
}

/**
 * @param {string} legend
 * @param {...HTMLElement} fields
 */
function group(legend, ...fields) {
  return h("fieldset", { class: "rule-group" }, h("legend", {}, legend), h("div", { class: "rule-fields" }, fields));
}

/**
 * @param {Values} values
 * @param {boolean} hasCoding
 */
function lifecycleFields(values, hasCoding) {
  const field = fieldsWith(values);
  const days = { type: "number", placeholder: "Never" };
  const hint = "Without a size filter, objects under 128 KiB stay standard.";
  const transitions = group(
    "Coded storage class: survives one loss, not two",
    field("codedDays", "Convert objects after days", { ...days, hint }),
    field("oldCodedDays", "Convert noncurrent versions after days", days),
  );
  return [
    h(
      "div",
      { class: "rule-fields" },
      field("id", "Rule name", { placeholder: "Optional" }),
      field("enabled", "Enabled", { type: "checkbox" }),
    ),
    group(
      "Apply to",
      field("prefix", "Prefix", { placeholder: "All objects" }),
      field("tags", "Tags", { placeholder: "key=value, key=value" }),
      field("larger", "Larger than", { placeholder: "Any size" }),
      field("smaller", "Smaller than", { placeholder: "Any size" }),
    ),
    group(
      "Current objects",
      field("days", "Expire after days", days),
      field("date", "Or expire from this date", { type: "date" }),
    ),
    group(
      "Noncurrent versions",
      field("noncurrentDays", "Delete permanently after days", days),
      field("keep", "But keep this many of the newest", { type: "number", placeholder: "None" }),
    ),
    ...(hasCoding ? [transitions] : []),
    group(
      "Cleanup",
      field("abortDays", "Abort incomplete uploads after days", days),
      field("markers", "Remove expired delete markers", { type: "checkbox" }),
    ),
  ];
}

/** @param {Bucket} bucket */
export function lifecycleTab(bucket) {
  /** @type {RuleKind<import("./rules.js").LifecycleRule>} */
  const kind = {
    setting: "lifecycle",
    element: "Rule",
    title: "Lifecycle rules",
    text: ["Rules are applied when you save them, and then once a day. ", manualLink("backups#lifecycle-rules")],
    none: [
      "clock",
      "No lifecycle rules",
      "Objects, noncurrent versions and incomplete uploads are kept until you delete them.",
    ],
    heads: ["Applies to", "Actions", "Status"],
    cells: (rule) => [
      lines(rules.describeScope(rule)),
      lines(rules.describeActions(rule)),
      rule.Status === "Enabled" ? badge("enabled", "good") : badge("disabled"),
    ],
    defaults: { enabled: "on" },
    fields: (values) => lifecycleFields(values, Boolean(bucket.info.hasCoding)),
    toValues: rules.lifecycleValues,
    fromValues: rules.lifecycleRule,
    normalize: rules.normalizeLifecycle,
  };
  return rulesCard(bucket, kind, bucket.settings.lifecycle?.Rule ?? []);
}

/** @param {Values} values */
function corsFields(values) {
  const field = fieldsWith(values);
  const methods = rules.METHODS.map((method) => field(method, method, { type: "checkbox" }));
  return [
    field("origins", "Allowed origins", {
      required: true,
      placeholder: "https://app.example.org",
      hint: "Separate several with commas. * allows all.",
    }),
    h("fieldset", {}, h("legend", {}, "Allowed methods"), h("div", { class: "row methods" }, methods)),
    h(
      "div",
      { class: "rule-fields" },
      field("headers", "Allowed headers", { hint: "Request headers that pages may send." }),
      field("exposed", "Exposed headers", { hint: "Multipart uploads need ETag." }),
      field("maxAge", "Max age in seconds", { type: "number", placeholder: "Browser default" }),
      field("id", "Rule name", { placeholder: "Optional" }),
    ),
  ];
}

/** @param {Bucket} bucket */
export function corsTab(bucket) {
  /** @type {RuleKind<import("./rules.js").CorsRule>} */
  const kind = {
    setting: "cors",
    element: "CORSRule",
    title: "CORS rules",
    text: "Let pages of other origins use this bucket from a browser. The first matching rule applies.",
    none: ["globe", "No CORS rules", "Browsers block requests to this bucket from scripts of other origins."],
    heads: ["Origins", "Methods", "Headers"],
    cells: (rule) => [
      lines(rule.AllowedOrigin),
      rule.AllowedMethod.join(", "),
      rule.AllowedHeader?.join(", ") ?? "none",
    ],
    defaults: { GET: "on", HEAD: "on", headers: "*", exposed: "ETag" },
    fields: corsFields,
    toValues: rules.corsValues,
    fromValues: rules.corsRule,
    normalize: rules.normalizeCors,
  };
  return rulesCard(bucket, kind, bucket.settings.cors?.CORSRule ?? []);
}
