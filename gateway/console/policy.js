// Bucket policies that the console writes. They equal those of `hayloft bucket publish` and `bucket create --protect`,
// so that either tool can change what the other made.

import { isSameDocument } from "./rules.js";

/** @typedef {{Sid?: string, Resource?: unknown, [field: string]: unknown}} Statement */
/** @typedef {{Bucket: string, Policy: string}} PolicySetting `Bucket` is the name that the resources use. */
/** @typedef {{prefix: string, list: boolean}} Publication */

const PUBLISHED = "HayloftPublish";
/** The statement that the gateway adds when a website is enabled. */
const WEBSITE = "HayloftWebsite";

/** @param {string} bucket */
const arn = (bucket) => `arn:aws:s3:::${bucket}`;

/**
 * @param {Statement[]} statements
 * @param {object} [document] the other fields of an existing policy
 */
function policyText(statements, document = { Version: "2012-10-17" }) {
  return JSON.stringify({ ...document, Statement: statements }, null, 2);
}

/**
 * @param {PolicySetting | undefined} setting
 * @returns {{document?: object, statements: Statement[]}}
 */
function parse(setting) {
  if (!setting) return { statements: [] };
  const document = JSON.parse(setting.Policy.trim());
  return { document, statements: [document.Statement].flat() };
}

/**
 * @param {string} bucket
 * @param {Publication} publication
 * @param {string} sid
 * @returns {Statement[]}
 */
function publicStatements(bucket, { prefix, list }, sid = PUBLISHED) {
  const pattern = `${prefix.replace(/[$*?]/g, (special) => `\${${special}}`)}*`;
  const allow = { Sid: sid, Effect: "Allow", Principal: "*" };
  const read = { ...allow, Action: "s3:GetObject", Resource: `${arn(bucket)}/${pattern}` };
  const condition = prefix ? { Condition: { StringLike: { "s3:prefix": pattern } } } : {};
  return list ? [read, { ...allow, Action: "s3:ListBucket", Resource: arn(bucket), ...condition }] : [read];
}

/**
 * What a policy publishes. `custom`: its statements were edited, so the form cannot represent them.
 * @param {PolicySetting | undefined} setting
 * @returns {Publication | "custom" | null}
 */
export function publication(setting) {
  const own = parse(setting).statements.filter((statement) => statement.Sid === PUBLISHED);
  if (!setting || own.length === 0) return null;
  const pattern = String(own[0]?.Resource).slice(arn(setting.Bucket).length + 1, -1);
  const found = { prefix: pattern.replace(/\$\{([$*?])\}/g, "$1"), list: own.length > 1 };
  const canonical = (/** @type {Statement[]} */ statements) =>
    JSON.stringify(statements.map((statement) => Object.entries(statement).sort()));
  return canonical(own) === canonical(publicStatements(setting.Bucket, found)) ? found : "custom";
}

/**
 * Whether the policy `text` has every Deny statement of `setting`, unchanged.
 * @param {PolicySetting | undefined} setting
 * @param {string} text valid JSON
 */
export function keepsDenials(setting, text) {
  const kept = [JSON.parse(text)?.Statement ?? []].flat();
  const denials = parse(setting).statements.filter((statement) => statement.Effect === "Deny");
  return denials.every((denial) => kept.some((statement) => isSameDocument(statement, denial)));
}

/** @param {PolicySetting | undefined} setting */
export function isPublishedAsWebsite(setting) {
  return parse(setting).statements.some((statement) => statement.Sid === WEBSITE);
}

/**
 * A policy with another publication, or none. All other statements are kept.
 * @param {PolicySetting | undefined} setting
 * @param {string} name
 * @param {Publication | null} wanted
 * @returns {PolicySetting | null}
 */
export function publish(setting, name, wanted) {
  const bucket = setting?.Bucket ?? name;
  const { document, statements } = parse(setting);
  const kept = statements.filter((statement) => statement.Sid !== PUBLISHED);
  const all = [...kept, ...(wanted ? publicStatements(bucket, wanted) : [])];
  return all.length ? { Bucket: bucket, Policy: policyText(all, document) } : null;
}

/**
 * @param {string} bucket
 * @returns {Statement[]}
 */
function protectingStatements(bucket) {
  const deny = { Effect: "Deny", Principal: "*" };
  const Resource = `${arn(bucket)}/*`;
  const inPlace = [
    "s3:PutObjectAcl",
    "s3:PutObjectVersionAcl",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionTagging",
    "s3:DeleteObjectTagging",
    "s3:DeleteObjectVersionTagging",
  ];
  const Condition = { Null: { "s3:ObjectCreationOperation": "true" } };
  return [
    { Sid: "HayloftProtect", ...deny, Action: "s3:DeleteObjectVersion", Resource },
    { Sid: "HayloftProtectMetadata", ...deny, Action: inPlace, Resource, Condition },
  ];
}

/**
 * The settings of a protected bucket.
 * @param {string} bucket
 * @param {number} days
 */
export function protection(bucket, days) {
  const rule = {
    ID: "protect",
    Status: "Enabled",
    Filter: { Prefix: "" },
    Expiration: { ExpiredObjectDeleteMarker: true },
    NoncurrentVersionExpiration: { NoncurrentDays: days },
    AbortIncompleteMultipartUpload: { DaysAfterInitiation: days },
  };
  return {
    versioning: { Status: "Enabled" },
    policy: { Bucket: bucket, Policy: policyText(protectingStatements(bucket)) },
    publicAccessBlock: {
      BlockPublicAcls: true,
      IgnorePublicAcls: true,
      BlockPublicPolicy: true,
      RestrictPublicBuckets: true,
    },
    lifecycle: { Rule: [rule] },
  };
}

/**
 * Statements to start from, by title.
 * @param {string} bucket
 * @param {string} accessKeyId an example
 * @returns {Map<string, Statement[]>}
 */
export function templates(bucket, accessKeyId) {
  const Resource = [arn(bucket), `${arn(bucket)}/*`];
  /** @type {(Sid: string, Condition: object) => Statement[]} */
  const denyAll = (Sid, Condition) => [{ Sid, Effect: "Deny", Principal: "*", Action: "s3:*", Resource, Condition }];
  const onePrefix = {
    Sid: "OnePrefix",
    Effect: "Allow",
    Principal: { AWS: accessKeyId },
    Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"],
    Resource: `${arn(bucket)}/shared/*`,
  };
  return new Map([
    ["Public read of a prefix", publicStatements(bucket, { prefix: "public/", list: false }, "PublicRead")],
    ["One key may use a prefix", [onePrefix]],
    ["Deny deleting versions", protectingStatements(bucket)],
    ["Require TLS", denyAll("RequireTls", { Bool: { "aws:SecureTransport": "false" } })],
    ["Restrict to a network", denyAll("OneNetwork", { NotIpAddress: { "aws:SourceIp": "192.168.0.0/16" } })],
  ]);
}

/**
 * Appends statements to a policy, which is valid JSON or empty.
 * @param {string} text
 * @param {Statement[]} statements
 */
export function withStatements(text, statements) {
  if (!text.trim()) return policyText(statements);
  const document = JSON.parse(text);
  if (document?.constructor !== Object) throw new Error("A policy must be a JSON object with a Statement list.");
  return policyText([...[document.Statement ?? []].flat(), ...statements], document);
}
