//! The input of authorization: the requester, the actions, the resource and the condition values.

use crate::auth::{AuthSource, Caller};
use hayloft_common::policy::{ACCOUNT, ConditionKey, MAX_STEPS, PolicyContext, arn_of_key};
use hayloft_common::schema::KeyRow;
use hayloft_common::schema::setting::Tag;
use hayloft_gateway_data::{Right, VersionName};
use hayloft_gateway_http::date;
use hayloft_gateway_http::server::RequestInfo;
use http::{HeaderMap, HeaderValue, header};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// A policy action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Action {
    /// Such as `s3:PutObject`.
    pub name: &'static str,
    /// The right of an access key that allows it.
    pub right: Right,
}

/// The sender, address and time of a request: the condition values that don't depend on the operation.
#[derive(Debug, Clone)]
pub struct Requester {
    pub caller: Caller,
    /// The cluster's time when the request arrived or was last authorized, in seconds since the epoch.
    pub now_secs: u64,
    pub(crate) address: Option<SocketAddr>,
    tls: bool,
    tls_version: Option<&'static str>,
    referer: Option<HeaderValue>,
    user_agent: Option<HeaderValue>,
}

impl Requester {
    pub fn new(caller: Caller, headers: &HeaderMap, info: &RequestInfo, now_secs: u64) -> Self {
        Self {
            caller,
            now_secs,
            address: info.peer.parse().ok(),
            tls: info.tls,
            tls_version: info.tls_version,
            referer: headers.get(header::REFERER).cloned(),
            user_agent: headers.get(header::USER_AGENT).cloned(),
        }
    }

    /// Whether the request crossed no network in plaintext: it came by TLS, or from this machine.
    pub fn is_confidential(&self) -> bool {
        self.tls || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// The client's address. `None` behind a trusted proxy that does not report it.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip().to_canonical())
    }

    /// A requester with only a key, for access reports.
    pub(super) fn simulated(key: Option<Arc<KeyRow>>) -> Self {
        let caller = Caller { key, ..Caller::anonymous() };
        Self {
            caller,
            now_secs: 0,
            address: None,
            tls: false,
            tls_version: None,
            referer: None,
            user_agent: None,
        }
    }

    /// The id of the access key.
    pub fn key_id(&self) -> Option<&str> {
        self.caller.key.as_deref().map(|key| key.id.0.as_str())
    }

    pub fn is_operator(&self) -> bool {
        self.caller.auth_source == AuthSource::Operator
    }

    pub fn is_anonymous(&self) -> bool {
        self.caller.key.is_none() && !self.is_operator()
    }

    fn value(&self, condition: &ConditionKey) -> Option<String> {
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let key = self.caller.key.as_deref();
        match condition {
            ConditionKey::SourceIp => self.ip().map(|ip| ip.to_string()),
            ConditionKey::SecureTransport => Some(self.tls.to_string()),
            ConditionKey::TlsVersion => self.tls_version.map(str::to_owned),
            ConditionKey::Referer => self.referer.as_ref().map(text),
            ConditionKey::UserAgent => self.user_agent.as_ref().map(text),
            ConditionKey::CurrentTime => Some(date::iso(self.now_secs * 1000)),
            ConditionKey::EpochTime => Some(self.now_secs.to_string()),
            ConditionKey::Username => key.map(|key| key.name.value.clone()),
            ConditionKey::UserId => key.map(|key| key.id.0.clone()),
            ConditionKey::PrincipalArn => key.map(|key| arn_of_key(&key.id.0)),
            ConditionKey::PrincipalAccount => {
                Some(if key.is_some() { ACCOUNT } else { "anonymous" }.to_owned())
            }
            ConditionKey::PrincipalType => Some(if key.is_some() { "User" } else { "Anonymous" }.to_owned()),
            ConditionKey::ResourceAccount | ConditionKey::S3ResourceAccount => Some(ACCOUNT.to_owned()),
            ConditionKey::AuthType => match self.caller.auth_source {
                AuthSource::None | AuthSource::Operator => None,
                AuthSource::Header => Some("REST-HEADER".to_owned()),
                AuthSource::Form => Some("POST".to_owned()),
                AuthSource::Query { .. } => Some("REST-QUERY-STRING".to_owned()),
            },
            ConditionKey::SignatureVersion => self.caller.signature.map(|version| version.name().to_owned()),
            ConditionKey::SignatureAge => match self.caller.auth_source {
                AuthSource::Query { signed_secs, .. } => {
                    Some((self.now_secs.saturating_sub(signed_secs) * 1000).to_string())
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// Everything that an authorization depends on, apart from stored state.
#[derive(Debug, Clone)]
pub struct AccessRequest {
    pub requester: Requester,
    /// The bucket's name as the caller gave it, without a snapshot. Empty for ListBuckets.
    pub bucket: String,
    pub snapshot: Option<String>,
    pub object: Option<String>,
    /// The version that the request names.
    pub version: Option<VersionName>,
    /// The operation's own action.
    pub action: Action,
    /// Actions that headers or the body add. All must be allowed.
    pub extra_actions: Vec<Action>,
    /// The operation's condition values. A key may occur several times.
    pub values: Vec<(ConditionKey, String)>,
    /// The bucket and key that a copy reads.
    pub copy_source: Option<(String, String)>,
    /// The operation reads the object and passes it to [`super::Permit::check_object`] before it does anything else with it.
    /// Checking the object's ACL then needs no extra round trip.
    pub checks_object: bool,
    /// The operation adds a part to a multipart upload, or completes it.
    pub continues_upload: bool,
    /// The step limit of policy evaluation.
    pub max_steps: usize,
}

impl AccessRequest {
    /// A request for one action on a bucket. The name may be a snapshot's: `photos@2026-12-18`, or `photos_2026-12-18` for
    /// clients that refuse `@`. No bucket's own name contains either character.
    pub fn new(requester: Requester, name: &str, action: Action) -> Self {
        let (bucket, snapshot) =
            name.split_once(['@', '_']).map_or((name, None), |(bucket, snapshot)| (bucket, Some(snapshot)));
        Self {
            requester,
            bucket: bucket.to_owned(),
            snapshot: snapshot.map(str::to_owned),
            object: None,
            version: None,
            action,
            extra_actions: Vec::new(),
            values: Vec::new(),
            copy_source: None,
            checks_object: false,
            continues_upload: false,
            max_steps: MAX_STEPS,
        }
    }

    /// Whether the request creates an object regardless of what exists under the key.
    pub(super) fn overwrites(&self) -> bool {
        let has = |key: ConditionKey| self.values.iter().any(|(condition, _)| *condition == key);
        self.values
            .iter()
            .any(|(condition, value)| *condition == ConditionKey::ObjectCreationOperation && value == "true")
            && !has(ConditionKey::Header("if-none-match"))
            && !has(ConditionKey::Header("if-match"))
    }
}

/// The condition values of a request, with those that come from stored state.
#[derive(Clone, Copy)]
pub(super) struct ConditionValues<'a> {
    pub(super) request: &'a AccessRequest,
    /// The version that the operation works on: the one named, or the snapshot's.
    pub(super) version: Option<VersionName>,
    pub(super) existing_tags: &'a [Tag],
    /// A hypothetical condition value, to test whether the request would be allowed with it.
    pub(super) assumed: Option<(&'a ConditionKey, &'a str)>,
}

impl PolicyContext for ConditionValues<'_> {
    fn values(&self, condition: &ConditionKey) -> Vec<String> {
        match (condition, self.assumed) {
            (_, Some((assumed, value))) if assumed == condition => vec![value.to_owned()],
            (ConditionKey::VersionId, _) => self.version.iter().map(ToString::to_string).collect(),
            (ConditionKey::ExistingObjectTag(key), _) => {
                let tags = self.existing_tags.iter().filter(|tag| tag.key == *key);
                tags.map(|tag| tag.value.clone()).collect()
            }
            _ => {
                let from_operation = self.request.values.iter().filter(|(other, _)| other == condition);
                from_operation
                    .map(|(_, value)| value.clone())
                    .chain(self.request.requester.value(condition))
                    .collect()
            }
        }
    }

    /// Whether the condition was already checked when the multipart upload was created. Only CreateMultipartUpload carries the
    /// encryption headers, so a policy that requires them would otherwise deny every part.
    fn was_checked(&self, condition: &ConditionKey) -> bool {
        self.request.continues_upload
            && matches!(
                condition,
                ConditionKey::Header(
                    "x-amz-server-side-encryption" | "x-amz-server-side-encryption-aws-kms-key-id"
                )
            )
    }
}
