//! Bucket settings: JSON documents, one kind per file.
//!
//! To add a setting, add its file, its [`number`], its `mod` line and `settings!` entry below, and its operations in
//! `gateway::s3::operations`. All other code is generic. S3, the admin API and the CLI share one path to read and write settings.
//! Storage nodes merge the documents by number without parsing them, and the last writer wins.
//!
//! Settings have their own table, with one row per bucket, because nodes of release 0.1 reject a bucket row with additional fields.
//! Monotonic reads and quotas predate the table and are fields of the bucket row.

mod accelerate;
mod acl;
pub mod aws_json;
mod contract;
mod cors;
mod encryption;
mod event_name;
mod feed;
pub mod key_trust;
mod lifecycle;
mod notification;
pub mod number;
mod object_lock;
mod origin;
mod ownership;
mod policy;
mod public_access;
mod replication;
mod request_payment;
mod snapshots;
mod storage_class;
mod tagging;
mod target;
mod versioning;
mod website;

pub use acl::{AccessList, CannedAcl, Grant, Grantee, MAX_GRANTS, Permission};
pub use contract::{Refusal, Setting};
pub use cors::CorsRule;
pub use encryption::{DefaultEncryption, EncryptionRule, SseAlgorithm};
pub use event_name::{Dialect, EventFilter, EventName, EventNameError, EventSet};
pub use feed::{FeedRecord, Retention};
pub use lifecycle::LifecycleItem;
pub use notification::{NotificationConfiguration, NotificationRule};
pub use object_lock::Enabled;
pub use origin::Origin;
pub use ownership::ObjectOwnership;
pub use replication::Replicated;
pub use snapshots::{Schedule, Snapshot};
pub use storage_class::DefaultClass;
pub use tagging::{Tag, TagSet};
pub use target::{Destination, RemoteStore, Target, Targets, Webhook, WebhookFormat};
pub use versioning::VersioningStatus;
pub use website::{Protocol, RedirectTarget};

use super::{Row, RowError, TableId, control_partition_key, ensure};
use crate::capability::Requirement;
use crate::codec::Format;
use crate::crdt::{Crdt, LwwMap};
use crate::crypt::Sealed;
use crate::id::BucketId;
use crate::limits::{MAX_ROW_SIZE, MAX_SETTING};
use serde::{Deserialize, Deserializer, Serialize};
use serde_bytes::ByteBuf;

/// The number of settings that are always tiny: request payment, acceleration, ownership, public access and versioning. The compile-time
/// check that all settings fit in one row leaves them out.
const TINY_SETTINGS: usize = 5;

macro_rules! settings {
    ($($file:ident::$setting:ident,)*) => {
        $(pub use $file::$setting;)*

        /// All bucket settings.
        pub static SETTINGS: &[Kind] = &[$(Kind::of::<$setting>()),*];
        const _: () = assert!(([$($setting::NUMBER),*].len() - TINY_SETTINGS) * MAX_SETTING < MAX_ROW_SIZE);

        impl Kind {
            /// Validates a document from any deserializer, and encodes it for storage.
            pub fn encode<'de>(&self, document: impl Deserializer<'de>) -> Result<Vec<u8>, Refusal> {
                match self.number {
                    $($setting::NUMBER => transcode::<$setting>(document),)*
                    _ => Err(Refusal::Malformed(format!("`{}` cannot be set by a document", self.name))),
                }
            }
        }
    };
}

settings! {
    tagging::Tagging,
    request_payment::RequestPayment,
    accelerate::Accelerate,
    cors::Cors,
    policy::BucketPolicy,
    public_access::PublicAccessBlock,
    ownership::OwnershipControls,
    acl::Acl,
    website::Website,
    versioning::Versioning,
    object_lock::ObjectLock,
    lifecycle::Lifecycle,
    snapshots::Snapshots,
    encryption::BucketEncryption,
    notification::Notification,
    replication::Replication,
}

/// Validates a setting and encodes it for storage.
pub fn encode<S: Setting>(setting: &S) -> Result<Vec<u8>, Refusal> {
    setting.check()?;
    let json = serde_json::to_vec(setting).map_err(|e| Refusal::Malformed(e.to_string()))?;
    if json.len() > MAX_SETTING { Err(Refusal::TooLarge { len: json.len() }) } else { Ok(json) }
}

fn transcode<'de, S: Setting>(document: impl Deserializer<'de>) -> Result<Vec<u8>, Refusal> {
    encode(&S::deserialize(document).map_err(|e| Refusal::Malformed(e.to_string()))?)
}

/// [`Setting::requirement`] of a stored document. `None` also for an unknown setting number.
pub fn requirement(number: u16, document: &[u8]) -> Option<Requirement> {
    let unlisted = [Kind::of::<Origin>(), Kind::of::<DefaultClass>()];
    let kind = SETTINGS.iter().chain(&unlisted).find(|kind| kind.number == number)?;
    (kind.requirement)(document)
}

/// A type-erased descriptor of a setting.
pub struct Kind {
    pub number: u16,
    pub name: &'static str,
    /// The root element of its document in S3.
    pub element: &'static str,
    requirement: fn(&[u8]) -> Option<Requirement>,
}

impl Kind {
    const fn of<S: Setting>() -> Self {
        let requirement = |json: &[u8]| serde_json::from_slice::<S>(json).ok()?.requirement();
        Self { number: S::NUMBER, name: S::NAME, element: S::ELEMENT, requirement }
    }

    pub fn named(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|kind| kind.name == name)
    }

    /// As [`Kind::encode`], for a JSON document.
    pub fn encode_json(&self, json: &[u8]) -> Result<Vec<u8>, Refusal> {
        self.encode(&mut serde_json::Deserializer::from_slice(json))
    }
}

/// The settings of a bucket, keyed by setting number. A deleted setting has the value `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRow {
    pub bucket: BucketId,
    pub documents: LwwMap<u16, Option<ByteBuf>>,
}

impl SettingsRow {
    /// A setting as it is stored: JSON.
    pub fn document(&self, number: u16) -> Option<&[u8]> {
        self.documents.get(&number)?.value.as_ref().map(|json| &json[..])
    }
}

impl Format for SettingsRow {
    const NAME: &'static str = "settings row";
}

impl Row for SettingsRow {
    const TABLE: TableId = TableId::Settings;

    fn partition_key(&self) -> Vec<u8> {
        control_partition_key(Self::TABLE)
    }

    fn sort_key(&self) -> Vec<u8> {
        self.bucket.0.to_vec()
    }

    fn merge(&mut self, other: &Self) {
        Crdt::merge(&mut self.documents, &other.documents);
    }

    fn is_live(&self) -> bool {
        self.documents.values().any(|document| document.value.is_some())
    }

    fn validate(&self) -> Result<(), RowError> {
        let documents = || self.documents.values();
        ensure(Self::TABLE, documents().all(|d| d.stamp.is_valid()), "stamp too far in the future")?;
        let len = |value: &Option<ByteBuf>| value.as_ref().map_or(0, |json| json.len());
        ensure(
            Self::TABLE,
            documents().all(|d| len(&d.value) <= MAX_SETTING + d.tag.map_or(0, |_| Sealed::OVERHEAD)),
            "length of a setting",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_has_its_own_number_and_name() {
        for (i, kind) in SETTINGS.iter().enumerate() {
            let others = &SETTINGS[i + 1..];
            assert!(others.iter().all(|o| o.number != kind.number && o.name != kind.name), "{}", kind.name);
            assert!(std::ptr::eq(Kind::named(kind.name).unwrap(), kind));
        }
        assert!(Kind::named("quotas").is_none());
    }

    #[test]
    fn setting_encodings_are_stable() {
        for (name, json) in [
            ("tagging", r#"{"TagSet":{"Tag":[{"Key":"team","Value":"web"}]}}"#),
            ("requestPayment", r#"{"Payer":"BucketOwner"}"#),
            ("accelerate", r#"{"Status":"Suspended"}"#),
        ] {
            let stored = Kind::named(name).unwrap().encode_json(json.as_bytes());
            assert_eq!(stored, Ok(json.as_bytes().to_vec()), "{name}");
        }
    }

    #[test]
    fn unknown_fields_are_rejected_by_name() {
        for kind in SETTINGS {
            let Err(Refusal::Malformed(text)) = kind.encode_json(br#"{"Colour":"red"}"#) else {
                panic!("{} accepts an unknown field", kind.name);
            };
            assert!(text.contains("Colour"), "{text}");
        }
    }
}
