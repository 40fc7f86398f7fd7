//! Verifies a bucket against its replica, one page for each call. It reads both sides anew, and changes nothing.

use super::position::Position;
use super::probe::is_bucket_missing;
use super::send::{LEADING_SLASH, is_ambiguous};
use super::state::State;
use crate::data::rows::all;
use crate::data::{Bucket, DomainError, Gateway, ObjectEntry};
use crate::remote::copier::{CONTENTS_DIFFER, Copier, Difference, is_unchanged};
use hayloft_common::schema::setting::{Destination, Replicated, Replication};
use hayloft_proto::admin::ReplicaComparison;
use std::sync::Arc;

enum Verdict {
    Same,
    /// A client has changed the key since it was listed.
    Changed,
    Extra,
    /// Only in the replica, although replication should have deleted it.
    NotDeleted,
    /// A difference that replication cannot avoid.
    Warning(&'static str),
    Missing,
    Different(String),
}

fn invalid(reason: impl Into<String>) -> DomainError {
    DomainError::InvalidArgument { reason: reason.into() }
}

/// Compares one page. `after` is the `next` of the previous page.
pub async fn verify(
    gateway: &Gateway,
    bucket: Arc<Bucket>,
    is_deep: bool,
    after: Option<String>,
) -> Result<ReplicaComparison, DomainError> {
    let rules = gateway.control.setting::<Replication>(&bucket).await?;
    let Some(rules) = rules.filter(Replication::is_enabled) else {
        return Err(invalid(
            "the bucket has no enabled replication rule. To check a migration, use `hayloft bucket origin verify`",
        ));
    };
    let (targets, name) = (gateway.control.targets().await?, rules.target());
    let Some(Destination::Store(store)) =
        targets.usable_by(name, bucket.id()).map(|target| &target.destination)
    else {
        return Err(invalid(format!("the target `{name}` is not an S3 store that the bucket may use")));
    };
    let to = store.bucket(rules.destination());
    let other = gateway.overlay.connect_replica(&to)?;
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let may_prune = State::current(&settings).is_some_and(|state| state.may_prune);
    let verifier = Verifier { copier: Copier::new(gateway, bucket, to, other), rules, is_deep, may_prune };
    let position = after.as_deref().map_or(Ok(Position::REPLICA), serde_json::from_str);
    let position = position.map_err(|_| invalid("`after` must be the `next` of the previous response"))?;
    match verifier.page(&position).await {
        Err(error) if is_bucket_missing(&error) => Err(invalid(format!(
            "the destination bucket `{}` does not exist in the other store. Create it, and all objects are copied again",
            verifier.rules.destination()
        ))),
        result => result,
    }
}

struct Verifier {
    copier: Copier,
    rules: Replication,
    is_deep: bool,
    /// See [`State::may_prune`].
    may_prune: bool,
}

impl Verifier {
    async fn page(&self, position: &Position) -> Result<ReplicaComparison, DomainError> {
        let prefixes = self.rules.prefixes();
        let scan = position.scan(&self.copier, &prefixes)?;
        let ((objects, next), is_local) = match position {
            Position::Replica { token, .. } => (scan.only_remote(token.clone()).await?, false),
            Position::Local { after, .. } => (scan.local(after.as_deref()).await?, true),
        };
        let mut work = Vec::new();
        for ObjectEntry { key, .. } in &objects {
            work.push(async move {
                if is_local { self.object(key).await } else { self.only_in_replica(key).await }
            });
        }
        let verdicts = all(work).await?;
        let next = position.advance(next, &prefixes).as_ref().map(serde_json::to_string).transpose();
        let next = next.map_err(|error| DomainError::Internal(error.to_string()))?;
        let mut found = ReplicaComparison { next, ..ReplicaComparison::default() };
        for (ObjectEntry { key, .. }, verdict) in objects.into_iter().zip(verdicts) {
            match verdict {
                Verdict::Same => found.same += 1,
                Verdict::Changed => found.changed += 1,
                Verdict::Extra => found.extra += 1,
                Verdict::NotDeleted => {
                    found.extra += 1;
                    found.different.push(format!("{key}: it should have been deleted in the replica"));
                }
                Verdict::Warning(what) => found.warnings.push(format!("{key}: {what}")),
                Verdict::Missing => found.missing.push(key),
                Verdict::Different(how) => found.different.push(format!("{key}: {how}")),
            }
        }
        Ok(found)
    }

    async fn only_in_replica(&self, key: &str) -> Result<Verdict, DomainError> {
        if !self.may_prune || self.rules.for_key(key) != Some(Replicated::WritesAndDeletions) {
            return Ok(Verdict::Extra);
        }
        Ok(match self.copier.head(key).await? {
            Some(_) => Verdict::Changed,
            None => Verdict::NotDeleted,
        })
    }

    async fn object(&self, key: &str) -> Result<Verdict, DomainError> {
        let Some(head) = self.copier.head(key).await? else { return Ok(Verdict::Changed) };
        if matches!(head.verified_key(), Err(DomainError::CustomerKeyMissing)) {
            return Ok(Verdict::Warning("SSE-C objects are not replicated"));
        }
        if is_ambiguous(&*self.copier.other, key).await? {
            return Ok(Verdict::Different(format!("it is not sent, because {LEADING_SLASH}")));
        }
        let compare = async {
            Ok::<_, DomainError>(match self.copier.difference(key, &head).await? {
                None | Some(Difference::NoRedirect)
                    if self.is_deep && !self.copier.has_same_bytes(key, &head.version).await? =>
                {
                    Verdict::Different(CONTENTS_DIFFER.into())
                }
                None => Verdict::Same,
                Some(Difference::NoRedirect) => {
                    Verdict::Warning("the copy is equal, but the store has not kept its website redirect")
                }
                Some(Difference::Missing) => Verdict::Missing,
                Some(Difference::Content) => Verdict::Different("the size or the ETag differs".into()),
                Some(Difference::Header(name)) => Verdict::Different(format!("the header {name} differs")),
                Some(Difference::Tags) => Verdict::Different("the tags differ".into()),
            })
        };
        match compare.await {
            Ok(Verdict::Same) => Ok(Verdict::Same),
            _ if !is_unchanged(Some(&head), self.copier.head(key).await?.as_ref()) => Ok(Verdict::Changed),
            Err(error) => Ok(Verdict::Different(format!("it could not be compared: {error}"))),
            verdict => verdict,
        }
    }
}
