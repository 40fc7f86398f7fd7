//! Targets: the webhooks and S3 stores to which gateways send events, alerts and replicas.
//!
//! Only the operator defines targets, so a bucket's owner cannot make a gateway call an arbitrary address. All targets are stored in one
//! settings record under the reserved bucket id zero. An encrypted cluster encrypts that record like any setting.
//!
//! A target holds secrets, so display only [`Destination::address`], never the serialized form.

use super::{Origin, Refusal};
use crate::capability::Capability;
use crate::id::BucketId;
use crate::limits::MAX_SETTING;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

const MAX_TARGETS: usize = 100;
const MAX_NAME: usize = 64;
/// Longest URL, token or key.
const MAX_FIELD: usize = 4 << 10;
/// Longest session token and CA bundle.
const MAX_TEXT: usize = 32 << 10;
/// The values of `x-amz-server-side-encryption`.
const ENCRYPTIONS: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];

/// All targets of the cluster, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Targets(pub BTreeMap<String, Target>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    pub destination: Destination,
    /// The buckets that may use this target. Stored by id, so that a new bucket that reuses a name does not inherit the permission.
    pub buckets: BTreeSet<BucketId>,
    pub all_buckets: bool,
    /// Whether the target receives health alerts. Only a webhook can.
    pub alerts: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Destination {
    Webhook(Webhook),
    Store(RemoteStore),
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    /// The URL is treated as a secret, because chat services put the credential in its path.
    pub url: String,
    /// Sent as a bearer token. A token with a space names its own scheme, as in `Basic dXNlcg==`.
    pub token: Option<String>,
    pub format: WebhookFormat,
    /// PEM certificates that are trusted instead of the system's authorities.
    pub ca_certificates: Option<String>,
}

/// The body that a webhook receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    /// S3 event records, in JSON.
    #[default]
    S3,
    /// Plain text, as ntfy expects it.
    Text,
    Slack,
    Discord,
    Gotify,
}

/// Another S3 store. The fields mean the same as those of [`Origin`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteStore {
    pub endpoint: String,
    pub region: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
    pub virtual_host: bool,
    pub ca_certificates: Option<String>,
    // These are stored only when they are set, because a gateway of release 0.3 refuses unknown fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
}

fn invalid<T>(reason: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::Argument(reason.into()))
}

impl Targets {
    /// The bucket id under which the record is stored. No bucket has it.
    pub const BUCKET: BucketId = BucketId([0; 16]);

    /// The target with this name, if it exists and `bucket` may use it.
    pub fn usable_by(&self, name: &str, bucket: BucketId) -> Option<&Target> {
        self.0.get(name).filter(|target| target.allows(bucket))
    }

    /// Validates all targets and returns the stored encoding.
    pub fn encode(&self) -> Result<Vec<u8>, Refusal> {
        if self.0.len() > MAX_TARGETS {
            return invalid(format!("a cluster can have at most {MAX_TARGETS} targets: remove one first"));
        }
        for (name, target) in &self.0 {
            Target::check_name(name)?;
            target.check()?;
        }
        let json = serde_json::to_vec(self).map_err(|e| Refusal::Malformed(e.to_string()))?;
        if json.len() > MAX_SETTING {
            return invalid(format!(
                "all targets together would take {} bytes, and the limit is {MAX_SETTING}. Use smaller CA files, or allow \
                 all buckets instead of listing them",
                json.len()
            ));
        }
        Ok(json)
    }
}

impl Target {
    /// Validates a target's name. Names appear in ARNs, so they must not contain a colon or slash.
    pub fn check_name(name: &str) -> Result<(), Refusal> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if (1..=MAX_NAME).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(());
        }
        invalid(format!(
            "a target's name must have 1 to {MAX_NAME} letters, digits, dots, hyphens or underscores"
        ))
    }

    #[deprecated = "every member can read every target"]
    #[expect(deprecated)]
    pub fn capability(&self) -> Capability {
        Capability::TargetOptions
    }

    pub fn allows(&self, bucket: BucketId) -> bool {
        self.all_buckets || self.buckets.contains(&bucket)
    }

    pub fn check(&self) -> Result<(), Refusal> {
        match &self.destination {
            Destination::Webhook(webhook) => webhook.check(),
            Destination::Store(_) if self.alerts => {
                invalid("only a webhook can receive alerts, not an S3 store")
            }
            Destination::Store(store) => store.check(),
        }
    }
}

impl Destination {
    /// The scheme, host and port: the part of the URL that may be shown.
    pub fn address(&self) -> &str {
        split_url(match self {
            Self::Webhook(webhook) => &webhook.url,
            Self::Store(store) => &store.endpoint,
        })
        .map_or("", |(address, _)| address)
    }

    /// Removes a store's host and port from a message, because only the operator may know them.
    pub fn redact_address(&self, text: &str) -> String {
        match self.address().split_once("://") {
            Some((_, host)) => text.replace(host, "the store"),
            None => text.to_owned(),
        }
    }
}

impl fmt::Debug for Destination {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if matches!(self, Self::Webhook(_)) { "Webhook" } else { "Store" };
        f.debug_tuple(kind).field(&self.address()).finish()
    }
}

impl Webhook {
    /// The URL's scheme and authority, and its path with the query. The second part may be empty or begin with `?`.
    pub fn split_url(&self) -> Result<(&str, &str), Refusal> {
        split_url(&self.url)
    }

    fn check(&self) -> Result<(), Refusal> {
        self.split_url()?;
        let is_header_value = |token: &str| {
            (1..=MAX_FIELD).contains(&token.len()) && token.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        };
        if !self.token.as_deref().is_none_or(is_header_value) {
            return invalid(format!(
                "the token must be one line of 1 to {MAX_FIELD} printable ASCII characters"
            ));
        }
        check_text("the CA certificates", self.ca_certificates.as_deref())
    }
}

impl WebhookFormat {
    pub const ALL: [Self; 5] = [Self::S3, Self::Text, Self::Slack, Self::Discord, Self::Gotify];

    pub fn name(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Text => "text",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Gotify => "gotify",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name() == name)
    }
}

impl RemoteStore {
    /// One bucket of this store, in the form that the S3 client takes.
    pub fn bucket(&self, bucket: &str) -> Origin {
        Origin {
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            bucket: bucket.to_owned(),
            access_key_id: self.access_key_id.clone(),
            secret_access_key: self.secret_access_key.clone(),
            session_token: self.session_token.clone(),
            virtual_host: self.virtual_host,
            ca_certificates: self.ca_certificates.clone(),
            encryption: self.encryption.clone(),
            kms_key_id: self.kms_key_id.clone(),
            storage_class: self.storage_class.clone(),
            ..Origin::default()
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        if split_url(&self.endpoint)?.1.contains('?') {
            return invalid("the URL of an S3 store cannot have a query");
        }
        let keys = [&self.access_key_id, &self.secret_access_key];
        if keys.iter().any(|key| key.is_empty()) {
            return invalid("an S3 store needs an access key id and a secret key");
        }
        if keys.into_iter().chain([&self.region]).any(|field| field.len() > MAX_FIELD) {
            return invalid(format!("the region and the keys can have at most {MAX_FIELD} bytes each"));
        }
        self.check_upload_options()?;
        check_text("the session token", self.session_token.as_deref())?;
        check_text("the CA certificates", self.ca_certificates.as_deref())
    }

    fn check_upload_options(&self) -> Result<(), Refusal> {
        let is_word = |text: &str, max| {
            (1..=max).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if self.encryption.as_deref().is_some_and(|name| !ENCRYPTIONS.contains(&name)) {
            return invalid(format!("the encryption must be one of {}", ENCRYPTIONS.join(", ")));
        }
        if self.kms_key_id.is_some() && !self.uses_kms() {
            return invalid("a KMS key needs the encryption aws:kms or aws:kms:dsse");
        }
        if self.kms_key_id.as_deref().is_some_and(|id| !is_word(id, MAX_FIELD)) {
            return invalid("the KMS key must be an id, an alias or an ARN, without spaces");
        }
        // Only the syntax is checked, because each provider has its own storage class names.
        if self.storage_class.as_deref().is_some_and(|class| !is_word(class, MAX_NAME)) {
            return invalid("the storage class must be one word, such as STANDARD_IA");
        }
        Ok(())
    }

    pub fn uses_kms(&self) -> bool {
        self.encryption.as_deref().is_some_and(|name| name.starts_with("aws:kms"))
    }
}

fn check_text(what: &str, text: Option<&str>) -> Result<(), Refusal> {
    if text.is_some_and(|text| text.len() > MAX_TEXT) {
        return invalid(format!("{what} can have at most {} KiB", MAX_TEXT >> 10));
    }
    Ok(())
}

/// Splits a URL after its authority. Errors do not repeat the URL, which may be secret.
fn split_url(url: &str) -> Result<(&str, &str), Refusal> {
    let Some(rest) = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")) else {
        return invalid("the URL must begin with https:// or http://");
    };
    let (host, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    if host.contains('@') {
        return invalid(
            "the URL cannot contain a user name or password: give the credential as a token or key",
        );
    }
    if host.is_empty() || !host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c)) {
        return invalid("the URL has no valid host name");
    }
    if url.len() > MAX_FIELD || !path.chars().all(|c| c.is_ascii_graphic() && !"#<>\"`".contains(c)) {
        return invalid(format!(
            "the URL must have at most {MAX_FIELD} bytes and no fragment, and special characters must be percent-encoded"
        ));
    }
    Ok(url.split_at(url.len() - path.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(destination: Destination) -> Target {
        Target { destination, buckets: [BucketId([1; 16])].into(), all_buckets: false, alerts: false }
    }

    fn webhook(url: &str, token: Option<&str>) -> Target {
        let token = token.map(str::to_owned);
        target(Destination::Webhook(Webhook { url: url.into(), token, ..Webhook::default() }))
    }

    fn store() -> Target {
        target(Destination::Store(RemoteStore {
            endpoint: "https://s3.example.org".into(),
            access_key_id: "id".into(),
            secret_access_key: "hidden".into(),
            ..RemoteStore::default()
        }))
    }

    #[test]
    fn options_are_stored_only_when_set() {
        let release_0_3_json = r#"{"endpoint":"","region":"","access_key_id":"","secret_access_key":"","session_token":null,"virtual_host":false,"ca_certificates":null}"#;
        assert_eq!(serde_json::to_string(&RemoteStore::default()).unwrap(), release_0_3_json);
    }

    #[test]
    fn secrets_are_not_shown() {
        let hook = webhook("https://chat.example.org:8443/hidden?key=hidden", Some("hidden"));
        assert_eq!(hook.destination.address(), "https://chat.example.org:8443");
        assert_eq!(webhook("http://example.org?hidden", None).destination.address(), "http://example.org");
        for target in [hook, store()] {
            assert_eq!(target.check(), Ok(()));
            assert!(!format!("{target:?}").contains("hidden"));
        }
    }

    #[test]
    fn invalid_targets_are_refused_without_repeating_secrets() {
        for target in [
            webhook("example.org/hidden", None),
            webhook("https://user:hidden@example.org", None),
            webhook("https:///hidden", None),
            webhook("https://example.org/hidden path", None),
            webhook("https://example.org/#hidden", None),
            webhook("https://example.org", Some("hidden\r\nHost: other")),
            webhook("https://example.org", Some("")),
            Target { alerts: true, ..store() },
        ] {
            assert!(!target.check().unwrap_err().to_string().contains("hidden"));
        }
        for name in ["", "a:b", "a/b", &"n".repeat(MAX_NAME + 1)] {
            assert!(Target::check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_target_is_usable_only_by_its_buckets() {
        let open = Target { all_buckets: true, ..store() };
        let targets = Targets([("one".into(), store()), ("all".into(), open)].into());
        let is_usable = |name, bucket| targets.usable_by(name, BucketId([bucket; 16])).is_some();
        assert!(is_usable("one", 1) && is_usable("all", 2));
        assert!(!is_usable("one", 2) && !is_usable("none", 1));
        assert_eq!(serde_json::from_slice::<Targets>(&targets.encode().unwrap()).unwrap(), targets);
    }

    #[test]
    fn the_number_and_total_size_of_targets_are_limited() {
        let many =
            |count, target: Target| Targets((0..count).map(|i| (format!("t{i}"), target.clone())).collect());
        assert!(many(MAX_TARGETS, store()).encode().is_ok());
        assert!(many(MAX_TARGETS + 1, store()).encode().is_err());
        assert!(many(40, webhook("https://example.org", Some(&"t".repeat(MAX_FIELD)))).encode().is_err());
    }
}
