//! Tests a replication destination before it is used: writes, reads and removes a probe object, and reports which object attributes the
//! destination does not preserve.
//!
//! Only listing and writing must succeed. Access keys for backups often lack read or delete permission, which only causes a warning.

use crate::control::Control;
use crate::control::types::VersioningMode;
use crate::error::DomainError;
use crate::objects::types::{ListStart, ObjectHead};
use crate::overlay::Overlay;
use crate::overlay::remote::{Content, RemoteBucket, Upload};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use hayloft_common::boxed;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::setting::{RemoteStore, Replication, Tag, TagSet};
use hayloft_common::schema::{ObjectData, ObjectDetail, ObjectMetadata, ObjectVersion, VersionExtension};
use hayloft_common::stamp::Stamp;
use md5::{Digest as _, Md5};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// The name of the probe object. It is appended to a rule's prefix, because the access key may be restricted to that prefix.
pub const PROBE_NAME: &str = ".hayloft-probe";
const CONTENT: &[u8] = b"Hayloft wrote this object to test replication. It can be deleted.\n";
const SIZE: u64 = CONTENT.len() as u64;
/// The probe's headers: name, value, and the label used in warnings.
const HEADERS: [(&str, &str, &str); 7] = [
    ("content-type", "text/x-hayloft-probe", "Content types"),
    ("cache-control", "no-store", "Cache-Control headers"),
    ("content-disposition", "attachment", "Content-Disposition headers"),
    ("content-language", "en", "Content-Language headers"),
    ("expires", "Thu, 01 Jan 2099 00:00:00 GMT", "Expires headers"),
    ("x-amz-meta-probe", "hayloft", "User metadata fields"),
    ("x-amz-website-redirect-location", "/", "Website redirects"),
];
/// The timeout for the whole test. Without it, the S3 client would retry for longer than an operator or an SDK waits.
const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_PREFIXES: usize = 8;
/// S3's limit on the length of a key.
const MAX_KEY: usize = 1024;
/// The maximum number of probe versions that one test deletes.
const MAX_VERSIONS: usize = 16;
/// Attempts to write and read the probe. A concurrent test of the same destination may delete it before it is read.
const ATTEMPTS: usize = 3;
/// A store's error message is truncated to this many characters.
const MAX_REASON: usize = 400;

/// What is to be replicated, and where to.
pub struct Plan {
    pub source: Option<BucketId>,
    pub remote_bucket: String,
    pub prefixes: Vec<String>,
    pub has_deletions: bool,
}

impl Plan {
    pub fn of(source: BucketId, rules: &Replication) -> Self {
        Self {
            source: Some(source),
            remote_bucket: rules.destination().to_owned(),
            prefixes: rules.prefixes().into_iter().map(str::to_owned).collect(),
            has_deletions: rules.has_deletions(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    /// Replication cannot work until the destination or the target is corrected.
    #[error("{0}")]
    Refused(String),
    /// The test did not finish, as during an outage.
    #[error("{0}")]
    Inconclusive(String),
}

impl TrialError {
    fn new(step: &str, error: &DomainError, advice: &str) -> Self {
        let text = format!("{step} failed: {}", reason(error));
        if is_refusal(error) { Self::Refused(format!("{text}. {advice}")) } else { Self::Inconclusive(text) }
    }
}

/// Warnings for the operator, deduplicated across prefixes.
pub type Warnings = BTreeSet<String>;

fn reason(error: &DomainError) -> String {
    let text = match error {
        DomainError::Origin { reason } => reason.clone(),
        error => error.to_string(),
    };
    text.chars().take(MAX_REASON).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Parses the HTTP status from the S3 client's error message.
fn status(error: &DomainError) -> Option<u16> {
    error.to_string().split_once(" answers ")?.1.get(..3)?.parse().ok()
}

fn is_refusal(error: &DomainError) -> bool {
    matches!(error, DomainError::InvalidArgument { .. })
        || status(error).is_some_and(|status| status < 500 && ![408, 429].contains(&status))
}

/// Tests a destination. The result says what the replica will not keep, and what could not be tested or removed.
#[boxed]
pub async fn run(
    control: &Control,
    overlay: &Overlay,
    store: &RemoteStore,
    plan: &Plan,
) -> Result<Warnings, TrialError> {
    let timed_out = |_| TrialError::Inconclusive(format!("no answer within {} seconds", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, Box::pin(test(control, overlay, store, plan))).await.map_err(timed_out)?
}

async fn test(
    control: &Control,
    overlay: &Overlay,
    store: &RemoteStore,
    plan: &Plan,
) -> Result<Warnings, TrialError> {
    let unreachable = |error| TrialError::new("connecting", &error, "Check the target's address");
    // Mark writes as replicas, so that another Hayloft cluster does not replicate the probe further.
    let remote = overlay.connect_replica(&store.bucket(&plan.remote_bucket)).map_err(unreachable)?;
    if let Some(source) = plan.source
        && remote.hayloft_bucket_id().await.map_err(unreachable)? == Some(source.to_string())
    {
        return Err(TrialError::Refused("the destination is this bucket itself: name another bucket".into()));
    }
    // Try all attributes again, because the operator may have changed the permissions since the last upload.
    remote.reset_attribute_support();
    let mut probes = Vec::new();
    for prefix in plan.prefixes.iter().take(MAX_PREFIXES) {
        remote.page(prefix, &ListStart::Beginning, 1).await.map_err(|error| {
            TrialError::new(
                "listing",
                &error,
                "Check the bucket's name and the key, which needs s3:ListBucket",
            )
        })?;
        probes.push(Probe { remote: &*remote, key: format!("{prefix}{PROBE_NAME}"), plan }.run());
    }
    let mut warnings = Warnings::new();
    // Let all probes finish even if one fails, because cancelling them would leave their objects behind.
    for result in future::join_all(probes).await {
        warnings.extend(result?);
    }
    if plan.prefixes.len() > MAX_PREFIXES {
        warnings.insert(format!("Only the first {MAX_PREFIXES} prefixes were tested."));
    }
    match loses_versions(control, &*remote, plan).await {
        Ok(false) => {}
        Ok(true) => {
            warnings.extend(["Earlier versions are not kept: the destination has no versioning.".into()]);
        }
        Err(error) => {
            warnings
                .extend([format!("It is unknown whether earlier versions are kept: {}.", reason(&error))]);
        }
    }
    Ok(warnings)
}

async fn loses_versions(
    control: &Control,
    remote: &dyn RemoteBucket,
    plan: &Plan,
) -> Result<bool, DomainError> {
    let Some(source) = plan.source else { return Ok(false) };
    let mode = control.read_settings(source).await?.versioning_mode()?;
    Ok(mode == VersioningMode::Enabled && !remote.has_versioning().await?)
}

fn tags() -> TagSet {
    TagSet { tags: vec![Tag { key: "hayloft".into(), value: "probe".into() }] }
}

fn probe_head() -> ObjectHead {
    let mut metadata =
        ObjectMetadata::from_headers(HEADERS.map(|(name, value, _)| (name.into(), value.into())).into());
    metadata.set_tags(&tags());
    let data = ObjectData::Inline(Vec::new());
    let version = ObjectVersion {
        id: VersionId::default(),
        modified_ms: 0,
        size: SIZE,
        etag: hex::encode(Md5::digest(CONTENT)),
        checksum: None,
        detail: Some(Box::new(ObjectDetail {
            metadata,
            checksum: None,
            parts: Vec::new(),
            data,
            sealed: None,
        })),
        extension: VersionExtension::default(),
    };
    ObjectHead::new(version, Stamp::ZERO)
}

fn content(range: Range<u64>) -> Content {
    let bytes = CONTENT.get(range.start as usize..range.end as usize).unwrap_or_default();
    stream::iter([Ok(Bytes::from_static(bytes))]).boxed()
}

/// The test of one prefix.
struct Probe<'a> {
    remote: &'a dyn RemoteBucket,
    key: String,
    plan: &'a Plan,
}

impl Probe<'_> {
    async fn run(self) -> Result<Warnings, TrialError> {
        let key = &self.key;
        let untested = |why: &str| Ok([format!("Writing was not tested: {why}.")].into());
        if key.len() > MAX_KEY {
            return untested("the prefix leaves no space for the name of a probe");
        }
        // Ignore errors here. The access key may lack read permission, which is reported below.
        let existing = self.remote.head(key, None).await.ok().flatten();
        if existing.as_ref().is_some_and(|object| object.head.version.size != SIZE) {
            return untested(&format!("{key} exists and is not a probe"));
        }
        let (head, mut read) = (probe_head(), Ok(None));
        for _ in 0..ATTEMPTS {
            match self.remote.put(key, Upload { head: &head, content: &content }).await {
                Ok(()) => {}
                // The upload reads its tags back, and gets a 404 if a concurrent test has deleted the probe.
                Err(error) if status(&error) == Some(404) => continue,
                // A store that forbids deletions may forbid overwrites too, and still accept new keys.
                Err(error) if existing.is_some() && matches!(status(&error), Some(403 | 409)) => {
                    return untested(&format!(
                        "the earlier probe {key} cannot be replaced: {}",
                        reason(&error)
                    ));
                }
                Err(error) => {
                    let advice = "Check that the key has s3:PutObject, and that the target's encryption and storage class suit the bucket";
                    return Err(TrialError::new(&format!("writing {key}"), &error, advice));
                }
            }
            read = self.read().await;
            if !matches!(read, Ok(None)) {
                break;
            }
        }
        let leftover = self.remove().await;
        let mut warnings = match read {
            Ok(Some(warnings)) => warnings,
            Ok(None) => {
                return Err(TrialError::Refused(format!(
                    "the store accepted {key} but does not return what was written. Check the store, and any proxy in front of it"
                )));
            }
            Err(DomainError::Archived { .. }) => [
                "Objects are archived there: restore them in that store before a deep verification, a repair or a migration.".into(),
            ].into(),
            Err(error) if is_refusal(&error) => [format!(
                "The probe cannot be read: {}. Large objects, comparisons and restores fail until the key has s3:GetObject.",
                reason(&error)
            )].into(),
            Err(error) => return Err(TrialError::Inconclusive(format!("reading {key} failed: {}", reason(&error)))),
        };
        warnings.extend(leftover);
        Ok(warnings)
    }

    /// Reads the probe back, and returns a warning for each lost attribute. Returns `None` if the content is missing or differs.
    async fn read(&self) -> Result<Option<Warnings>, DomainError> {
        let Some(mut download) = self.remote.open(&self.key, None, None).await? else { return Ok(None) };
        let mut rest = CONTENT;
        while let Some(piece) = download.body.try_next().await? {
            let Some(after) = rest.strip_prefix(&piece[..]) else { return Ok(None) };
            rest = after;
        }
        let mut warnings = Warnings::new();
        for (name, value, label) in HEADERS {
            if download.remote_head.head.metadata().header(name) != Some(value) {
                warnings.insert(format!("{label} are not kept by this store."));
            }
        }
        // A restore asks for tags only if the object's headers announce some.
        if !download.remote_head.has_tags
            || !self.remote.tags(&self.key, None).await.is_ok_and(|stored| stored == tags())
        {
            warnings.insert(
                "Object tags are not kept: the store has none, or the key may not write and read them."
                    .into(),
            );
        }
        for option in self.remote.ignored_options(&self.key).await? {
            warnings.insert(format!("The store does not confirm the target's {option}, and may ignore it."));
        }
        Ok(rest.is_empty().then_some(warnings))
    }

    /// Deletes the probe and its versions. Returns a warning if that fails.
    async fn remove(&self) -> Option<String> {
        let key = &self.key;
        if let Err(error) = self.remote.delete(key).await {
            let effect = if self.plan.has_deletions {
                "Deletions are not replicated until the key has s3:DeleteObject"
            } else {
                "Replication without deletions is not affected"
            };
            return Some(format!("The probe {key} was not deleted: {}. {effect}.", reason(&error)));
        }
        // Do not warn if the versioning status cannot be read, because replication itself does not need that permission.
        if !self.remote.has_versioning().await.is_ok_and(|is_versioned| is_versioned) {
            return None;
        }
        let error = self.remove_versions().await.err()?;
        Some(format!("The probe {key} remains as a noncurrent version of {SIZE} bytes: {}.", reason(&error)))
    }

    async fn remove_versions(&self) -> Result<(), DomainError> {
        let (mut listed, next) = self.remote.versions(&self.key, None, MAX_VERSIONS).await?;
        listed.retain(|entry| entry.key == self.key);
        // Delete markers are removed last, and only if that exposes no older version.
        let has_only_probes = next.is_none()
            && listed.iter().all(|entry| entry.version.is_marker() || entry.version.size == SIZE);
        listed.retain(|entry| has_only_probes || entry.version.size == SIZE);
        listed.sort_by_key(|entry| entry.version.is_marker());
        for entry in &listed {
            if let Some(id) = &entry.id {
                self.remote.delete_version(&self.key, id).await?;
            }
        }
        Ok(())
    }
}
