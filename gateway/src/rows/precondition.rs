//! Conditions of writes: what must hold of the object that is there.

use crate::error::DomainError;
use hayloft_common::cas::{Mark, Wanted};
use hayloft_common::schema::ObjectVersion;

/// What must hold of the object that is there for a write to be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// There is none (`If-None-Match: *`).
    Absent,
    /// There is one (`If-Match: *`).
    Present,
    /// There is one with this `ETag`, without quotes (`If-Match`).
    Etag(String),
    /// Any other combination of conditions.
    Compound(Box<Compound>),
}

/// Conditions that must all hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compound {
    /// `If-Match`: an object exists and has one of these `ETag`s.
    pub if_match: Option<Etags>,
    /// `If-None-Match`: no object with one of these `ETag`s exists.
    pub if_none_match: Option<Etags>,
    /// The object has this size. Holds if there is no object, as in S3.
    pub size: Option<u64>,
    /// The object was last modified in this second since the epoch. Holds if there is no object, as in S3.
    pub modified_secs: Option<u64>,
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Etags {
    /// `*`.
    Any,
    /// Without quotes.
    OneOf(Vec<String>),
}

impl Etags {
    fn contain(&self, etag: Option<&str>) -> bool {
        etag.is_some_and(|etag| match self {
            Self::Any => true,
            Self::OneOf(etags) => etags.iter().any(|listed| listed == etag),
        })
    }
}

impl Compound {
    /// The simplest equivalent precondition, or `None` if there is no condition. Storage nodes evaluate the simple ones
    /// themselves, which saves a write when they fail.
    pub fn simplified(self) -> Option<Precondition> {
        let is_about_etags = self.size.is_none() && self.modified_secs.is_none();
        Some(match (&self.if_match, &self.if_none_match) {
            (None, None) if is_about_etags => return None,
            (None, Some(Etags::Any)) if is_about_etags => Precondition::Absent,
            (Some(Etags::Any), None) if is_about_etags => Precondition::Present,
            (Some(Etags::OneOf(etags)), None) if is_about_etags && etags.len() == 1 => {
                Precondition::Etag(etags.concat())
            }
            _ => Precondition::Compound(Box::new(self)),
        })
    }
}

/// A condition, and whose call makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub holds: Precondition,
    /// If the client says which call this is: one that took effect before succeeds again, since nobody else was faster.
    pub call: Option<Mark>,
}

impl From<Precondition> for Condition {
    fn from(holds: Precondition) -> Self {
        Self { holds, call: None }
    }
}

impl Precondition {
    pub(super) fn wanted(&self) -> Wanted {
        match self {
            Self::Absent => Wanted::Nothing,
            Self::Present => Wanted::Something,
            Self::Etag(etag) => Wanted::Etag(etag.clone()),
            Self::Compound(all) if all.if_match.is_some() => Wanted::Something,
            Self::Compound(_) => Wanted::Anything,
        }
    }

    /// Fails if an object with this `ETag`, or the lack of one, refutes the condition. Size and date are not checked.
    pub(super) fn check_etag(&self, etag: Option<&str>, key: &str) -> Result<(), DomainError> {
        let (matches, is_excluded) = match self {
            Self::Absent => (true, etag.is_some()),
            Self::Present => (etag.is_some(), false),
            Self::Etag(wanted) => (etag == Some(wanted), false),
            Self::Compound(all) => (
                all.if_match.as_ref().is_none_or(|etags| etags.contain(etag)),
                all.if_none_match.as_ref().is_some_and(|etags| etags.contain(etag)),
            ),
        };
        match etag {
            None if !matches => Err(DomainError::NoSuchKey { key: key.to_owned() }),
            _ if !matches => Err(DomainError::PreconditionFailed { condition: "If-Match" }),
            _ if is_excluded => Err(DomainError::PreconditionFailed { condition: "If-None-Match" }),
            _ => Ok(()),
        }
    }

    /// Fails unless the condition holds of this object, or of the lack of one.
    pub(crate) fn check(&self, object: Option<&ObjectVersion>, key: &str) -> Result<(), DomainError> {
        self.check_etag(object.map(|object| object.etag.as_str()), key)?;
        let (Self::Compound(all), Some(object)) = (self, object) else { return Ok(()) };
        if all.size.is_some_and(|size| size != object.size) {
            return Err(DomainError::PreconditionFailed { condition: "x-amz-if-match-size" });
        }
        if all.modified_secs.is_some_and(|secs| secs != object.modified_ms / 1000) {
            return Err(DomainError::PreconditionFailed { condition: "x-amz-if-match-last-modified-time" });
        }
        Ok(())
    }
}
