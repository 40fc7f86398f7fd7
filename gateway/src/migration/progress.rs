//! The state of a migration that gateways share. It is kept among the bucket's settings, under numbers that no setting has.

use crate::domain::{DomainError, Gateway};
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// One [`Progress`] for each gateway.
const GATEWAYS: Range<u16> = 20_000..30_000;
/// The [`Findings`].
pub(super) const FINDINGS: u16 = 10_014;

/// What one gateway has done for a bucket. Gateways of release 0.2 read and write it too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Its last heartbeat.
    pub(super) seen_ms: u64,
    pub(super) objects: u64,
    pub(super) bytes: u64,
    /// What could not be fetched in the last round, and why.
    pub(super) failures: Vec<String>,
    /// Set if its last round found nothing to do: the gateways among which the keys were divided.
    pub(super) idle_with: Option<Vec<u16>>,
}

/// What the last probe or verification found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Findings {
    pub(super) warnings: Vec<String>,
    /// When the verification ended, if it passed.
    pub(super) verified_ms: Option<u64>,
    /// Contents were found to differ, so only a verification of contents can pass.
    #[serde(default)]
    pub(super) contents_differed: bool,
}

/// The number of a gateway's [`Progress`]. Two that get the same number both do that share of the work.
pub(super) fn number_of(gateway_name: &str) -> u16 {
    let hash = Hash::of(gateway_name.as_bytes());
    GATEWAYS.start
        + u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]) % (GATEWAYS.end - GATEWAYS.start)
}

pub(super) fn of_gateways(settings: &SettingsRow) -> BTreeMap<u16, Progress> {
    let read = |number: &u16| Some((*number, serde_json::from_slice(settings.document(*number)?).ok()?));
    settings.documents.range(GATEWAYS).map(|(number, _)| number).filter_map(read).collect()
}

pub(super) fn findings(settings: &SettingsRow) -> Findings {
    settings.document(FINDINGS).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

pub(super) async fn write(
    gateway: &Gateway,
    bucket: BucketId,
    number: u16,
    value: &(impl Serialize + Sync),
) -> Result<(), DomainError> {
    let json = serde_json::to_vec(value).map_err(|e| DomainError::Internal(e.to_string()))?;
    gateway.control.set_setting(bucket, number, Some(json)).await
}
