//! Targets (*extension*): the webhooks and S3 stores to which gateways send notifications, alerts and replicas.

use hayloft_common::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The type of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TargetKind {
    /// Receives notifications and alerts.
    Webhook,
    /// Another S3 store, which receives replicas.
    S3,
}

/// The body of a webhook's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    /// JSON: S3's event records.
    #[default]
    S3,
    /// Plain text, as ntfy takes it.
    Text,
    /// JSON with the message in `text`, for Slack and Mattermost.
    Slack,
    /// JSON with the message in `content`.
    Discord,
    /// JSON with the message in `message`.
    Gotify,
}

/// A bucket that is named in a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TargetBucket {
    pub id: BucketId,
    /// The bucket's first global alias, or else its ID.
    pub name: String,
}

/// An entry of ListTargets, and the response of GetTargetInfo, CreateTarget and UpdateTarget. It holds no secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TargetInfo {
    pub name: String,
    pub kind: TargetKind,
    /// Scheme, host and port. A path or query is shown as `/...`, because the secret of a chat webhook is in its path.
    pub address: String,
    /// The ARN that identifies this target in a bucket's notification or replication configuration.
    pub arn: String,
    /// Webhooks only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<WebhookFormat>,
    /// The webhook is called with a bearer token.
    pub has_token: bool,
    /// The webhook receives health alerts.
    pub alerts: bool,
    /// S3 stores only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// S3 stores only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    pub virtual_host: bool,
    /// The server-side encryption that uploads ask for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    /// The storage class that uploads ask for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
    pub has_ca_certificates: bool,
    /// Every bucket may use the target, regardless of `buckets`.
    pub all_buckets: bool,
    /// The buckets that may use it.
    pub buckets: Vec<TargetBucket>,
    /// The buckets whose notification or replication configuration names it.
    pub used_by: Vec<TargetBucket>,
    /// Nothing is sent to it until it is confirmed with ConfirmReview.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
}

/// Request of CreateTarget and UpdateTarget, which take `?name=`. In an update, omitted fields stay unchanged.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct TargetSettings {
    /// The URL of a webhook. A new target needs either this or `endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
    /// The webhook's bearer token. An empty string removes it. It is required again when the webhook moves to another host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<WebhookFormat>,
    /// Send health alerts to the webhook.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<bool>,
    /// The address of an S3 store: `https://HOST[:PORT]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// `us-east-1` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    /// The secret key is required again when `endpoint` or `accessKeyId` changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
    /// Address buckets as `BUCKET.HOST` instead of `HOST/BUCKET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_host: Option<bool>,
    /// Server-side encryption in the S3 store: `AES256`, `aws:kms` or `aws:kms:dsse`. An empty string removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<String>,
    /// The key for encryption with KMS. An empty string removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    /// A storage class of the S3 store, such as `STANDARD_IA`. An empty string removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
    /// PEM certificates to trust instead of the gateway machine's authorities. An empty string removes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// Replaces the list of buckets that may use the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buckets: Option<Vec<BucketId>>,
    /// Let every bucket use the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all_buckets: Option<bool>,
}

impl fmt::Debug for TargetSettings {
    /// Omits the secrets and the webhook's URL, which may hold one.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TargetSettings").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

/// Request of TestTarget, which takes `?name=`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct TestTarget {
    /// For an S3 store: the bucket there to test. By default, those that are replicated to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote_bucket: Option<String>,
    /// The bucket that is to be replicated to `remoteBucket`. The test fails if the two are the same bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_bucket_id: Option<BucketId>,
    /// Where in `remoteBucket` to write probe objects. By default, under the prefixes that are replicated to it, or else at its top.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<String>,
    /// Deletions are to be replicated.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub deletes: bool,
}

/// Response of TestTarget. The call succeeds even if the target fails the test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TargetTest {
    pub success: bool,
    /// A human-readable description of the test and its result.
    pub message: String,
    /// What an S3 store does not keep, and what could not be tested or removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
