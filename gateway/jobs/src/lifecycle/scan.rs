//! Lists what a bucket's lifecycle rules can match, and decides what is due.

use super::classify::{VersionClassifier, VersionStatus};
use super::record::DAY_MS;
use super::transition::can_transition;
use hayloft_common::schema::setting::{Lifecycle, LifecycleItem, Tag};
use hayloft_gateway_data::{
    Bucket, DomainError, Gateway, ListUploads, ListVersions, Listed, UploadEntry, UploadStart, VersionEntry,
    VersionStart,
};
use std::collections::VecDeque;
use std::sync::Arc;

/// A bucket in which nothing changes is scanned at least this often, in days.
const MAX_SKIPPED_DAYS: u64 = 30;

/// A listed version, and whether it is current, noncurrent or an expired delete marker.
pub(super) type Candidate = (VersionEntry, VersionStatus);

/// The actions that are due for a version. Expiration wins, unless a lock prevents it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) expiration: bool,
    pub(super) transition: bool,
    /// Expiration is due, but deferred until the version is replicated.
    pub(super) is_deferred: bool,
}

/// What is due on one page, if its tags match.
#[derive(Default)]
pub(super) struct Page {
    pub(super) versions: Vec<Candidate>,
    pub(super) uploads: Vec<UploadEntry>,
    /// The number of entries, due or not.
    pub(super) listed: usize,
}

pub(super) struct Scan<'a> {
    gateway: &'a Gateway,
    pub(super) bucket: Arc<Bucket>,
    pub(super) rules: Lifecycle,
    /// The listings that are left.
    versions: VecDeque<(String, VersionStart)>,
    uploads: VecDeque<(String, UploadStart)>,
    classifier: VersionClassifier,
    today: u64,
    /// The first day after today on which something listed so far is due.
    pub(super) next_due_day: u64,
}

fn upload_item(upload: &UploadEntry) -> LifecycleItem<'_> {
    LifecycleItem { key: &upload.key, size: 0, tags: None, since_ms: upload.created_ms }
}

impl<'a> Scan<'a> {
    pub(super) fn new(
        gateway: &'a Gateway,
        bucket: Arc<Bucket>,
        rules: Lifecycle,
        has_versions: bool,
        today: u64,
    ) -> Self {
        Self {
            gateway,
            bucket,
            versions: rules
                .version_prefixes(has_versions)
                .into_iter()
                .map(|prefix| (prefix, VersionStart::Beginning))
                .collect(),
            uploads: rules
                .upload_prefixes()
                .into_iter()
                .map(|prefix| (prefix, UploadStart::Beginning))
                .collect(),
            rules,
            classifier: VersionClassifier::default(),
            today,
            next_due_day: today + MAX_SKIPPED_DAYS,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.versions.is_empty() && self.uploads.is_empty()
    }

    /// Lists up to `max` further entries.
    pub(super) async fn next(&mut self, max: usize, now_ms: u64) -> Result<Page, DomainError> {
        let mut page = Page::default();
        if let Some((prefix, start)) = self.versions.pop_front() {
            page.versions = self
                .list_versions(ListVersions { prefix, delimiter: None, start, max }, &mut page.listed)
                .await?;
        } else if let Some((prefix, start)) = self.uploads.pop_front() {
            page.uploads = self.list_uploads(ListUploads { prefix, delimiter: None, start, max }).await?;
            page.listed = page.uploads.len();
        }
        let is_version_due =
            |(entry, status): &Candidate, at_ms| self.due(entry, *status, None, at_ms) != Due::default();
        let is_upload_due = |upload: &UploadEntry, at_ms| self.rules.aborts(&upload_item(upload), at_ms);
        let is_any_due = |at_ms| {
            page.versions.iter().any(|version| is_version_due(version, at_ms))
                || page.uploads.iter().any(|upload| is_upload_due(upload, at_ms))
        };
        let mut day = self.next_due_day;
        while day > self.today + 1 && is_any_due(day * DAY_MS - 1) {
            day -= 1;
        }
        page.versions.retain(|version| is_version_due(version, now_ms));
        page.uploads.retain(|upload| is_upload_due(upload, now_ms));
        self.next_due_day = day;
        Ok(page)
    }

    async fn list_versions(
        &mut self,
        list: ListVersions,
        listed: &mut usize,
    ) -> Result<Vec<Candidate>, DomainError> {
        let prefix = list.prefix.clone();
        let page = self.gateway.objects.list_versions(&self.bucket, list).await?;
        let (mut candidates, mut last) = (Vec::new(), None);
        *listed = page.entries.len();
        for entry in page.entries {
            if let Listed::Entry(entry) = entry {
                last = Some(VersionStart::After(entry.key.clone(), entry.name));
                candidates.extend(self.classifier.observe(entry));
            }
        }
        match last.filter(|_| page.next.is_some()) {
            Some(start) => self.versions.push_front((prefix, start)),
            None => candidates.extend(self.classifier.end()),
        }
        Ok(candidates)
    }

    async fn list_uploads(&mut self, list: ListUploads) -> Result<Vec<UploadEntry>, DomainError> {
        let prefix = list.prefix.clone();
        let page = self.gateway.objects.list_uploads(&self.bucket, list).await?;
        if let Some(last) = page.items().last().filter(|_| page.next.is_some()) {
            self.uploads.push_front((prefix, UploadStart::After(last.key.clone(), last.upload)));
        }
        Ok(page.items().cloned().collect())
    }

    pub(super) fn due(
        &self,
        entry: &VersionEntry,
        status: VersionStatus,
        tags: Option<&[Tag]>,
        now_ms: u64,
    ) -> Due {
        let item_since =
            |since_ms| LifecycleItem { key: &entry.key, size: entry.version.size, tags, since_ms };
        let (rules, written) = (&self.rules, item_since(entry.version.modified_ms));
        let (expiration, transition) = match status {
            VersionStatus::Latest => (rules.expires(&written, now_ms), rules.transitions(&written, now_ms)),
            VersionStatus::Noncurrent { since_ms, newer } => {
                let noncurrent = item_since(since_ms);
                (
                    rules.expires_noncurrent(&noncurrent, newer, now_ms),
                    rules.transitions_noncurrent(&noncurrent, newer, now_ms),
                )
            }
            VersionStatus::ExpiredDeleteMarker => (rules.expires_marker(&written, now_ms), false),
        };
        Due {
            expiration,
            transition: transition && can_transition(entry) && self.gateway.control.has_coding(),
            is_deferred: false,
        }
    }
}
