//! Caches the keys with which a gateway encrypts ("seals") and decrypts ("opens") metadata rows, and records the rows that failed authentication
//! (`common/docs/encryption.md`).
//!
//! [`crate::cluster::Cluster`] applies the keys in every call, so higher layers never see an encrypted row and cannot send a plaintext one.

use crate::error::RpcError;
use crate::roster::trust::Trust;
use bytes::Bytes;
use hayloft_common::crypt::Keys;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::planted::PlantedBugs;
use hayloft_common::sealing::RejectedRow;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The rows of one storage node that this gateway has rejected since it started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejections {
    pub count: u64,
    pub last: RejectedRow,
    /// The time of the last rejection, on the `Env::now` clock.
    pub last_at: Duration,
    /// When the rejections began, or began again after a pause of [`Rejections::RECENT`].
    pub first_at: Duration,
}

impl Rejections {
    /// How long a rejection counts as a present problem.
    pub const RECENT: Duration = Duration::from_hours(1);
}

/// Caches a decrypted reply within one quorum read. Replicas normally send identical bytes, so a long listing is decrypted only once.
#[derive(Default)]
pub(crate) struct OpenedReply(OnceLock<(Bytes, Bytes)>);

impl OpenedReply {
    /// Shorter replies are cheaper to decrypt again than to cache.
    const MIN_LEN: usize = 4 << 10;

    /// Returns the decrypted reply, if another node has sent the same bytes.
    pub(crate) fn get(&self, sealed: &Bytes) -> Option<&Bytes> {
        self.0.get().filter(|(known, _)| known == sealed).map(|(_, open)| open)
    }

    /// Caches a reply in which no row was rejected.
    pub(crate) fn set(&self, sealed: &Bytes, open: impl FnOnce() -> Bytes) {
        if sealed.len() >= Self::MIN_LEN {
            self.0.get_or_init(|| (sealed.clone(), open()));
        }
    }
}

#[derive(Default)]
pub(crate) struct Sealer {
    /// A roster's digest and the keys derived from that roster. The keys are `None` if it has no wrapped key for this gateway.
    keys: Mutex<Option<(Hash, Option<Arc<Keys>>)>>,
    rejections: Mutex<BTreeMap<NodeId, Rejections>>,
}

impl Sealer {
    /// Returns `None` without a roster. An unencrypted cluster gets an empty key set, which detects the first encrypted row.
    pub(crate) fn keys(&self, trust: &Trust, planted: PlantedBugs) -> Result<Option<Arc<Keys>>, RpcError> {
        let Some(roster) = trust.roster() else { return Ok(None) };
        let mut cached = self.keys.lock();
        cached.take_if(|(digest, _)| *digest != roster.digest());
        let (_, keys) = cached.get_or_insert_with(|| {
            let state = roster.key_state();
            let keys = if state.is_encrypted() {
                trust.key().and_then(|key| roster.ring_for(key)).map(|ring| Keys::new(&ring, state.oldest))
            } else {
                Some(Keys::default())
            };
            (roster.digest(), keys.map(|keys| Arc::new(keys.with_bugs(planted))))
        });
        keys.clone().map(Some).ok_or_else(|| RpcError::StaleKeys {
            reason: "this gateway has not received the cluster's keys: start another gateway, or run `hayloft rotate`".into(),
        })
    }

    pub(crate) fn reject(&self, node: NodeId, row: &RejectedRow, now: Duration) {
        let mut all = self.rejections.lock();
        let count = all.get(&node).map_or(0, |rejections| rejections.count) + 1;
        let recent = all.get(&node).filter(|known| now.saturating_sub(known.last_at) < Rejections::RECENT);
        let first_at = recent.map_or(now, |known| known.first_at);
        all.insert(node, Rejections { count, last: row.clone(), last_at: now, first_at });
        // Logging is rate-limited, because a node can send any number of such rows.
        if count.is_power_of_two() {
            tracing::warn!(node = %node.short(), count, error = %row, "a storage node sent a row that failed authentication");
        }
    }

    pub(crate) fn rejections(&self) -> BTreeMap<NodeId, Rejections> {
        self.rejections.lock().clone()
    }
}
