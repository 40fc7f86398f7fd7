// Components that all pages share. Their styles are in `styles/`.

import { Refused } from "./api.js";
import { h } from "./dom.js";
import { icon } from "./icons.js";
import { command } from "./installation.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {Child | Child[]} Content */
/** @typedef {import("./icons.js").IconName} IconName */
/** @typedef {"good" | "warn" | "bad" | "info"} Tone */

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/**
 * The top of a page, with its only `h1`.
 * @param {Content} title
 * @param {{text?: Content, crumbs?: [string, string][], badges?: Content, actions?: Content}} [parts]
 *   `crumbs`: the pages above this one, as text and address
 */
export function pageHeader(title, { text, crumbs, badges, actions } = {}) {
  const links = crumbs?.map(([name, href]) => h("a", { href }, name));
  return h(
    "div",
    { class: "page-header" },
    links && h("nav", { class: "crumbs", "aria-label": "Breadcrumbs" }, links),
    h("div", { class: "title" }, h("h1", {}, title), badges),
    actions && h("div", { class: "row actions" }, actions),
    text && h("p", { class: "soft" }, text),
  );
}

/**
 * A titled section. A table among its children reaches to its edges.
 * @param {string} title
 * @param {{text?: Content, actions?: Content}} parts
 * @param {...Content} children
 */
export function card(title, { text, actions }, ...children) {
  const heading = h("div", {}, h("h2", {}, title), text && h("p", { class: "soft" }, text));
  const head = h("div", { class: "card-head" }, heading, actions && h("div", { class: "row" }, actions));
  return h("section", { class: "card" }, head, ...children);
}

/**
 * Tabs are links, so each has its own address.
 * @param {string} label
 * @param {{title: string, href: string, current?: boolean}[]} items
 */
export function tabs(label, items) {
  const links = items.map(({ title, href, current }) => h("a", { href, "aria-current": current && "page" }, title));
  return h("nav", { class: "tabs", "aria-label": label }, links);
}

/**
 * Buttons of which one is pressed, such as a filter.
 * @param {string} label
 * @param {[string, string, IconName?][]} options value, text and icon
 * @param {string} initial
 * @param {(value: string) => void} change
 */
export function segmented(label, options, initial, change) {
  const buttons = options.map(([value, text, name]) => {
    const element = h(
      "button",
      { type: "button", "aria-pressed": String(value === initial) },
      name && icon(name),
      text,
    );
    element.addEventListener("click", () => {
      buttons.forEach((other) => other.setAttribute("aria-pressed", String(other === element)));
      change(value);
    });
    return element;
  });
  return h("div", { class: "segmented", role: "group", "aria-label": label }, buttons);
}

/**
 * @param {string} text
 * @param {Tone | ""} [tone]
 * @param {IconName} [name]
 */
export function badge(text, tone = "", name) {
  return h("span", { class: `badge ${tone}` }, name && icon(name), text);
}

/**
 * A message that stays on the page.
 * @param {Tone} tone
 * @param {...Content} content
 */
export function notice(tone, ...content) {
  return h("div", { class: `notice ${tone}` }, icon(tone), h("div", {}, ...content));
}

/**
 * Takes the place of a list without items.
 * @param {IconName} name
 * @param {string} title
 * @param {Content} [text]
 * @param {...Content} actions
 */
export function empty(name, title, text, ...actions) {
  const row = actions.length > 0 && h("div", { class: "row" }, ...actions);
  return h("div", { class: "empty" }, icon(name), h("strong", {}, title), text && h("p", {}, text), row);
}

/** Takes the place of content that is on its way. */
export function loading() {
  const bars = [h("i"), h("i"), h("i")];
  return h("div", { class: "loading", role: "status" }, h("span", { class: "unseen" }, "Loading"), bars);
}

/**
 * Takes the place of content that could not be loaded.
 * @param {unknown} error
 * @param {() => unknown} retry
 */
export function failure(error, retry) {
  const text = h("span", { role: "alert" }, messageOf(error));
  if (error instanceof Refused && error.status === 403) return empty("lock", "No access", text);
  return empty("warn", "This could not be loaded", text, button("Try again", retry, "", { icon: "refresh" }));
}

/**
 * Names with their values. Pairs that are `false` or `null` are left out.
 * @param {([string, Content] | false | null | undefined)[]} pairs
 */
export function facts(pairs) {
  const items = pairs.flatMap((pair) => (pair ? [h("dt", {}, pair[0]), h("dd", {}, pair[1])] : []));
  return h("dl", { class: "facts" }, items);
}

/**
 * A link to the built-in manual.
 * @param {string} target a file of `deploy/docs` without `.md`, and optionally a heading: `layout#add-a-node`
 * @param {string} [text]
 */
export function manualLink(target, text = "Manual") {
  return h("a", { class: "manual-link", href: `#/manual/${target.replace("#", "?section=")}` }, icon("manual"), text);
}

/**
 * A message from the gateway, with its `commands` as code.
 * @param {string} text
 */
export function withCode(text) {
  return text.split("`").map((part, i) => (i % 2 ? h("code", {}, command(part)) : part));
}

/**
 * The gateway's warnings as one notice, if there are any.
 * @param {string[]} warnings
 */
export function warningList(warnings) {
  return (
    warnings.length > 0 &&
    notice(
      "warn",
      warnings.map((text) => h("p", {}, withCode(text))),
    )
  );
}

/**
 * A table. On a phone, each row becomes its first cell with the others flowing below it.
 * @param {string} caption
 * @param {string[]} heads a leading `>` aligns a column of numbers, a leading `~` hides a column on phones,
 *   and an empty head marks the column of actions
 * @param {Content[][]} rows
 */
export function table(caption, heads, rows) {
  const names = heads.map((head) => head.replace(/^[>~]+/, ""));
  const classes = heads.map((head) =>
    [/^~?>/.test(head) && "figure", /^>?~/.test(head) && "wide-only", !head && "actions"].filter(Boolean).join(" "),
  );
  const top = names.map((name, i) =>
    h("th", { scope: "col", class: classes[i] }, name || h("span", { class: "unseen" }, "Actions")),
  );
  /** @param {Content[]} row */
  const cells = (row) => row.map((cell, i) => h("td", { class: classes[i], "data-label": names[i] }, cell));
  const body = rows.map((row) => h("tr", {}, cells(row)));
  return h(
    "table",
    { class: "stacking" },
    h("caption", { class: "unseen" }, caption),
    h("thead", {}, h("tr", {}, top)),
    h("tbody", {}, body),
  );
}

/**
 * Shows a toast, which screen readers announce.
 * @param {string} text
 * @param {"good" | "bad"} [tone]
 */
export function say(text, tone = "good") {
  const toast = h("div", { class: "toast" }, icon(tone, tone), h("span", {}, text));
  const place = /** @type {HTMLElement} */ (document.getElementById("toasts"));
  place.append(toast);
  // Showing it again puts it above dialogs that have opened since.
  place.hidePopover();
  place.showPopover();
  setTimeout(() => toast.remove(), tone === "bad" ? 12000 : 5000);
}

/** @param {unknown} error */
export function complain(error) {
  say(messageOf(error), "bad");
}

/**
 * A button that is disabled while its action runs, and shows a toast if the action fails.
 * @param {string} text
 * @param {() => unknown} action
 * @param {string} [kind] any of `main`, `danger`, `quiet`, `link` and `small`
 * @param {{icon?: IconName} & Record<string, unknown>} [more] an icon, and attributes
 */
export function button(text, action, kind = "", { icon: name, ...attributes } = {}) {
  const element = h("button", { type: "button", class: kind, ...attributes }, name && icon(name), text);
  element.addEventListener("click", async () => {
    try {
      const result = action();
      // Disabling takes the focus away, so a dialog could not give it back.
      if (!(result instanceof Promise)) return;
      element.disabled = true;
      await result.finally(() => (element.disabled = false));
    } catch (error) {
      complain(error);
    }
  });
  return element;
}

/**
 * A button that shows only an icon.
 * @param {IconName} name
 * @param {string} label
 * @param {() => unknown} action
 * @param {string} [kind]
 */
export function iconButton(name, label, action, kind = "quiet") {
  return button("", action, `square ${kind}`, { icon: name, "aria-label": label, title: label });
}

/**
 * @param {string} label
 * @param {(text: string) => void} change
 */
export function searchBox(label, change) {
  const field = h("input", { type: "search", placeholder: label, "aria-label": label, autocomplete: "off" });
  field.addEventListener("input", () => change(field.value));
  return h("div", { class: "search" }, icon("search"), field);
}

/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {Content} [hint]
 * @property {string} [type] the type of an `input`, or `area`, `username` or `secret` (a password that is not the user's own)
 * @property {string} [value]
 * @property {boolean} [checked]
 * @property {string} [placeholder]
 * @property {boolean} [required]
 * @property {[string, string][]} [options] values and their texts
 */

let fieldCount = 0;

/**
 * A form control with its label and hint.
 * @param {Field} field
 */
export function input(field) {
  const id = `field-${(fieldCount += 1)}`;
  const { name, label, hint, type = "text", value, placeholder, required, checked } = field;
  const hintId = hint ? `${id}-hint` : undefined;
  const common = { id, name, required, placeholder, "aria-describedby": hintId };
  let control;
  if (field.options) {
    const options = field.options.map(([key, text]) => h("option", { value: key, selected: key === value }, text));
    control = h("select", common, options);
  } else if (type === "area") {
    control = h("textarea", { ...common, rows: 10, spellcheck: "false" }, value);
  } else {
    const autocomplete = { password: "current-password", secret: "new-password", username: "username" }[type] ?? "off";
    const inputType = { secret: "password", username: "text" }[type] ?? type;
    control = h("input", { ...common, type: inputType, value, checked, autocomplete });
    if (type === "datetime-local") control.step = "1";
  }
  const text = h("label", { for: id }, label);
  const isCheck = type === "checkbox" || type === "radio";
  const note = hint && h("small", { id: hintId }, hint);
  return h("div", { class: isCheck ? "field check" : "field" }, isCheck ? [control, text] : [text, control], note);
}

/**
 * Radio buttons as large tiles.
 * @param {string} name
 * @param {string} legend
 * @param {{value: string, title: string, text: string, icon: IconName}[]} options the first is selected
 */
export function choices(name, legend, options) {
  const tiles = options.map((option, i) =>
    h(
      "label",
      {},
      h("input", { type: "radio", name, value: option.value, checked: i === 0 }),
      icon(option.icon),
      h("strong", {}, option.title),
      h("small", {}, option.text),
    ),
  );
  return h("fieldset", { class: "choices" }, h("legend", {}, legend), tiles);
}

/**
 * A form that calls `act` with its values, and shows the error if that fails.
 * @param {{action: string, kind?: string, buttons?: Content, label?: string}} options `action`: the submit button's text
 * @param {Content} content
 * @param {(values: Record<string, string>) => unknown} act
 */
export function form({ action, kind = "main", buttons, label }, content, act) {
  const error = h("p", { class: "form-error", role: "alert" });
  const submit = h("button", { type: "submit", class: kind }, action);
  const footer = h("div", { class: "row form-actions" }, buttons, submit);
  const element = h("form", { class: "stack", "aria-label": label }, content, error, footer);
  element.addEventListener("submit", async (event) => {
    event.preventDefault();
    const values = Object.fromEntries([...new FormData(element)].map(([name, value]) => [name, String(value)]));
    submit.disabled = true;
    error.textContent = "";
    try {
      await act(values);
    } catch (failed) {
      error.textContent = messageOf(failed);
    } finally {
      submit.disabled = false;
    }
  });
  return element;
}

/**
 * A dialog with a form. It closes when `act` succeeds, and shows the error otherwise.
 * @param {{title: string, text?: Content, fields?: (Field | Node)[], action: string, kind?: string, confirm?: string, dismiss?: string}} question
 *   `confirm`: a word that must be typed first; `dismiss`: the text of the button that declines
 * @param {(values: Record<string, string>) => unknown} act
 */
export function ask({ title, text, fields = [], action, kind = "main", confirm, dismiss = "Cancel" }, act) {
  const content = [
    text && h("div", { class: "stack" }, h("div", {}, text)),
    ...fields.map((field) => (field instanceof Node ? field : input(field))),
    confirm && input({ name: "confirm", label: `Type ${confirm} to confirm`, required: true }),
  ];
  const buttons = button(dismiss, () => dialog.close());
  const body = form({ action, kind, buttons }, content, async (values) => {
    if (confirm && values.confirm !== confirm) throw new Error(`The text does not match "${confirm}".`);
    await act(values);
    dialog.close();
  });
  const dialog = open(h("dialog", { "aria-label": title }, h("h2", {}, title), body));
  return dialog;
}

/**
 * Asks before a form is saved. Rejects if the user declines, so that the form stays open.
 * @param {Parameters<typeof ask>[0]} question
 */
export function confirmSave(question) {
  return new Promise((resolve, reject) => {
    const dialog = ask(question, resolve);
    dialog.addEventListener("close", () => reject(new Error("Not saved: the change was not confirmed.")));
  });
}

/**
 * A wide dialog that only shows something.
 * @param {string} title
 * @param {...Content} content
 */
export function show(title, ...content) {
  const close = iconButton("close", "Close", () => dialog.close());
  const head = h("div", { class: "dialog-head" }, h("h2", {}, title), close);
  const dialog = open(
    h("dialog", { class: "wide", "aria-label": title }, head, h("div", { class: "stack" }, ...content)),
  );
  return dialog;
}

/**
 * Opens a dialog, and removes it once it is closed.
 * @param {HTMLDialogElement} dialog
 */
export function open(dialog) {
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Text with a button that copies it.
 * @param {string} content
 * @param {string} label
 */
export function copyable(content, label) {
  const text = command(content);
  const code = h("pre", { tabindex: "0", role: "group", "aria-label": label }, text);
  const copy = async () => {
    if (navigator.clipboard) {
      await navigator.clipboard.writeText(text);
      say("Copied.");
    } else {
      // Browsers offer the clipboard only to pages that came over TLS.
      getSelection()?.selectAllChildren(code);
      say("Selected. Press Ctrl+C to copy.");
    }
  };
  return h("div", { class: "copyable" }, code, iconButton("copy", `Copy ${label}`, copy));
}

/**
 * How full something is. It changes colour when nearly full.
 * @param {number} used
 * @param {number} total
 * @param {string} label
 */
export function meter(used, total, label) {
  const part = total > 0 ? Math.min(1, used / total) : 0;
  const tone = part > 0.95 ? "bad" : part > 0.85 ? "warn" : "";
  return h("progress", { class: tone, max: 1, value: part.toFixed(4), "aria-label": label });
}

/**
 * Calls `refresh` at an interval while the tab is visible, one call at a time. A failure keeps what is shown: the
 * banner reports an unreachable gateway.
 * @param {number} milliseconds
 * @param {() => Promise<unknown>} refresh
 * @returns {() => void} stops it
 */
export function poll(milliseconds, refresh) {
  let busy = false;
  const timer = setInterval(async () => {
    if (busy || document.hidden) return;
    busy = true;
    await refresh().catch(console.warn);
    busy = false;
  }, milliseconds);
  return () => clearInterval(timer);
}
