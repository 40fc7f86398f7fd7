// Builds elements. Text stays text: nothing here parses HTML.

/** @typedef {Node | string | number | false | null | undefined} Child */

/**
 * Puts attributes and children into an element. Attributes that begin with `on` are listeners; `true` stands for an attribute without
 * a value; `false`, `null` and `undefined` leave one out. `style` is an object of CSS properties, because the content security
 * policy forbids the attribute.
 * @template {HTMLElement | SVGElement} E
 * @param {E} element
 * @param {Record<string, any>} attributes
 * @param {(Child | Child[])[]} children
 * @returns {E}
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "style") Object.entries(value).forEach(([key, text]) => element.style.setProperty(key, text));
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const child of children.flat()) {
    if (child !== false && child !== null && child !== undefined) {
      element.append(child instanceof Node ? child : String(child));
    }
  }
  return element;
}

/**
 * Makes an element.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Record<string, any>} [attributes]
 * @param {...(Child | Child[])} children
 * @returns {HTMLElementTagNameMap[K]}
 */
export function h(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * Makes an element of a drawing.
 * @param {string} tag
 * @param {Record<string, any>} [attributes]
 * @param {...(Child | Child[])} children
 */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Replaces the children of an element, skipping `false`, `null` and `undefined` as `h` does.
 * @param {HTMLElement} element
 * @param {...(Child | Child[])} children
 */
export function replace(element, ...children) {
  element.replaceChildren();
  fill(element, {}, children);
}

/**
 * Replaces the children of an element that is redrawn periodically. It does nothing if they look the same, and
 * otherwise keeps the keyboard focus and the open `details`, by their positions.
 * @param {HTMLElement} element
 * @param {...(Child | Child[])} children
 */
export function update(element, ...children) {
  const next = fill(/** @type {HTMLElement} */ (element.cloneNode()), {}, children);
  const before = element.querySelectorAll("details");
  next.querySelectorAll("details").forEach((details, i) => (details.open = before[i]?.open ?? details.open));
  if (next.isEqualNode(element)) return;
  const focusable = () =>
    /** @type {HTMLElement[]} */ ([...element.querySelectorAll("a, button, summary, [tabindex]")]);
  const focused = focusable().findIndex((candidate) => candidate === document.activeElement);
  element.replaceChildren(...next.childNodes);
  focusable()[focused]?.focus({ preventScroll: true });
}
