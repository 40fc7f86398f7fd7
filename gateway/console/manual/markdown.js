// Renders the Markdown that the manual uses as elements: headings, paragraphs, lists, quotes, tables, code blocks,
// code spans, emphasis and links. HTML comments are dropped, and other HTML stays text.

import { h } from "../dom.js";
import { copyable } from "../ui.js";

/** @typedef {import("../dom.js").Child} Child */
/** @typedef {(target: string, content: Child[], title?: string) => Child} Link makes the element for a link */

const INLINE = new RegExp(
  [
    /\\(?<escaped>[^\w\s])/,
    /(?<ticks>`+)(?<code>.+?)\k<ticks>(?!`)/,
    /!?\[(?<label>(?:`[^`]*`|[^\]`])+)\]\((?<target>[^)\s]+)(?: "(?<title>[^"]*)")?\)/,
    /<(?<url>https?:[^>\s]+)>/,
    /\*\*(?<strong>.+?)\*\*/,
    /\*(?<emphasis>[^*\s][^*`]*)\*/,
  ]
    .map((pattern) => pattern.source)
    .join("|"),
  "g",
);
const FENCE = /^\s*```/;
const ITEM = /^(?:[-*]|\d+\.) +/;
const BLOCK_START = /^(?:\s*```|\s*<!--|#+ |\||> |[-*] |1\. |\s*$)/;

/**
 * The ID of a heading, as GitHub computes it.
 * @param {string} heading
 */
function anchor(heading) {
  return heading
    .toLowerCase()
    .replace(/[^\p{L}\p{N}_\- ]/gu, "")
    .replaceAll(" ", "-");
}

/**
 * @param {string} text
 * @param {Link} link
 * @returns {Child[]}
 */
function inline(text, link) {
  /** @type {Child[]} */
  const parts = [];
  let end = 0;
  for (const match of text.matchAll(INLINE)) {
    const { escaped, code, label, target = "", title, url, strong, emphasis = "" } = match.groups ?? {};
    parts.push(text.slice(end, match.index));
    end = match.index + match[0].length;
    if (escaped) parts.push(escaped);
    else if (code) parts.push(h("code", {}, code));
    else if (label) parts.push(link(target, inline(label, link), title));
    else if (url) parts.push(link(url, [url]));
    else parts.push(h(strong ? "strong" : "em", {}, inline(strong ?? emphasis, link)));
  }
  return [...parts, text.slice(end)];
}

/**
 * @param {string[]} lines
 * @param {Link} link
 */
function tableOf(lines, link) {
  const [heads = [], , ...rows] = lines.map((line) =>
    line
      .split(/(?<!\\)\|/)
      .slice(1, -1)
      .map((cell) => inline(cell.trim().replaceAll("\\|", "|"), link)),
  );
  const head = h(
    "tr",
    {},
    heads.map((cell) => h(cell.some(Boolean) ? "th" : "td", {}, cell)),
  );
  const body = rows.map((row) =>
    h(
      "tr",
      {},
      row.map((cell) => h("td", {}, cell)),
    ),
  );
  return h("div", { class: "scroller", tabindex: "0" }, h("table", {}, h("thead", {}, head), h("tbody", {}, body)));
}

/**
 * @param {string} text
 * @param {Link} link
 * @returns {HTMLElement[]}
 */
export function render(text, link) {
  const lines = text.split("\n");
  /**
   * Removes and returns the lines before the first for which `isEnd` holds.
   * @param {(line: string) => boolean} isEnd
   */
  const takeUntil = (isEnd) => {
    const end = lines.findIndex(isEnd);
    return lines.splice(0, end < 0 ? lines.length : end);
  };
  const blocks = [];
  for (let line; (line = lines.shift()) !== undefined;) {
    const [, hashes, heading = ""] = /^(#{1,6}) (.*)/.exec(line) ?? [];
    if (!line.trim()) continue;
    if (line.trimStart().startsWith("<!--")) {
      if (line.includes("-->")) continue;
      takeUntil((next) => next.includes("-->"));
      lines.shift();
    } else if (FENCE.test(line)) {
      blocks.push(copyable(takeUntil((next) => FENCE.test(next)).join("\n"), "the example"));
      lines.shift();
    } else if (hashes) {
      const tag = /** @type {"h1"} */ (`h${hashes.length}`);
      blocks.push(h(tag, { "data-section": anchor(heading) }, inline(heading, link)));
    } else if (line.startsWith("|")) {
      blocks.push(tableOf([line, ...takeUntil((next) => !next.startsWith("|"))], link));
    } else if (line.startsWith(">")) {
      const quoted = [line, ...takeUntil((next) => !next.startsWith(">"))].join("\n");
      blocks.push(h("blockquote", {}, render(quoted.replace(/^> ?/gm, ""), link)));
    } else if (ITEM.test(line)) {
      const list = [line, ...takeUntil((next) => /^\S/.test(next) && !ITEM.test(next))].join("\n");
      const items = list
        .split(new RegExp(ITEM, "m"))
        .slice(1)
        .map((item) => h("li", {}, render(item.replace(/^ {2,3}/gm, ""), link)));
      const start = parseInt(line);
      blocks.push(Number.isNaN(start) ? h("ul", {}, items) : h("ol", { start }, items));
    } else {
      blocks.push(h("p", {}, inline([line, ...takeUntil((next) => BLOCK_START.test(next))].join(" "), link)));
    }
  }
  return blocks;
}
