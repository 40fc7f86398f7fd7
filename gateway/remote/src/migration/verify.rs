//! Verifies a migration: every object in the origin (the old store) must have been copied, or changed or deleted locally.
//!
//! It follows the origin's listings and looks each key up, so key order does not matter. It runs one page for each call, and records its
//! verdict after the last, for [`super::origin::remove`].

use super::compare::{Comparer, Depth, Verdict};
use super::cursor::Cursor;
use super::error::MigrationError;
use super::probe;
use super::progress::{self, FINDINGS, Findings};
use crate::copier::CONTENTS_DIFFER;
use crate::scan::Scan;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::ObjectVersion;
use hayloft_gateway_data::overlay::history::{
    History, HistoryCursor, fits_as_noncurrent, histories, history_of,
};
use hayloft_gateway_data::overlay::local::{current, versions_of};
use hayloft_gateway_data::overlay::remote::Tokens;
use hayloft_gateway_data::overlay::whiteouts::Fingerprint;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{
    Bucket, DomainError, Gateway, ObjectEntry, RemoteVersion, VersionEntry, VersioningMode,
};
use hayloft_proto::admin::Comparison;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Objects that one call compares. Each takes up to three requests to the origin.
const PAGE: usize = 250;

/// The phases of a verification: the origin's current objects, the local objects, then the origin's version histories. `shared` counts the
/// keys that exist on both sides, from which the number of local-only objects is derived.
#[derive(Serialize, Deserialize)]
enum Phase {
    Objects { token: Option<String>, shared: u64 },
    Local { after: Option<String>, shared: u64 },
    Versions { cursor: Option<HistoryCursor> },
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    /// `None` before the first page.
    phase: Option<Phase>,
    has_failed: bool,
    warnings: BTreeSet<String>,
}

/// Compares one page. `after` is the `next` of the previous page.
#[boxed]
pub async fn step(
    gateway: &Gateway,
    bucket: &Bucket,
    depth: Depth,
    after: Option<String>,
) -> Result<Comparison, MigrationError> {
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let origin = gateway.overlay.origin_in(&settings)?.ok_or(MigrationError::NoOrigin)?;
    let Cursor { from, state: State { phase, has_failed, warnings } } = Cursor::read(after);
    let covers_all_keys = from.is_empty();
    let mut recorded = progress::findings(&settings.row);
    let depth = if recorded.contents_differed { Depth::Contents } else { depth };
    let now_ms = gateway.overlay.env.wall_millis();
    let comparer = Comparer { gateway, bucket, origin: &origin, depth, now_ms, warnings: warnings.into() };
    if phase.is_none() {
        let warnings = probe::warnings(gateway, bucket, &*origin.remote).await?;
        comparer.warnings.lock().extend(warnings.clone());
        // Clear the previous result first, so that an interrupted verification does not leave the bucket marked as verified.
        recorded = Findings { warnings, verified_ms: None, ..recorded };
        gateway.control.set_record(bucket.id(), FINDINGS, &recorded).await?;
    }
    let phase = phase.unwrap_or(Phase::Objects { token: None, shared: 0 });
    let page =
        Page { comparer, from: &from, is_versioned: settings.versioning_mode()? == VersioningMode::Enabled };
    let mut comparison = Comparison::default();
    let next = page.run(phase, &mut comparison).await?;
    let has_failed = has_failed || !comparison.missing.is_empty() || !comparison.different.is_empty();
    let warnings = page.comparer.warnings.into_inner();
    comparison.warnings = warnings.iter().cloned().collect();
    comparison.passed = next.is_none().then_some(!has_failed);
    let has_passed = covers_all_keys && comparison.passed == Some(true);
    let contents_differ = comparison.different.iter().any(|detail| detail.ends_with(CONTENTS_DIFFER));
    if next.is_none() || contents_differ {
        let findings = Findings {
            warnings: comparison.warnings.clone(),
            verified_ms: has_passed.then(|| gateway.overlay.env.wall_millis()),
            contents_differed: contents_differ || (recorded.contents_differed && !has_passed),
        };
        gateway.control.set_record(bucket.id(), FINDINGS, &findings).await?;
    }
    comparison.next =
        Cursor::write(from, next.map(|phase| State { phase: Some(phase), has_failed, warnings }))?;
    Ok(comparison)
}

/// Runs all pages.
#[boxed]
pub async fn run(gateway: &Gateway, bucket: &Bucket, depth: Depth) -> Result<Comparison, MigrationError> {
    let (mut all, mut after, mut cursors) = (Comparison::default(), None, Tokens::default());
    loop {
        all.add(step(gateway, bucket, depth, after).await?);
        let Some(next) = all.next.take() else { return Ok(all) };
        after = Some(cursors.follow(next)?);
    }
}

fn has_same_content(ours: &VersionEntry, theirs: &ObjectVersion) -> bool {
    // Empty objects match regardless of ETag, because MinIO gives an encrypted empty object an opaque one.
    let is_empty = |version: &ObjectVersion| version.size == 0 && !version.is_marker();
    (is_empty(&ours.version) && is_empty(theirs))
        || (ours.version.size, Fingerprint::of(&ours.version)) == (theirs.size, Fingerprint::of(theirs))
}

/// Removes and returns the local version with the content of `theirs`. If several match, picks the closest modification time.
fn take_copy<'a>(unmatched: &mut Vec<&'a VersionEntry>, theirs: &ObjectVersion) -> Option<&'a VersionEntry> {
    let candidates = unmatched.iter().enumerate().filter(|(_, ours)| has_same_content(ours, theirs));
    let nearest = candidates
        .min_by_key(|(_, ours)| (ours.version.modified_ms / 1000).abs_diff(theirs.modified_ms / 1000));
    nearest.map(|(index, _)| index).map(|index| unmatched.remove(index))
}

/// Reports an origin error for one object as a difference, so that the verification continues.
fn refusal_as_difference(verdict: Result<Verdict, DomainError>) -> Result<Verdict, DomainError> {
    match verdict {
        Err(error @ (DomainError::Origin { .. } | DomainError::Archived { .. })) => {
            Ok(Verdict::Different(format!("it could not be compared: {error}")))
        }
        verdict => verdict,
    }
}

fn record_failure(comparison: &mut Comparison, name: String, verdict: Verdict) {
    match verdict {
        Verdict::Missing => comparison.missing.push(name),
        Verdict::Different(detail) => comparison.different.push(format!("{name}: {detail}")),
        Verdict::Same | Verdict::ChangedLocally => {}
    }
}

struct Page<'a> {
    comparer: Comparer<'a>,
    /// Only keys after this one are compared.
    from: &'a str,
    is_versioned: bool,
}

impl Page<'_> {
    /// Returns the phase of the next page.
    async fn run(&self, phase: Phase, comparison: &mut Comparison) -> Result<Option<Phase>, DomainError> {
        let Comparer { gateway, bucket, origin, .. } = &self.comparer;
        let scan = Scan { from: self.from, ..Scan::new(&gateway.objects, bucket, &*origin.remote, PAGE) };
        Ok(match phase {
            Phase::Objects { token, mut shared } => {
                let (pairs, next) = scan.remote(token).await?;
                let mut work = Vec::new();
                for (theirs, versions) in &pairs {
                    shared = shared.saturating_add(u64::from(current(versions).is_some()));
                    work.push(async move { refusal_as_difference(self.object(theirs, versions).await) });
                }
                for ((theirs, _), verdict) in pairs.iter().zip(all(work).await?) {
                    comparison.same += u64::from(verdict == Verdict::Same);
                    comparison.newer += u64::from(verdict == Verdict::ChangedLocally);
                    record_failure(comparison, theirs.key.clone(), verdict);
                }
                Some(match next {
                    None => Phase::Local { after: None, shared },
                    token => Phase::Objects { token, shared },
                })
            }
            Phase::Local { after, shared } => {
                let scan = Scan { page_size: MAX_LIST_PAGE, ..scan };
                let (local_objects, next) = scan.local(after.as_deref()).await?;
                let (remote_objects, _) = scan.counterparts(after.as_deref()).await?;
                let count = local_objects.len() as u64;
                comparison.only_here = count.saturating_sub(shared);
                let unlisted = local_objects
                    .into_iter()
                    .map(|ours| ours.key)
                    .filter(|key| !remote_objects.contains_key(key))
                    .collect();
                comparison.different.extend(self.vanished(unlisted).await?);
                match next {
                    None if self.is_versioned && origin.remote.has_versioning().await? => {
                        Some(Phase::Versions { cursor: None })
                    }
                    None => None,
                    after => Some(Phase::Local { after, shared: shared.saturating_sub(count) }),
                }
            }
            Phase::Versions { cursor } => {
                let (mut page, cursor) = histories(&*origin.remote, cursor).await?;
                page.retain(|key, _| key.as_str() > self.from);
                let local = versions_of(&gateway.objects, bucket, page.keys().cloned().collect()).await?;
                let mut work = Vec::new();
                for (key, history) in &page {
                    work.push(self.history(history, local.get(key).map_or(&[][..], Vec::as_slice)));
                }
                for (name, verdict) in all(work).await?.into_iter().flatten() {
                    record_failure(comparison, name, verdict);
                }
                cursor.is_some().then_some(Phase::Versions { cursor })
            }
        })
    }

    async fn has_whiteout(&self, key: &str) -> Result<bool, DomainError> {
        self.comparer.gateway.overlay.whiteouts.contains(self.comparer.bucket.id(), key).await
    }

    /// Whether `ours` is an earlier version in the origin that became current here, because a client deleted the newer ones.
    async fn was_promoted(&self, ours: &VersionEntry) -> Result<bool, DomainError> {
        if !self.is_versioned || !self.has_whiteout(&ours.key).await? {
            return Ok(false);
        }
        let history = history_of(&*self.comparer.origin.remote, &ours.key).await?;
        Ok(history.iter().any(|theirs| has_same_content(ours, &theirs.version)))
    }

    /// Compares a current object of the origin with the versions of its key here.
    async fn object(&self, entry: &ObjectEntry, versions: &[VersionEntry]) -> Result<Verdict, DomainError> {
        let (ObjectEntry { key, version: theirs }, comparer) = (entry, &self.comparer);
        if let Some(ours) = current(versions) {
            // An exported object may have another ETag in the origin.
            if has_same_content(ours, theirs)
                || (ours.version.size == theirs.size
                    && comparer.origin.remote.is_copy_of(key, &ours.version.etag).await?)
            {
                return comparer.compare(ours, None).await;
            }
            // A local write that hides a newer object in the origin loses data only in an unversioned bucket.
            let shadows_remote = !self.is_versioned && !comparer.is_later(ours, theirs.modified_ms);
            if shadows_remote || (comparer.is_imported(ours).await? && !self.was_promoted(ours).await?) {
                let describe =
                    |version: &ObjectVersion| format!("{} bytes with ETag {}", version.size, version.etag);
                let detail = format!("{} here, {} there", describe(&ours.version), describe(theirs));
                return Ok(Verdict::Different(detail));
            }
        }
        // With versioning, an object that was overwritten or deleted must still be here as an earlier version.
        if self.is_versioned
            && let Some(copy) = take_copy(&mut versions.iter().collect(), theirs)
        {
            let verdict = comparer.compare(copy, None).await?;
            return Ok(if verdict == Verdict::Same { Verdict::ChangedLocally } else { verdict });
        }
        if self.is_versioned {
            return Ok(if self.was_deleted(key, theirs).await? {
                Verdict::ChangedLocally
            } else {
                Verdict::Missing
            });
        }
        if current(versions).is_some() {
            return Ok(Verdict::ChangedLocally);
        }
        let overlay = &comparer.gateway.overlay;
        Ok(match overlay.deletion_date(comparer.bucket, key).await? {
            Some(date) if overlay.is_newer_in_origin(theirs.modified_ms, date) => {
                Verdict::Different("it was written in the old store after it was deleted here".into())
            }
            Some(_) => Verdict::ChangedLocally,
            None => Verdict::Missing,
        })
    }

    /// Whether an origin version with no local copy was deleted locally. The key's whiteout (its local deletion record) must list the
    /// version, and must not be older than it.
    async fn was_deleted(&self, key: &str, theirs: &ObjectVersion) -> Result<bool, DomainError> {
        let overlay = &self.comparer.gateway.overlay;
        let date = overlay.whiteouts.date(self.comparer.bucket.id(), key).await?;
        Ok(date.is_some_and(|date| !overlay.is_newer_in_origin(theirs.modified_ms, date))
            && overlay
                .whiteouts
                .has_version(self.comparer.bucket.id(), key, &Fingerprint::of(theirs))
                .await?)
    }

    /// Finds imported objects that the origin no longer has: something still writes there, or the store has lost data.
    async fn vanished(&self, keys: BTreeSet<String>) -> Result<Vec<String>, DomainError> {
        let Comparer { gateway, bucket, origin, .. } = &self.comparer;
        let local = versions_of(&gateway.objects, bucket, keys).await?;
        let mut work = Vec::new();
        for ours in local.values().filter_map(|versions| current(versions)) {
            work.push(async move {
                let is_gone = self.comparer.is_imported(ours).await?
                    && origin.remote.head(&ours.key, None).await?.is_none()
                    && !self.was_promoted(ours).await?;
                Ok::<_, DomainError>(
                    is_gone.then(|| {
                        format!("{}: it was deleted in the old store after it was copied", ours.key)
                    }),
                )
            });
        }
        Ok(all(work).await?.into_iter().flatten().collect())
    }

    /// Compares the noncurrent versions and delete markers of a key. Each needs a copy of its own.
    async fn history(
        &self,
        history: &History,
        local: &[VersionEntry],
    ) -> Result<Vec<(String, Verdict)>, DomainError> {
        let (mut unmatched, mut verdicts) = (local.iter().collect(), Vec::new());
        for RemoteVersion { key, id, is_latest, version } in history {
            let copy = take_copy(&mut unmatched, version);
            let verdict = match copy {
                // The `Objects` phase has already compared current objects.
                _ if *is_latest && !version.is_marker() => continue,
                Some(_) if version.is_marker() => continue,
                Some(copy) => refusal_as_difference(self.comparer.compare(copy, id.as_deref()).await)?,
                None if fits_as_noncurrent(version) && self.was_deleted(key, version).await? => continue,
                None => Verdict::Missing,
            };
            let kind = if version.is_marker() { "delete marker" } else { "version" };
            verdicts.push((format!("{key} ({kind} {})", id.as_deref().unwrap_or("null")), verdict));
        }
        Ok(verdicts)
    }
}
