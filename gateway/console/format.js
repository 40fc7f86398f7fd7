// Formats and parses sizes, counts and times.

const UNITS = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];

/** @param {number} bytes */
export function size(bytes) {
  let unit = 0;
  let value = bytes;
  while (value >= 999.5 && unit < UNITS.length - 1) {
    value /= 1000;
    unit += 1;
  }
  const digits = unit === 0 || value >= 99.95 ? 0 : 1;
  return `${value.toFixed(digits)} ${UNITS[unit]}`;
}

/**
 * Reads `1.5 TB`, `500GiB` or a plain number of bytes.
 * @param {string} text
 * @returns {number | null} `null` if the text is not a size
 */
export function readSize(text) {
  const found = /^\s*([0-9]+(?:[.,][0-9]+)?)\s*([kmgtpe]?)(i?)b?\s*$/i.exec(text);
  if (!found) return null;
  const [, number = "", letter = "", binary] = found;
  const power = letter ? "kmgtpe".indexOf(letter.toLowerCase()) + 1 : 0;
  return Math.round(Number(number.replace(",", ".")) * (binary ? 1024 : 1000) ** power);
}

/**
 * @param {number} number
 * @param {string} one
 * @param {string} [many]
 */
export function count(number, one, many = `${one}s`) {
  return `${number.toLocaleString("en")} ${number === 1 ? one : many}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  if (seconds < 36 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/**
 * A time relative to now, with the full date as its tooltip.
 * @param {string | undefined | null} text
 */
export function moment(text) {
  if (!text) return "";
  const date = new Date(text);
  const seconds = (Date.now() - date.getTime()) / 1000;
  const element = document.createElement("time");
  element.dateTime = text;
  element.title = exactTime(text);
  if (seconds < 0) element.textContent = `in ${duration(-seconds)}`;
  else if (seconds < 10) element.textContent = "now";
  else if (seconds < 7 * 86400) element.textContent = `${duration(seconds)} ago`;
  else element.textContent = date.toLocaleDateString();
  return element;
}

/**
 * A number with fewer decimals the larger it is.
 * @param {number} value
 */
export function rounded(value) {
  return value.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 10 ? 1 : 0 });
}

/**
 * A rate in bits, as internet providers give it.
 * @param {number} bytesPerSecond
 */
export function bitRate(bytesPerSecond) {
  const bits = bytesPerSecond * 8;
  const [factor, unit] = bits >= 1e9 ? [1e9, "Gbit/s"] : bits >= 1e6 ? [1e6, "Mbit/s"] : [1e3, "kbit/s"];
  const value = bits / factor;
  return `${value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 1 })} ${unit}`;
}

/** @param {number} milliseconds */
export function latency(milliseconds) {
  return milliseconds < 1000 ? `${rounded(milliseconds)} ms` : `${rounded(milliseconds / 1000)} s`;
}

/**
 * Text as one argument of a shell command.
 * @param {string} text
 */
export function shellWord(text) {
  return /^[\w.-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

/**
 * Local time with its offset, which commands accept as it is: `2030-01-31 14:05:09+01:00`.
 * @param {string | number} time
 */
export function exactTime(time) {
  const date = new Date(time);
  const minutes = -date.getTimezoneOffset();
  const local = new Date(date.getTime() + minutes * 60_000).toISOString().slice(0, 19).replace("T", " ");
  const offset = new Date(Math.abs(minutes) * 60_000).toISOString().slice(11, 16);
  return `${local}${minutes < 0 ? "-" : "+"}${offset}`;
}
