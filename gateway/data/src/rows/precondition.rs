//! The preconditions that clients can put on a write, and how they are checked against the current object.

use crate::error::{DomainError, DomainResult};
use hayloft_common::cas::{IdempotencyToken, Wanted};
use hayloft_common::schema::ObjectVersion;

/// What must be true of the current object for a write to commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// No object exists (`If-None-Match: *`).
    Absent,
    /// An object exists (`If-Match: *`).
    Present,
    /// An object exists and has this `ETag`, given without quotes (`If-Match`).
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
    /// A list of `ETag`s, without quotes.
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
        let is_etag_only = self.size.is_none() && self.modified_secs.is_none();
        Some(match (&self.if_match, &self.if_none_match) {
            (None, None) if is_etag_only => return None,
            (None, Some(Etags::Any)) if is_etag_only => Precondition::Absent,
            (Some(Etags::Any), None) if is_etag_only => Precondition::Present,
            (Some(Etags::OneOf(etags)), None) if is_etag_only && etags.len() == 1 => {
                Precondition::Etag(etags.concat())
            }
            _ => Precondition::Compound(Box::new(self)),
        })
    }
}

/// A precondition and the request that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub precondition: Precondition,
    /// The request's idempotency token, if the client sent one. A retry of a request that took effect then succeeds,
    /// instead of failing its condition on the object that it wrote itself.
    pub token: Option<IdempotencyToken>,
}

impl From<Precondition> for Condition {
    fn from(precondition: Precondition) -> Self {
        Self { precondition, token: None }
    }
}

impl Precondition {
    /// The part of the condition that storage nodes can evaluate. Of a compound condition, they check at most that an object exists.
    pub(super) fn wanted(&self) -> Wanted {
        match self {
            Self::Absent => Wanted::Nothing,
            Self::Present => Wanted::Something,
            Self::Etag(etag) => Wanted::Etag(etag.clone()),
            Self::Compound(compound) if compound.if_match.is_some() => Wanted::Something,
            Self::Compound(_) => Wanted::Anything,
        }
    }

    /// Checks the `ETag` conditions only, not size and date. `etag` is `None` if there is no object.
    pub(super) fn check_etag(&self, etag: Option<&str>, key: &str) -> DomainResult<()> {
        let (matches, is_excluded) = match self {
            Self::Absent => (true, etag.is_some()),
            Self::Present => (etag.is_some(), false),
            Self::Etag(wanted) => (etag == Some(wanted), false),
            Self::Compound(compound) => (
                compound.if_match.as_ref().is_none_or(|etags| etags.contain(etag)),
                compound.if_none_match.as_ref().is_some_and(|etags| etags.contain(etag)),
            ),
        };
        match etag {
            None if !matches => Err(DomainError::NoSuchKey { key: key.to_owned() }),
            _ if !matches => Err(DomainError::PreconditionFailed { condition: "If-Match" }),
            _ if is_excluded => Err(DomainError::PreconditionFailed { condition: "If-None-Match" }),
            _ => Ok(()),
        }
    }

    /// Checks the whole condition. `object` is `None` if there is no object.
    pub(crate) fn check(&self, object: Option<&ObjectVersion>, key: &str) -> DomainResult<()> {
        self.check_etag(object.map(|object| object.etag.as_str()), key)?;
        let (Self::Compound(compound), Some(object)) = (self, object) else { return Ok(()) };
        if compound.size.is_some_and(|size| size != object.size) {
            return Err(DomainError::PreconditionFailed { condition: "x-amz-if-match-size" });
        }
        if compound.modified_secs.is_some_and(|secs| secs != object.modified_ms / 1000) {
            return Err(DomainError::PreconditionFailed { condition: "x-amz-if-match-last-modified-time" });
        }
        Ok(())
    }
}
