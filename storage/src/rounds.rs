//! The progress of rounds, which are full passes such as a scrub, a rebalance or an index scan. It is stored in the metadata engine, so that rounds
//! resume after a restart.

use crate::blocks::DiskId;
use crate::meta::{Batch, Engine, MetaError, Space, View};
use hayloft_common::codec::{self, Format};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The scan that compares references, block index and disks.
pub const BLOCK_SCAN: &str = "block scan";
/// The check of everything on a node, as by `hayloft verify`.
pub const VERIFY: &str = "verify";

/// The durable progress of one kind of round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// Rises with each round that begins.
    pub number: u64,
    /// The earliest start of a requested round (wall clock, milliseconds), or `None` if none is requested. The current round finishes first.
    pub wanted: Option<u64>,
    /// When the current round began (wall clock, milliseconds). `None` if no round is running.
    pub began_ms: Option<u64>,
    /// Whether the current round was explicitly requested, in which case it is not spread out over time.
    pub asked: bool,
    /// The position of the current round, in the worker's own encoding. Empty at its start.
    #[serde(with = "serde_bytes")]
    pub cursor: Vec<u8>,
    /// The work completed in this round, in the same unit as `all`: bytes for a scrub, entries for a scan or rebalance.
    pub done: u64,
    /// The estimated total work. For a verification: its `faults` plus the losses that an operator has acknowledged.
    pub all: u64,
    /// When the last round that was finished began, and when it ended.
    pub last: Option<(u64, u64)>,
    /// Paused by an operator until explicitly resumed.
    pub paused: bool,
    /// The number of faults found by the last finished round.
    pub faults: u64,
    /// The node's disks as of the last finished round. A rebalance stores each disk's placement weight as the value; a block scan stores whether the
    /// disk was lost.
    pub disks: BTreeMap<DiskId, u64>,
}

impl Format for Round {
    const NAME: &'static str = "round of background work";
}

pub(crate) const ROUND_PREFIX: &[u8] = b"round:";

pub(crate) fn round_key(name: &str) -> Vec<u8> {
    [ROUND_PREFIX, name.as_bytes()].concat()
}

impl Round {
    /// Requests a round that starts no earlier than `from_ms`.
    pub fn request(&mut self, from_ms: u64) {
        self.wanted = Some(self.wanted.map_or(from_ms, |before| before.min(from_ms)));
    }

    /// Begins a round at `now_ms`.
    pub fn begin(&mut self, now_ms: u64) {
        self.number += 1;
        self.asked = self.wanted.take().is_some();
        self.began_ms = Some(now_ms);
        self.cursor.clear();
        (self.done, self.all) = (0, 0);
    }

    /// Whether a round was requested and may begin.
    pub fn is_due(&self, now_ms: u64) -> bool {
        // A timestamp far in the future was set by a clock that was wrong.
        self.wanted.is_some_and(|from| from <= now_ms || from > now_ms + 24 * 3_600_000)
    }

    /// Ends the present round as finished.
    pub fn finish(&mut self, now_ms: u64) {
        if let Some(began) = self.began_ms.take() {
            self.last = Some((began, now_ms));
        }
        self.cursor.clear();
    }
}

/// The stored record of a kind of round. A corrupt one counts as missing.
pub(crate) fn stored(view: &dyn View, name: &str) -> Result<Round, MetaError> {
    Ok(view
        .get(Space::Node, &round_key(name))?
        .and_then(|bytes| codec::decode(&bytes).ok())
        .unwrap_or_default())
}

/// Requests a round before the node has started.
pub fn request_at_start(engine: &dyn Engine, name: &str, from_ms: u64) -> Result<(), MetaError> {
    let mut round = stored(engine, name)?;
    round.request(from_ms);
    engine.commit(Batch::of_put(Space::Node, round_key(name), codec::encode(&round)), true)
}

#[cfg(test)]
mod tests {
    #[test]
    fn round_encoding_is_stable() {
        crate::golden::check::<super::Round>();
    }
}
