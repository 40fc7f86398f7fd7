// Settings for common S3 clients, ready to paste.

import { h, replace } from "./dom.js";
import { copyable, segmented } from "./ui.js";

/**
 * @param {{url: string, region: string}} s3
 * @param {string} id
 * @param {string} secret
 * @param {string} bucket
 * @returns {[string, string][]} each client's name and settings
 */
export function clientSettings({ url, region }, id, secret, bucket) {
  // In a shell, everything between single quotes is text.
  const q = (/** @type {string} */ text) => `'${text.replaceAll("'", "'\\''")}'`;
  return [
    [
      "AWS CLI",
      `export AWS_ENDPOINT_URL=${q(url)}
export AWS_DEFAULT_REGION=${q(region)}
export AWS_ACCESS_KEY_ID=${q(id)}
export AWS_SECRET_ACCESS_KEY=${q(secret)}
aws s3 ls ${q(`s3://${bucket}`)}`,
    ],
    [
      "rclone",
      `[hayloft]
type = s3
provider = Other
endpoint = ${url}
region = ${region}
access_key_id = ${id}
secret_access_key = ${secret}
force_path_style = true
no_check_bucket = true`,
    ],
    [
      "restic",
      `export AWS_ACCESS_KEY_ID=${q(id)}
export AWS_SECRET_ACCESS_KEY=${q(secret)}
export RESTIC_REPOSITORY=${q(`s3:${url}/${bucket}`)}
restic init`,
    ],
    [
      "Python",
      `import boto3
s3 = boto3.client("s3", endpoint_url=${JSON.stringify(url)}, region_name=${JSON.stringify(region)},
                  aws_access_key_id=${JSON.stringify(id)}, aws_secret_access_key=${JSON.stringify(secret)})`,
    ],
  ];
}

/**
 * A key's ID and secret, and the settings of each client.
 * @param {import("./app.js").Session} session
 * @param {{accessKeyId: string, secretAccessKey?: string | null}} key
 * @param {string} bucket
 * @param {string} [first] the client to show first
 */
export function credentials(session, { accessKeyId, secretAccessKey }, bucket, first = "AWS CLI") {
  const secret = secretAccessKey ?? "SECRET";
  const settings = new Map(clientSettings(session.s3, accessKeyId, secret, bucket));
  const snippet = h("div", { class: "snippet" });
  const select = (/** @type {string} */ name) =>
    replace(snippet, copyable(settings.get(name) ?? "", `settings for ${name}`));
  select(first);
  /** @type {(title: string, text: string, label: string) => HTMLElement} */
  const field = (title, text, label) => h("div", { class: "field" }, h("strong", {}, title), copyable(text, label));
  const clients = segmented(
    "Client",
    [...settings.keys()].map((name) => [name, name]),
    first,
    select,
  );
  return h(
    "div",
    { class: "stack" },
    field("Access key ID", accessKeyId, "the access key ID"),
    field("Secret access key", secret, "the secret access key"),
    h("div", {}, clients),
    snippet,
  );
}
