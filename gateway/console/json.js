// JSON with positions. `JSON.parse` reports errors differently in each browser, and loses duplicate fields and long numbers.

/** @typedef {{from: number, to: number}} Span */
/** @typedef {Span & {kind: "string" | "literal" | "mark" | "invalid", text: string}} Token */
/** @typedef {Span & {message: string}} Problem */

const TOKEN = /("(?:[^"\\\n]|\\.)*")|([{}[\]:,])|("[^\n]*|[^ \t\r\n{}[\]:,"]+)/g;
const LITERAL = /^(true|false|null|-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?)$/;
const MAX_DEPTH = 64;

/**
 * Splits any text into tokens, valid JSON or not.
 * @param {string} text
 * @returns {Token[]}
 */
export function tokenize(text) {
  return [...text.matchAll(TOKEN)].map((match) => {
    const [token, string, mark] = match;
    const kind = string ? "string" : mark ? "mark" : LITERAL.test(token) ? "literal" : "invalid";
    return { kind, text: token, from: match.index, to: match.index + token.length };
  });
}

class InvalidJson extends Error {
  /**
   * @param {string} message
   * @param {Span} span
   */
  constructor(message, { from, to }) {
    super(message);
    this.problem = { message, from, to };
  }
}

/**
 * Checks the syntax, and finds the place of each value.
 * @param {string} text
 * @returns {{places: Map<string, Span>, problem: Problem | null}} `places` by paths such as `Statement[0].Action`
 */
export function analyze(text) {
  const tokens = tokenize(text);
  /** @type {Map<string, Span>} */
  const places = new Map();
  let index = 0;
  const previous = () => tokens[index - 1] ?? { from: 0, to: 0 };
  const take = () => {
    const token = tokens[index];
    if (!token) throw new InvalidJson("The document ends too early. A closing bracket is missing.", previous());
    index += 1;
    return token;
  };
  /** @param {Token} token */
  const string = (token) => {
    if (token.kind !== "string") {
      const isOpen = token.text.startsWith('"');
      throw new InvalidJson(isOpen ? "This string has no closing quote." : "Expected text in double quotes.", token);
    }
    try {
      return String(JSON.parse(token.text));
    } catch {
      throw new InvalidJson("This string has an invalid escape or a control character.", token);
    }
  };
  /**
   * @param {string} close
   * @param {(position: number) => void} item
   */
  const items = (close, item) => {
    for (let position = 0; tokens[index]?.text !== close; position += 1) {
      if (position > 0) {
        const last = previous();
        const comma = take();
        if (comma.text !== ",") throw new InvalidJson(`Expected a comma or ${close} after this.`, last);
        if (tokens[index]?.text === close) throw new InvalidJson(`Remove this comma before ${close}.`, comma);
      }
      item(position);
    }
    take();
  };
  /**
   * @param {string} path
   * @param {number} depth
   * @param {Token} [name]
   */
  const value = (path, depth, name) => {
    const token = take();
    if (depth > MAX_DEPTH) throw new InvalidJson("The document is nested too deeply.", token);
    places.set(path, { from: (name ?? token).from, to: token.to });
    if (token.text === "[") {
      items("]", (position) => value(`${path}[${position}]`, depth + 1));
    } else if (token.text === "{") {
      items("}", () => {
        const field = take();
        const inner = path ? `${path}.${string(field)}` : string(field);
        if (places.has(inner)) throw new InvalidJson(`The field ${field.text} appears twice.`, field);
        if (take().text !== ":") throw new InvalidJson("Expected a colon after this name.", field);
        value(inner, depth + 1, field);
      });
    } else if (token.kind === "mark") {
      throw new InvalidJson("Expected a value.", token);
    } else if (token.kind !== "literal") {
      string(token);
    }
  };
  try {
    value("", 0);
    const extra = tokens[index];
    if (extra) throw new InvalidJson("Unexpected text after the end of the document.", extra);
    return { places, problem: null };
  } catch (error) {
    if (!(error instanceof InvalidJson)) throw error;
    return { places, problem: error.problem };
  }
}

/**
 * Indents valid JSON, changing only white space.
 * @param {string} text
 */
export function formatJson(text) {
  let depth = 0;
  let afterOpening = false;
  const newline = () => `\n${"  ".repeat(depth)}`;
  const pieces = tokenize(text).map(({ text: token }) => {
    const closes = token === "}" || token === "]";
    if (closes) depth = Math.max(0, depth - 1);
    const before = closes === afterOpening ? "" : newline();
    afterOpening = token === "{" || token === "[";
    if (afterOpening) depth += 1;
    return before + token + (token === "," ? newline() : token === ":" ? " " : "");
  });
  return pieces.join("");
}

/**
 * Finds the place of a gateway's error such as "Statement[0].Action: S3 has no action `x`": the quoted word if it is
 * there, otherwise the value at the path, otherwise the nearest value that contains the path.
 * @param {string} text
 * @param {string} message
 * @returns {Problem | null}
 */
export function locate(text, message) {
  const { places } = analyze(text);
  // A policy with one statement may omit the list; the gateway still counts it as the first.
  const target = places.has("Statement[0]") ? message : message.replace("Statement[0]", "Statement");
  const within = (/** @type {string} */ outer, /** @type {string} */ inner) =>
    outer === "" || (inner.startsWith(outer) && /^($|[.[:])/.test(inner.slice(outer.length)));
  const path = [...places.keys()].findLast((candidate) => within(candidate, target)) ?? "";
  const word = /`([^`]+)`/.exec(message)?.[1];
  const inside = [...places].filter(([other]) => within(path, other)).map(([, span]) => span);
  const [from, to] = [inside[0]?.from ?? 0, inside.at(-1)?.to ?? 0];
  const quoted = tokenize(text).find((t) => t.from >= from && t.to <= to && t.text === JSON.stringify(word));
  const span = quoted ?? (path ? places.get(path) : undefined);
  return span ? { message, from: span.from, to: span.to } : null;
}
