//! What a gateway remembers of its lifecycle scans, so that it does not scan a bucket again before something in it can be due.

use crate::invalidation::Mark;
use hayloft_common::id::BucketId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;

pub type LifecycleScans = Mutex<BTreeMap<BucketId, Scanned>>;

/// The last complete scan of a bucket.
pub struct Scanned {
    /// The hash of the rules.
    pub rules: String,
    pub has_coding: bool,
    /// From the day of the scan to the first day on which something that it listed is due, in days since the Unix epoch.
    pub days: Range<u64>,
    pub objects: Mark,
}
