// The manual, from the copy of `deploy/docs` that is built into the gateway: `#/manual/PAGE?section=HEADING`.

import { h, replace } from "../dom.js";
import { render } from "./markdown.js";

const DOCS = new URL("../docs/", import.meta.url);

/**
 * The name of the manual's page at a URL, or `undefined` if the URL is outside the manual.
 * @param {URL} url
 */
function pageAt(url) {
  return url.href.startsWith(DOCS.href)
    ? /^([\w/-]+)\.md$/.exec(url.pathname.slice(DOCS.pathname.length))?.[1]
    : undefined;
}

/**
 * @param {URL} base the page that has the links
 * @returns {import("./markdown.js").Link}
 */
function linksFrom(base) {
  return (target, content, title) => {
    if (/^https?:/.test(target)) return h("a", { href: target, target: "_blank", rel: "noreferrer" }, content);
    const url = new URL(target, base);
    const page = pageAt(url);
    const source = title ? `${title} in ${target}` : target;
    if (!page) return h("span", { title: `In the source tree: ${source}` }, content);
    return h("a", { href: `#/manual/${page}${url.hash.replace("#", "?section=")}` }, content);
  };
}

/** @type {import("../app.js").Page} */
export async function showManual(place, _session, path, query) {
  const name = path.join("/") || "README";
  const url = new URL(`${name}.md`, DOCS);
  const response = pageAt(url) ? await fetch(url) : undefined;
  // The files' directory changes with each release.
  if (!response?.ok)
    throw new Error(`The manual has no page "${name}". If the gateway was upgraded, reload this page.`);
  const blocks = render(await response.text(), linksFrom(url));
  const sections = blocks
    .filter((block) => block.tagName === "H2")
    .map((heading) => h("a", { href: `#/manual/${name}?section=${heading.dataset.section}` }, heading.textContent));
  const crumbs =
    name !== "README" &&
    h("nav", { class: "crumbs", "aria-label": "Breadcrumbs" }, h("a", { href: "#/manual" }, "Manual"));
  replace(
    place,
    h(
      "div",
      { class: "manual" },
      h("article", {}, crumbs, blocks),
      sections.length > 1 &&
        h("nav", { class: "contents", "aria-label": "On this page" }, h("strong", {}, "On this page"), sections),
    ),
  );
  const wanted = blocks.find((block) => block.dataset.section === query.get("section"));
  wanted?.classList.add("wanted");
  // The router attaches the page before the next frame.
  requestAnimationFrame(() => wanted?.scrollIntoView());
}
