//! The migration state common to all gateways. It is stored in the bucket's settings row, under reserved setting numbers.

use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::MIGRATION_LEASES;
use hayloft_gateway_data::control::cached_settings::read_record;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(super) use hayloft_common::schema::setting::number::MIGRATION_FINDINGS as FINDINGS;

/// What one gateway has done for a bucket. Gateways of release 0.2 read and write it too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The time of the gateway's last heartbeat.
    pub seen_ms: u64,
    pub objects: u64,
    pub bytes: u64,
    /// What could not be fetched in the last round, and why.
    pub failures: Vec<String>,
    /// The gateways among which the keys were divided in the last round. Set only if that round found nothing to do.
    pub idle_with: Option<Vec<u16>>,
}

/// What the last probe or verification found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Findings {
    pub(super) warnings: Vec<String>,
    /// When the verification ended, if it passed.
    pub(super) verified_ms: Option<u64>,
    /// A verification found differing object contents. Later verifications always compare contents, until one passes.
    #[serde(default)]
    pub(super) contents_differed: bool,
}

pub fn of_gateways(settings: &SettingsRow) -> BTreeMap<u16, Progress> {
    let numbers = settings.documents.range(MIGRATION_LEASES).map(|(number, _)| *number);
    numbers.filter_map(|number| Some((number, read_record(settings, number)?))).collect()
}

pub(super) fn findings(settings: &SettingsRow) -> Findings {
    read_record(settings, FINDINGS).unwrap_or_default()
}
