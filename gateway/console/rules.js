// Lifecycle and CORS rules: to and from the values of their forms, and in words.

import { count, readSize, size } from "./format.js";

/** @typedef {Record<string, string>} Values A form's values. An unchecked box is absent or empty. */

/**
 * @typedef {object} Filter
 * @property {string} [Prefix]
 * @property {{Key: string, Value: string}[]} [Tag]
 * @property {number} [ObjectSizeGreaterThan]
 * @property {number} [ObjectSizeLessThan]
 * @property {Filter} [And]
 */

/**
 * @typedef {object} LifecycleRule
 * @property {string} [ID]
 * @property {string} Status
 * @property {string} [Prefix]
 * @property {Filter} [Filter]
 * @property {{Days?: number, Date?: string, ExpiredObjectDeleteMarker?: boolean}} [Expiration]
 * @property {{NoncurrentDays: number, NewerNoncurrentVersions?: number}} [NoncurrentVersionExpiration]
 * @property {{Days?: number, Date?: string, StorageClass: string}[]} [Transition]
 * @property {{NoncurrentDays: number, NewerNoncurrentVersions?: number, StorageClass: string}[]} [NoncurrentVersionTransition]
 * @property {{DaysAfterInitiation: number}} [AbortIncompleteMultipartUpload]
 */

/**
 * @typedef {object} CorsRule
 * @property {string} [ID]
 * @property {string[]} AllowedOrigin
 * @property {string[]} AllowedMethod
 * @property {string[]} [AllowedHeader]
 * @property {string[]} [ExposeHeader]
 * @property {number} [MaxAgeSeconds]
 */

const CODED = "STANDARD_IA";

export const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"];

/** @param {number | undefined} number */
const text = (number) => (number === undefined ? "" : String(number));
/** @param {string | undefined} value */
const number = (value) => (value ? Number(value) : undefined);
/** @param {string | undefined} value */
const words = (value = "") => value.split(/[\s,]+/).filter(Boolean);

/**
 * A size for a form: with a unit only if that is exact, so that saving the form does not round it.
 * @param {number | null | undefined} bytes
 */
export function sizeValue(bytes) {
  if (bytes === undefined || bytes === null) return "";
  return readSize(size(bytes)) === bytes ? size(bytes) : String(bytes);
}

/** @param {string} value */
export function parseSize(value = "") {
  if (!value.trim()) return undefined;
  const bytes = readSize(value);
  if (bytes === null) throw new Error(`“${value}” is not a size. Enter a number with a unit, such as 500 MB.`);
  return bytes;
}

/**
 * @param {LifecycleRule} rule
 * @returns {Filter}
 */
const conditions = (rule) => rule.Filter?.And ?? rule.Filter ?? { Prefix: rule.Prefix };

/**
 * @param {LifecycleRule} rule
 * @returns {Values}
 */
export function lifecycleValues(rule) {
  const filter = conditions(rule);
  return {
    id: rule.ID ?? "",
    enabled: rule.Status === "Enabled" ? "on" : "",
    prefix: filter.Prefix ?? "",
    tags: (filter.Tag ?? []).map(({ Key, Value }) => `${Key}=${Value}`).join(", "),
    larger: sizeValue(filter.ObjectSizeGreaterThan),
    smaller: sizeValue(filter.ObjectSizeLessThan),
    days: text(rule.Expiration?.Days),
    date: rule.Expiration?.Date?.slice(0, 10) ?? "",
    markers: rule.Expiration?.ExpiredObjectDeleteMarker ? "on" : "",
    noncurrentDays: text(rule.NoncurrentVersionExpiration?.NoncurrentDays),
    keep: text(rule.NoncurrentVersionExpiration?.NewerNoncurrentVersions),
    codedDays: text(rule.Transition?.[0]?.Days),
    oldCodedDays: text(rule.NoncurrentVersionTransition?.[0]?.NoncurrentDays),
    abortDays: text(rule.AbortIncompleteMultipartUpload?.DaysAfterInitiation),
  };
}

/**
 * @param {Values} values
 * @returns {LifecycleRule}
 */
export function lifecycleRule(values) {
  const { id, enabled, prefix, tags = "", days, date, markers, noncurrentDays, keep, abortDays } = values;
  const { codedDays, oldCodedDays } = values;
  if ([days, date, markers].filter(Boolean).length > 1) {
    throw new Error("A rule can expire objects by age, by date, or remove delete markers. Add a rule for each.");
  }
  if (keep && !noncurrentDays) throw new Error("Enter the days after which the other noncurrent versions expire.");
  const actions = [days, date, markers, noncurrentDays, abortDays, codedDays, oldCodedDays];
  if (!actions.some(Boolean)) throw new Error("Fill in at least one action.");
  const pairs = tags.split(",").filter((pair) => pair.trim());
  const Tag = pairs.map((pair) => {
    const [, Key, Value = ""] = /^([^=]+)=(.*)$/.exec(pair.trim()) ?? [];
    if (!Key) throw new Error(`“${pair.trim()}” is not a tag. Enter key=value.`);
    return { Key, Value };
  });
  const scalars = {
    Prefix: prefix || undefined,
    ObjectSizeGreaterThan: parseSize(values.larger),
    ObjectSizeLessThan: parseSize(values.smaller),
  };
  const filter = { ...scalars, Tag: Tag.length ? Tag : undefined };
  const total = Tag.length + Object.values(scalars).filter((value) => value !== undefined).length;
  /** @type {LifecycleRule} */
  const rule = {
    ID: id || undefined,
    Status: enabled ? "Enabled" : "Disabled",
    Filter: total > 1 ? { And: filter } : total ? filter : { Prefix: "" },
  };
  if (days) rule.Expiration = { Days: Number(days) };
  if (date) rule.Expiration = { Date: `${date}T00:00:00Z` };
  if (markers) rule.Expiration = { ExpiredObjectDeleteMarker: true };
  if (noncurrentDays) {
    rule.NoncurrentVersionExpiration = {
      NoncurrentDays: Number(noncurrentDays),
      NewerNoncurrentVersions: number(keep),
    };
  }
  if (codedDays) rule.Transition = [{ Days: Number(codedDays), StorageClass: CODED }];
  if (oldCodedDays) rule.NoncurrentVersionTransition = [{ NoncurrentDays: Number(oldCodedDays), StorageClass: CODED }];
  if (abortDays) rule.AbortIncompleteMultipartUpload = { DaysAfterInitiation: Number(abortDays) };
  return rule;
}

/**
 * A rule without differences of notation.
 * @param {LifecycleRule} rule
 */
export function normalizeLifecycle(rule) {
  const filter = conditions(rule);
  const { Date: date, ExpiredObjectDeleteMarker: markers, ...expiration } = rule.Expiration ?? {};
  return {
    ...rule,
    Prefix: undefined,
    Filter: { ...filter, Prefix: filter.Prefix || undefined },
    Expiration: { ...expiration, date: date && Date.parse(date), markers: Boolean(markers) },
  };
}

/** @param {LifecycleRule} rule */
export function describeScope(rule) {
  const { Prefix, Tag = [], ObjectSizeGreaterThan: above, ObjectSizeLessThan: below } = conditions(rule);
  const parts = [
    Prefix && `Prefix ${Prefix}`,
    ...Tag.map(({ Key, Value }) => `Tag ${Key}=${Value}`),
    above !== undefined && `Larger than ${size(above)}`,
    below !== undefined && `Smaller than ${size(below)}`,
  ].filter((part) => typeof part === "string" && part !== "");
  return parts.length ? parts.map(String) : ["All objects"];
}

/** @param {LifecycleRule} rule */
export function describeActions(rule) {
  const { Expiration: current, NoncurrentVersionExpiration: old, AbortIncompleteMultipartUpload: abort } = rule;
  const [coded, oldCoded] = [rule.Transition?.[0], rule.NoncurrentVersionTransition?.[0]];
  /** @param {{NoncurrentDays: number, NewerNoncurrentVersions?: number}} action */
  const after = ({ NoncurrentDays: days, NewerNoncurrentVersions: kept }) =>
    `after ${count(days, "day")}${kept ? `, except the newest ${kept}` : ""}`;
  return [
    coded?.Days !== undefined && `Make objects coded after ${count(coded.Days, "day")}`,
    coded?.Date && `Make objects coded from ${coded.Date.slice(0, 10)}`,
    oldCoded && `Make noncurrent versions coded ${after(oldCoded)}`,
    current?.Days && `Expire objects after ${count(current.Days, "day")}`,
    current?.Date && `Expire objects from ${current.Date.slice(0, 10)}`,
    old && `Delete noncurrent versions ${after(old)}`,
    current?.ExpiredObjectDeleteMarker && "Remove expired delete markers",
    abort && `Abort incomplete uploads after ${count(abort.DaysAfterInitiation, "day")}`,
  ].filter((action) => typeof action === "string");
}

/**
 * The fewest days for which a lifecycle document, as JSON or XML, keeps noncurrent versions. XML is only scanned, so
 * its disabled rules count too.
 * @param {unknown} document
 * @returns {number}
 */
export function retentionDays(document) {
  if (typeof document === "string") {
    const rest = document.replaceAll(/<NoncurrentVersionTransition>.*?<\/NoncurrentVersionTransition>/gs, "");
    return Math.min(...[...rest.matchAll(/NoncurrentDays[^<>]*>\s*(\d+)/g)].map((match) => Number(match[1])));
  }
  if (typeof document !== "object" || document === null) return Infinity;
  if ("Status" in document && document.Status === "Disabled") return Infinity;
  // A transition deletes nothing.
  if ("StorageClass" in document) return Infinity;
  if ("NoncurrentDays" in document) return Number(document.NoncurrentDays);
  return Math.min(
    ...Object.values(document).map((inner) => (typeof inner === "string" ? Infinity : retentionDays(inner))),
  );
}

/**
 * @param {CorsRule} rule
 * @returns {Values}
 */
export function corsValues(rule) {
  return {
    id: rule.ID ?? "",
    origins: rule.AllowedOrigin.join(", "),
    headers: (rule.AllowedHeader ?? []).join(", "),
    exposed: (rule.ExposeHeader ?? []).join(", "),
    maxAge: text(rule.MaxAgeSeconds),
    ...Object.fromEntries(rule.AllowedMethod.map((method) => [method, "on"])),
  };
}

/**
 * @param {Values} values
 * @returns {CorsRule}
 */
export function corsRule(values) {
  const AllowedMethod = METHODS.filter((method) => values[method]);
  if (AllowedMethod.length === 0) throw new Error("Select at least one method.");
  return {
    ID: values.id || undefined,
    AllowedOrigin: words(values.origins),
    AllowedMethod,
    AllowedHeader: words(values.headers),
    ExposeHeader: words(values.exposed),
    MaxAgeSeconds: number(values.maxAge),
  };
}

/** @param {CorsRule} rule */
export function normalizeCors(rule) {
  return { AllowedHeader: [], ExposeHeader: [], ...rule, AllowedMethod: rule.AllowedMethod.toSorted() };
}

/**
 * Whether two documents are equal, whatever the order of their fields.
 * @param {unknown} a
 * @param {unknown} b
 */
export function isSameDocument(a, b) {
  const sorted = (/** @type {string} */ _, /** @type {unknown} */ value) =>
    value?.constructor === Object
      ? Object.fromEntries(Object.entries(value).sort(([x], [y]) => (x < y ? -1 : 1)))
      : value;
  return JSON.stringify(a, sorted) === JSON.stringify(b, sorted);
}

/**
 * The days or dates at which the enabled rules without a filter expire objects.
 * @param {unknown} document a lifecycle configuration: stored, as the AWS CLI takes it, or as XML
 * @returns {string[]}
 */
export function unfilteredExpirations(document) {
  if (typeof document === "string") {
    return [...document.matchAll(/<Rule>.*?<\/Rule>/gs)].flatMap(([rule]) => {
      const isHarmless = /<Status>Disabled|<(Prefix|Key|ObjectSize\w+)>[^<]/.test(rule);
      return isHarmless ? [] : (/<Expiration>\s*<(?:Days|Date)>([^<]+)/.exec(rule)?.[1] ?? []);
    });
  }
  if (typeof document !== "object" || document === null) return [];
  if (!("Expiration" in document)) {
    return Object.values(document).flatMap((inner) => (typeof inner === "string" ? [] : unfilteredExpirations(inner)));
  }
  const { Status, Prefix, Filter, Expiration } = /** @type {LifecycleRule} */ (document);
  const when = Expiration?.Days || Expiration?.Date;
  return Status === "Enabled" && when && !Prefix && !Object.values(Filter ?? {}).some(Boolean) ? [String(when)] : [];
}
