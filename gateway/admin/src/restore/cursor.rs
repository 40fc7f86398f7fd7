//! What the first batch of a restore has decided for all later ones. The caller passes it from each batch to the next.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::id::BucketId;
use hayloft_common::stamp::RestoreId;
use hayloft_gateway_data::restore::{Position, Search};
use hayloft_gateway_data::store::undo::NoPoint;
use hayloft_proto::message;
use serde::{Deserialize, Serialize};

/// Tells a cursor from a key, which `after` may also be.
const PREFIX: &str = "hayloft-cursor:";

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) position: Position,
    pub(super) at_ms: u64,
    pub(super) began_ms: u64,
    pub(super) points: Option<Vec<u64>>,
    pub(super) recreated: Option<BucketId>,
    pub(super) undo: Option<Result<u64, NoPoint>>,
    /// `None` while a gateway before 0.6 may get the cursor. The following fields are then unused.
    #[serde(default)]
    pub(super) id: Option<RestoreId>,
    #[serde(default)]
    pub(super) search: Option<Search>,
    /// The growth so far, while a dry run checks the whole restore.
    #[serde(default)]
    pub(super) growth: Option<[i64; 2]>,
    #[serde(default)]
    pub(super) has_changes: bool,
}

impl Cursor {
    pub(super) fn new(position: Position, at_ms: u64, began_ms: u64) -> Self {
        let (points, recreated, undo, id, search, growth, has_changes) = Default::default();
        Self { position, at_ms, began_ms, points, recreated, undo, id, search, growth, has_changes }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        message::decode("cursor", &BASE64.decode(text.strip_prefix(PREFIX)?).ok()?).ok()
    }

    pub(super) fn encode(&self) -> String {
        format!("{PREFIX}{}", BASE64.encode(message::encode(self)))
    }

    /// Set if the restore brings back what is missing, rather than the state of one time.
    pub(super) fn missing_since_ms(&self) -> Option<u64> {
        self.search.as_ref()?.since_ms
    }
}
