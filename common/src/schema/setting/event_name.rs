//! S3 event names and event filters, used by bucket notifications and by MinIO's `ListenBucketNotification` call.

use crate::schema::feed::{Cause, ChangeKind, Event};

/// Families of events that AWS or MinIO have and Hayloft never sends.
const NEVER_SENT: [&str; 11] = [
    "ObjectAccessed",
    "ObjectRestore",
    "ObjectTransition",
    "Replication",
    "LifecycleTransition",
    "IntelligentTiering",
    "ReducedRedundancyLostObject",
    "BucketCreated",
    "BucketRemoved",
    "Scanner",
    "TestEvent",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventName {
    Put,
    Post,
    Copy,
    CompleteUpload,
    Delete,
    DeleteMarker,
    PutTagging,
    DeleteTagging,
    PutAcl,
    Expired,
    ExpiredWithMarker,
}

impl EventName {
    const ALL: [Self; 11] = [
        Self::Put,
        Self::Post,
        Self::Copy,
        Self::CompleteUpload,
        Self::Delete,
        Self::DeleteMarker,
        Self::PutTagging,
        Self::DeleteTagging,
        Self::PutAcl,
        Self::Expired,
        Self::ExpiredWithMarker,
    ];

    /// The S3 name of a change feed event. `None` if S3 has no such event: for an import by a migration, or a change of retention or legal hold.
    pub fn of(event: &Event) -> Option<Self> {
        Self::of_change(event.change.kind, &event.cause.operation)
    }

    fn of_change(kind: ChangeKind, operation: &str) -> Option<Self> {
        Some(match (kind, operation) {
            (ChangeKind::Put, "PostObject") => Self::Post,
            (ChangeKind::Put, _) => Self::Put,
            (ChangeKind::Copy, _) => Self::Copy,
            (ChangeKind::CompleteUpload, _) => Self::CompleteUpload,
            (ChangeKind::Delete, Cause::LIFECYCLE) => Self::Expired,
            (ChangeKind::Delete, _) => Self::Delete,
            (ChangeKind::DeleteMarker, Cause::LIFECYCLE) => Self::ExpiredWithMarker,
            (ChangeKind::DeleteMarker, _) => Self::DeleteMarker,
            (ChangeKind::Metadata, "PutObjectTagging") => Self::PutTagging,
            (ChangeKind::Metadata, "DeleteObjectTagging") => Self::DeleteTagging,
            (ChangeKind::Metadata, "PutObjectAcl") => Self::PutAcl,
            (ChangeKind::Metadata | ChangeKind::Import, _) => return None,
        })
    }

    /// The name in configurations and in MinIO's records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Put => "s3:ObjectCreated:Put",
            Self::Post => "s3:ObjectCreated:Post",
            Self::Copy => "s3:ObjectCreated:Copy",
            Self::CompleteUpload => "s3:ObjectCreated:CompleteMultipartUpload",
            Self::Delete => "s3:ObjectRemoved:Delete",
            Self::DeleteMarker => "s3:ObjectRemoved:DeleteMarkerCreated",
            Self::PutTagging => "s3:ObjectTagging:Put",
            Self::DeleteTagging => "s3:ObjectTagging:Delete",
            Self::PutAcl => "s3:ObjectAcl:Put",
            Self::Expired => "s3:LifecycleExpiration:Delete",
            Self::ExpiredWithMarker => "s3:LifecycleExpiration:DeleteMarkerCreated",
        }
    }

    /// The name in AWS's records, which lacks the `s3:`.
    pub fn without_prefix(self) -> &'static str {
        self.as_str().trim_start_matches("s3:")
    }
}

/// An error from parsing an event name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EventNameError {
    /// The name is valid at AWS or MinIO, but Hayloft never sends such events. `ListenBucketNotification` ignores this error, because
    /// `mc watch` asks for some of them by default.
    #[error(
        "{0} events are not supported: only changes of objects have events. Use s3:ObjectCreated:* and s3:ObjectRemoved:* \
         (with mc: --event put,delete)"
    )]
    NeverSent(&'static str),
    #[error("`{0}` is not an event type: use a name such as s3:ObjectCreated:* or s3:ObjectRemoved:Delete")]
    Unknown(String),
}

/// A set of event types. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventSet(u16);

impl EventSet {
    pub const ALL: Self = Self((1 << EventName::ALL.len()) - 1);

    /// The command line's word for each family of events, with S3's name for it.
    pub const SHORTHANDS: [(&str, &str); 5] = [
        ("put", "s3:ObjectCreated:*"),
        ("delete", "s3:ObjectRemoved:*"),
        ("expire", "s3:LifecycleExpiration:*"),
        ("tag", "s3:ObjectTagging:*"),
        ("acl", "s3:ObjectAcl:Put"),
    ];

    /// Parses one name, or a family such as `s3:ObjectCreated:*`.
    pub fn parse(text: &str) -> Result<Self, EventNameError> {
        let unknown = || EventNameError::Unknown(text.chars().take(100).collect());
        let name = text.strip_prefix("s3:").ok_or_else(unknown)?;
        let (family, member) = name.split_once(':').unwrap_or((name, ""));
        if let Some(family) = NEVER_SENT.into_iter().find(|never| *never == family) {
            return Err(EventNameError::NeverSent(family));
        }
        let is_named = |event: &EventName| {
            event
                .without_prefix()
                .split_once(':')
                .is_some_and(|(f, m)| f == family && (member == "*" || m == member))
        };
        let bits =
            EventName::ALL.into_iter().filter(is_named).fold(0, |bits, event| bits | (1 << event as u16));
        if bits == 0 { Err(unknown()) } else { Ok(Self(bits)) }
    }

    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn contains(self, name: EventName) -> bool {
        self.0 & (1 << name as u16) != 0
    }
}

/// Selects events by type and by object key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub events: EventSet,
    pub prefix: String,
    pub suffix: String,
    /// In the MinIO dialect, `*` in the prefix or suffix matches any text, and `ObjectRemoved` also covers lifecycle expirations.
    pub dialect: Dialect,
}

impl EventFilter {
    /// The event's name, if the filter selects the event.
    pub fn select(&self, event: &Event) -> Option<EventName> {
        EventName::of(event)
            .map(|name| self.subscribed_name(name))
            .filter(|name| self.matches(*name, &event.change.key))
    }

    fn subscribed_name(&self, name: EventName) -> EventName {
        match name {
            _ if self.dialect == Dialect::Aws || self.events.contains(name) => name,
            EventName::Expired => EventName::Delete,
            EventName::ExpiredWithMarker => EventName::DeleteMarker,
            _ => name,
        }
    }

    pub fn matches(&self, name: EventName, key: &str) -> bool {
        self.events.contains(name)
            && match self.dialect {
                Dialect::Aws => key.starts_with(&self.prefix) && key.ends_with(&self.suffix),
                Dialect::Minio => {
                    let (start, after) = self.prefix.split_once('*').unwrap_or((&self.prefix, ""));
                    let (before, end) = self.suffix.rsplit_once('*').unwrap_or(("", &self.suffix));
                    key.strip_prefix(start).is_some_and(|rest| contains_pattern(rest, after))
                        && key.strip_suffix(end).is_some_and(|rest| contains_pattern(rest, before))
                }
            }
    }
}

/// The event record format that a consumer expects. The form of the configuration's ARN decides it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    #[default]
    Aws,
    Minio,
}

/// Whether a part of `text` matches `pattern`, in which `*` stands for any text.
fn contains_pattern(text: &str, pattern: &str) -> bool {
    pattern.split('*').try_fold(text, |rest, piece| Some(rest.split_once(piece)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(text: &str) -> Vec<EventName> {
        let set = EventSet::parse(text).unwrap();
        EventName::ALL.into_iter().filter(|name| set.contains(*name)).collect()
    }

    #[test]
    fn a_name_selects_itself_and_a_wildcard_its_family() {
        for name in EventName::ALL {
            assert_eq!(members(name.as_str()), [name]);
        }
        assert_eq!(members("s3:ObjectRemoved:*"), [EventName::Delete, EventName::DeleteMarker]);
        let words = EventSet::SHORTHANDS.map(|(_, name)| EventSet::parse(name).unwrap());
        assert_eq!(words.into_iter().fold(EventSet::default(), EventSet::union), EventSet::ALL);
    }

    #[test]
    fn unsupported_names_differ_from_misspelled_ones() {
        assert_eq!(EventSet::parse("s3:ObjectAccessed:*"), Err(EventNameError::NeverSent("ObjectAccessed")));
        for text in ["", "s3:*", "s3:ObjectCreated", "ObjectCreated:*", "s3:ObjectCreated:P*"] {
            assert_eq!(EventSet::parse(text), Err(EventNameError::Unknown(text.into())));
        }
    }

    #[test]
    fn the_name_depends_on_the_operation() {
        for (kind, operation, name) in [
            (ChangeKind::Put, "", Some(EventName::Put)),
            (ChangeKind::Put, "PostObject", Some(EventName::Post)),
            (ChangeKind::Delete, "DeleteObjects", Some(EventName::Delete)),
            (ChangeKind::Delete, Cause::LIFECYCLE, Some(EventName::Expired)),
            (ChangeKind::Metadata, "DeleteObjectTagging", Some(EventName::DeleteTagging)),
            (ChangeKind::Metadata, "PutObjectRetention", None),
            (ChangeKind::Import, "", None),
        ] {
            assert_eq!(EventName::of_change(kind, operation), name);
        }
    }

    #[test]
    fn only_minio_has_wildcards() {
        for (prefix, suffix, is_match) in [
            ("", "*.jpg", true),
            ("*", "", true),
            ("in/*/c", "é*.j*", true),
            ("n/*", "", false),
            ("", "*.jp", false),
            ("*c*é", "", false),
        ] {
            let matches = |dialect| {
                EventFilter { events: EventSet::ALL, prefix: prefix.into(), suffix: suffix.into(), dialect }
                    .matches(EventName::Put, "in/é/cat.jpg")
            };
            assert_eq!(
                (matches(Dialect::Minio), matches(Dialect::Aws)),
                (is_match, false),
                "{prefix} {suffix}"
            );
        }
    }

    #[test]
    fn an_expiry_is_a_removal_for_minio_unless_it_is_subscribed_by_name() {
        let removed = EventSet::parse("s3:ObjectRemoved:*").unwrap();
        let name = |dialect, events| {
            EventFilter { events, dialect, ..EventFilter::default() }.subscribed_name(EventName::Expired)
        };
        assert_eq!(name(Dialect::Minio, removed), EventName::Delete);
        assert_eq!(name(Dialect::Minio, EventSet::ALL), EventName::Expired);
        assert_eq!(name(Dialect::Aws, removed), EventName::Expired);
    }
}
