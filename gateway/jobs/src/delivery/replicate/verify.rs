//! Verifies a bucket against its replica, one page for each call. It reads both sides anew, and changes nothing.
//!
//! A restore lists the replica, and downloads what it finds. So an object passes only if the replica also lists it.

use super::evidence::Evidence;
use super::position::Position;
use super::probe::is_bucket_missing;
use super::replica::{NEWER_COPY, Replica};
use super::send::{LEADING_SLASH, is_ambiguous};
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_gateway_data::PROBE_NAME;
use hayloft_gateway_data::overlay::remote::Tokens;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ListStart, ObjectEntry, ObjectHead, RemoteHead};
use hayloft_gateway_remote::copier::{CONTENTS_DIFFER, Difference, is_unchanged};
use hayloft_gateway_remote::scan::Scan;
use hayloft_proto::admin::ReplicaComparison;
use std::collections::BTreeSet;
use std::sync::Arc;

const UNLISTED: &str = "a restore would miss it, because the store does not list it. MinIO hides `a/b` while an object `a` exists";

enum Verdict {
    Same,
    /// A client has changed the key since it was listed.
    Changed,
    /// Only in the replica, because deletions are not replicated.
    Deleted,
    /// Only in the replica, with no deletion on record.
    Extra,
    /// The copy differs, and no client has superseded it. The string describes the difference.
    Newer(String),
    /// Only in the replica, although replication should have deleted it.
    NotDeleted,
    /// A difference that replication cannot avoid.
    Warning(String),
    CustomerKey,
    Missing,
    Different(String),
}

/// Compares one page. `after` is the `next` of the previous page.
#[boxed]
pub async fn verify(
    gateway: &Arc<Gateway>,
    bucket: Arc<Bucket>,
    is_deep: bool,
    after: Option<String>,
) -> Result<ReplicaComparison, DomainError> {
    let verifier = Verifier { replica: Replica::open(gateway, bucket).await?, is_deep };
    let position = after.as_deref().map_or(Ok(Position::REPLICA), serde_json::from_str);
    let position = position
        .map_err(|_| DomainError::invalid_argument("`after` must be the `next` of the previous response"))?;
    match verifier.page(&position).await {
        Err(error) if is_bucket_missing(&error) => Err(DomainError::invalid_argument(format!(
            "the destination bucket `{}` does not exist in the other store. Create it, and all objects are copied again",
            verifier.replica.rules.destination()
        ))),
        result => result,
    }
}

struct Verifier {
    replica: Replica,
    is_deep: bool,
}

impl Verifier {
    async fn page(&self, position: &Position) -> Result<ReplicaComparison, DomainError> {
        let prefixes = self.replica.rules.prefixes();
        let scan = position.scan(&self.replica.copier, &prefixes)?;
        let ((mut objects, next), is_local) = match position {
            Position::Replica { token, .. } => (scan.only_remote(token.clone()).await?, false),
            Position::Local { after, .. } => (scan.local(after.as_deref()).await?, true),
        };
        objects.retain(|entry| is_local || !entry.key.ends_with(PROBE_NAME));
        let mut work = Vec::new();
        for entry in &objects {
            work.push(async move {
                if is_local {
                    self.verify_object(&entry.key).await
                } else {
                    self.only_in_replica(entry).await
                }
            });
        }
        let mut verdicts = all(work).await?;
        if let Position::Local { after, .. } = position {
            let copied = objects
                .iter()
                .zip(&verdicts)
                .filter(|(_, verdict)| matches!(verdict, Verdict::Same | Verdict::Warning(_)));
            let unlisted =
                unlisted(&scan, after.clone(), copied.map(|(entry, _)| entry.key.clone()).collect()).await?;
            for (ObjectEntry { key, .. }, verdict) in objects.iter().zip(&mut verdicts) {
                // The copy may have been deleted since it was compared.
                if unlisted.contains(key) && scan.remote.head(key, None).await?.is_some() {
                    *verdict = Verdict::Different(UNLISTED.into());
                }
            }
        }
        let next = position.advance(next, &prefixes).as_ref().map(serde_json::to_string).transpose();
        let next = next.map_err(|error| DomainError::Internal(error.to_string()))?;
        let mut comparison = ReplicaComparison { next, ..ReplicaComparison::default() };
        for (ObjectEntry { key, .. }, verdict) in objects.into_iter().zip(verdicts) {
            match verdict {
                Verdict::Same => comparison.same += 1,
                Verdict::Changed => comparison.changed += 1,
                Verdict::Deleted => comparison.extra += 1,
                Verdict::Extra => {
                    comparison.extra += 1;
                    comparison.restorable.push(key);
                }
                Verdict::Newer(detail) => {
                    comparison.different.push(format!("{key}: {detail}; {NEWER_COPY}"));
                    comparison.restorable.push(key);
                }
                Verdict::CustomerKey => {
                    comparison.warnings.push(format!("{key}: SSE-C objects are not replicated"));
                }
                Verdict::NotDeleted => {
                    comparison.extra += 1;
                    comparison.different.push(format!("{key}: it should have been deleted in the replica"));
                }
                Verdict::Warning(warning) => comparison.warnings.push(format!("{key}: {warning}")),
                Verdict::Missing => comparison.missing.push(key),
                Verdict::Different(detail) => comparison.different.push(format!("{key}: {detail}")),
            }
        }
        Ok(comparison)
    }

    async fn only_in_replica(
        &self,
        ObjectEntry { key, version }: &ObjectEntry,
    ) -> Result<Verdict, DomainError> {
        let is_deleted = self.replica.is_superseded(key, None, version, &Evidence::default()).await?;
        Ok(match is_deleted {
            false => Verdict::Extra,
            true if self.replica.copier.head(key).await?.is_some() => Verdict::Changed,
            true if self.replica.follows_deletions(key) => Verdict::NotDeleted,
            true => Verdict::Deleted,
        })
    }

    async fn classify_difference(
        &self,
        key: &str,
        local_object: &ObjectHead,
        remote_object: &RemoteHead,
        detail: String,
    ) -> Result<Verdict, DomainError> {
        let is_older = self
            .replica
            .is_superseded(
                key,
                Some(local_object),
                &remote_object.head.version,
                &Evidence::default().with_copy(&remote_object.head),
            )
            .await?;
        Ok(if is_older { Verdict::Different(detail) } else { Verdict::Newer(detail) })
    }

    async fn verify_object(&self, key: &str) -> Result<Verdict, DomainError> {
        let Some(head) = self.replica.copier.head(key).await? else { return Ok(Verdict::Changed) };
        if matches!(head.verified_key(), Err(DomainError::CustomerKeyMissing)) {
            return Ok(Verdict::CustomerKey);
        }
        if is_ambiguous(&*self.replica.copier.remote, key).await? {
            return Ok(Verdict::Different(format!("it is not sent, because {LEADING_SLASH}")));
        }
        let compare = async {
            let Some(copy) = self.replica.copier.remote.head(key, None).await? else {
                return Ok(Verdict::Missing);
            };
            Ok::<_, DomainError>(match self.replica.copier.difference(key, &head, &copy).await? {
                None | Some(Difference::NotKept(_))
                    if self.is_deep && !self.replica.copier.has_same_bytes(key, &head.version).await? =>
                {
                    Verdict::Different(CONTENTS_DIFFER.into())
                }
                None => Verdict::Same,
                Some(Difference::NotKept(warning)) => Verdict::Warning(warning),
                Some(Difference::Content) => {
                    self.classify_difference(key, &head, &copy, "the size or the ETag differs".into()).await?
                }
                Some(Difference::Header(name)) => {
                    self.classify_difference(key, &head, &copy, format!("the header {name} differs")).await?
                }
                Some(Difference::Tags) => Verdict::Different("the tags differ".into()),
            })
        };
        match compare.await {
            Ok(Verdict::Same) => Ok(Verdict::Same),
            _ if !is_unchanged(Some(&head), self.replica.copier.head(key).await?.as_ref()) => {
                Ok(Verdict::Changed)
            }
            Err(error) => Ok(Verdict::Different(format!("it could not be compared: {error}"))),
            verdict => verdict,
        }
    }
}

/// Returns the `keys` that the store's listing omits. All `keys` must sort after `after`.
///
/// It first reads only the pages that cover the range of `keys`. If some keys are not found there, it reads the whole listing, because a
/// store may sort keys differently.
async fn unlisted(
    scan: &Scan<'_>,
    after: Option<String>,
    mut keys: BTreeSet<String>,
) -> Result<BTreeSet<String>, DomainError> {
    for first in after.map(ListStart::After).into_iter().chain([ListStart::Beginning]) {
        let is_full_listing = matches!(first, ListStart::Beginning);
        let (mut start, mut tokens) = (first, Tokens::default());
        while let Some(last) = keys.last().cloned() {
            let page = scan.remote.page(scan.prefix, &start, MAX_LIST_PAGE).await?;
            let is_past = !is_full_listing && page.items().next().is_some_and(|entry| entry.key > last);
            for entry in page.items() {
                keys.remove(&entry.key);
            }
            let Some(token) = page.next.filter(|_| !is_past) else { break };
            start = ListStart::Token(tokens.follow(token)?);
        }
    }
    Ok(keys)
}
