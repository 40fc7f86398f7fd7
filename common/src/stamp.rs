//! Stamps, which order writes. A stamp is a hybrid logical timestamp, with a random writer number as the tie-breaker
//! (`common/docs/design.md`, "Consistency").
//!
//! A [`Stamp`] need not be close to real time. A replica that holds a newer row answers `Outdated(stamp)`, and the writer retries with a
//! higher stamp. Correctness therefore never depends on clocks; accurate clocks only avoid retries.

mod restore;

pub use restore::{InvalidRestoreId, RestoreId, RestoreMark};

use crate::env::Env;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The largest time that a stamp may carry, in microseconds (about 146,000 years). The limit leaves headroom to exceed any accepted
/// stamp without overflow, however wrong the clock that issued it.
pub const MAX_MICROS: u64 = u64::MAX / 4;

/// The position of a write in the total order of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Stamp {
    /// Hybrid logical time: microseconds since the Unix epoch, advanced when needed to exceed an earlier stamp.
    pub micros: u64,
    /// A random number for each write operation, so that two operations never share a stamp. It is an even number for plain
    /// (unconditional) writes, and odd for conditional ones ([`crate::cas::ballot`]). Rows from earlier releases may have either.
    pub writer: u64,
}

impl Stamp {
    /// Lower than every stamp that a clock issues.
    pub const ZERO: Self = Self { micros: 0, writer: 0 };

    /// The stamp immediately below this one.
    #[must_use]
    pub fn before(self) -> Self {
        match self.writer.checked_sub(1) {
            Some(writer) => Self { writer, ..self },
            None => Self { micros: self.micros.saturating_sub(1), writer: u64::MAX },
        }
    }

    /// The next higher stamp that a plain write can have. A write with that stamp replaces the row stamped `self`, but loses to any
    /// later write, because [`HybridClock::above`] always advances by at least a microsecond.
    pub fn successor(self) -> Option<Self> {
        (self.writer | 1).checked_add(1).map(|writer| Self { writer, ..self })
    }

    /// Whether the time is within [`MAX_MICROS`]. Stamps from peers are checked with this.
    pub fn is_valid(&self) -> bool {
        self.micros <= MAX_MICROS
    }
}

/// A node's hybrid clock: strictly increasing within the process, close to the wall clock.
///
/// It does not advance to other nodes' stamps, so that one gateway whose clock is ten years ahead cannot drag the others along. A write that must
/// exceed a given stamp uses [`HybridClock::above`].
#[derive(Clone)]
pub struct HybridClock {
    env: Env,
    last: Arc<Mutex<u64>>,
    mark: Option<RestoreMark>,
}

impl HybridClock {
    pub fn new(env: Env) -> Self {
        Self { env, last: Arc::new(Mutex::new(0)), mark: None }
    }

    /// The same clock, for the writes of a restore.
    #[must_use]
    pub fn with_mark(&self, mark: RestoreMark) -> Self {
        Self { mark: Some(mark), ..self.clone() }
    }

    pub fn env(&self) -> &Env {
        &self.env
    }

    pub fn mark(&self) -> Option<RestoreMark> {
        self.mark
    }

    /// A new stamp for a plain write, higher than any that this method has returned before.
    pub fn next(&self) -> Stamp {
        let wall = self.env.wall_micros().min(MAX_MICROS / 2);
        let mut last = self.last.lock();
        *last = wall.max(*last + 1);
        let random = self.env.random_u64() & !1;
        Stamp {
            micros: *last,
            writer: self.mark.map_or(RestoreMark::avoid(random), |mark| mark.embed_in(random)),
        }
    }

    /// A new stamp that is also above `floor`.
    pub fn above(&self, floor: Stamp) -> Stamp {
        let next = self.next();
        Stamp { micros: next.micros.max(floor.micros + 1), writer: next.writer }
    }
}
