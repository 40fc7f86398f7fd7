// An editor for JSON documents: a transparent text area over a highlighted copy that has line numbers and error marks.

import { h } from "./dom.js";
import { analyze, formatJson, locate, tokenize } from "./json.js";

/** @typedef {import("./json.js").Problem} Problem */

/**
 * The highlighted lines of a text.
 * @param {string} text
 * @param {Problem | null} problem
 */
function highlight(text, problem) {
  let start = 0;
  return text.split("\n").map((content) => {
    const line = h("div", { class: "editor-line" });
    const tokens = tokenize(content);
    let end = 0;
    tokens.forEach((token, index) => {
      const isWrong = problem !== null && start + token.to > problem.from && start + token.from < problem.to;
      const kind = token.kind === "string" && tokens[index + 1]?.text === ":" ? "name" : token.kind;
      line.append(content.slice(end, token.from), h(isWrong ? "mark" : "span", { class: `json-${kind}` }, token.text));
      end = token.to;
      if (isWrong) line.classList.add("wrong");
    });
    line.append(content.slice(end) || (content ? "" : " "));
    start += content.length + 1;
    return line;
  });
}

let editors = 0;

export class Editor {
  #copy = h("div", { class: "editor-copy", "aria-hidden": "true" });
  #status = h("p", { class: "editor-status", id: `editor-status-${(editors += 1)}`, role: "status" });
  #area;

  /**
   * @param {string} label
   * @param {string} value
   * @param {string} placeholder
   */
  constructor(label, value, placeholder) {
    this.#area = h("textarea", {
      "aria-label": label,
      "aria-describedby": this.#status.id,
      placeholder,
      spellcheck: "false",
      autocapitalize: "off",
      autocorrect: "off",
    });
    const text = h("div", { class: "editor-text" }, this.#copy, this.#area);
    this.element = h("div", { class: "editor" }, h("div", { class: "editor-scroll" }, text), this.#status);
    this.#area.addEventListener("input", () => {
      // Text pasted from a file may begin with an invisible byte order mark.
      if (this.value.startsWith("\uFEFF")) this.#area.setRangeText("", 0, 1);
      this.#draw(this.#syntaxProblem());
    });
    this.#area.addEventListener("beforeinput", (event) => this.#keepIndentation(event));
    this.value = value;
  }

  get value() {
    return this.#area.value;
  }

  set value(text) {
    this.#area.value = text;
    this.#draw(this.#syntaxProblem());
  }

  /** Whether the text is S3's XML, which only the gateway checks. */
  get isXml() {
    return this.value.trimStart().startsWith("<");
  }

  /** Checks the syntax, and moves the cursor to the first error. */
  validate() {
    const problem = this.#syntaxProblem();
    if (problem) this.#point(problem);
    return !problem;
  }

  format() {
    if (this.validate() && !this.isXml) this.value = formatJson(this.value);
  }

  /**
   * Shows why the gateway refused the document, at its place if the message names one.
   * @param {string} message
   */
  showRefusal(message) {
    // The admin API prefixes the setting's name.
    const reason = message.replace(/^`[\w-]+`: /, "");
    const problem = this.isXml ? null : locate(this.value, reason);
    if (problem) this.#point(problem);
    else this.#report(reason, true);
  }

  #syntaxProblem() {
    return this.value.trim() && !this.isXml ? analyze(this.value).problem : null;
  }

  /** @param {Problem} problem */
  #point(problem) {
    this.#draw(problem);
    const line = this.#copy.querySelector(".wrong");
    line?.append(h("span", { class: "editor-callout" }, problem.message.replaceAll("`", '"')));
    this.#area.focus({ preventScroll: true });
    this.#area.setSelectionRange(problem.from, problem.from);
    line?.scrollIntoView({ block: "center" });
  }

  /** @param {Problem | null} problem */
  #draw(problem) {
    this.#copy.replaceChildren(...highlight(this.value, problem));
    if (!problem) {
      this.#report(this.isXml ? "XML" : this.value.trim() ? "Valid JSON" : "Empty", false);
      return;
    }
    const lines = this.value.slice(0, problem.from).split("\n");
    this.#report(`Line ${lines.length}, column ${(lines.at(-1)?.length ?? 0) + 1}: ${problem.message}`, true);
  }

  /**
   * @param {string} message
   * @param {boolean} isError
   */
  #report(message, isError) {
    this.#status.textContent = message.replaceAll("`", '"');
    this.#status.classList.toggle("wrong", isError);
    this.#area.setAttribute("aria-invalid", String(isError));
  }

  /** @param {InputEvent} event */
  #keepIndentation(event) {
    if (event.inputType !== "insertLineBreak") return;
    const line = this.value.slice(0, this.#area.selectionStart).split("\n").at(-1) ?? "";
    const indentation = (/^ */.exec(line)?.[0] ?? "") + (/[{[]\s*$/.test(line) ? "  " : "");
    // Unlike setRangeText, this keeps the browser's undo history.
    if (document.execCommand("insertText", false, `\n${indentation}`)) event.preventDefault();
  }
}
