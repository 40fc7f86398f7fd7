// K2V values are bytes. These functions show them as text, JSON or hex, and read them back.

import { analyze } from "./json.js";

/** @typedef {"text" | "json" | "hex"} Format */

const BYTES_PER_LINE = 16;

/**
 * The value as text; `null` unless it is UTF-8 that a text field returns unchanged.
 * @param {Uint8Array} value
 */
export function asText(value) {
  if (value.some((byte) => byte < 0x20 && byte !== 0x09 && byte !== 0x0a)) return null;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(value);
  } catch {
    return null;
  }
}

/**
 * The formats that can show a value, the most readable first.
 * @param {Uint8Array} value
 * @returns {[Format, ...Format[]]}
 */
export function formatsOf(value) {
  const text = asText(value);
  if (text === null) return ["hex"];
  return /^\s*[[{]/.test(text) && !analyze(text).problem ? ["json", "text", "hex"] : ["text", "hex"];
}

/** @param {Uint8Array} value */
export function toHex(value) {
  return Array.from(value, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

/**
 * Lines of offset, bytes and printable characters, as `hexdump -C` prints them.
 * @param {Uint8Array} value
 */
export function hexDump(value) {
  return Array.from({ length: Math.ceil(value.length / BYTES_PER_LINE) }, (_, n) => {
    const bytes = value.subarray(n * BYTES_PER_LINE, (n + 1) * BYTES_PER_LINE);
    const printable = String.fromCharCode(...bytes.map((byte) => (byte >= 0x20 && byte < 0x7f ? byte : 0x2e)));
    const offset = (n * BYTES_PER_LINE).toString(16).padStart(8, "0");
    return `${offset}  ${toHex(bytes).padEnd(3 * BYTES_PER_LINE)} ${printable}`;
  }).join("\n");
}

/**
 * The bytes that were entered. JSON is checked, and stored as typed.
 * @param {string} text
 * @param {Format} format
 */
export function parseValue(text, format) {
  if (format === "hex") {
    const digits = text.replace(/\s/g, "");
    if (digits.length % 2 || /[^0-9a-f]/i.test(digits))
      throw new Error("Hex needs two digits per byte, such as 00 ff.");
    return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  }
  if (format === "json") {
    try {
      JSON.parse(text);
    } catch (cause) {
      throw new Error(`The value is not valid JSON: ${/** @type {Error} */ (cause).message}`, { cause });
    }
  }
  return new TextEncoder().encode(text);
}
