//! Order of writes: a hybrid logical timestamp, then a random writer number
//! (`common/docs/design.md`, "Consistency").
//!
//! A [`Stamp`] orders writes of one row. It need not be near real time: a replica that holds something newer answers `Outdated(stamp)` and the writer
//! re-issues its write with a higher stamp. So correctness never depends on clocks; they only make the first attempt succeed.

use crate::env::Env;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The largest time a stamp may carry, in microseconds (some 146,000 years): leaves headroom to go above any
/// stamp ever accepted, however wrong the clock that made it.
pub const MAX_MICROS: u64 = u64::MAX / 4;

/// The position of a write in the total order of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Stamp {
    /// Hybrid logical time: microseconds since the Unix epoch, moved up when needed.
    pub micros: u64,
    /// Random per write operation: two operations never share a stamp. Even for plain writes, odd for conditional ones
    /// ([`crate::cas::ballot`]); any number in rows of earlier releases.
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

    /// The next higher stamp that a plain write can have, so that any other write above this stamp is also above the result. (Clocks only issue
    /// stamps with a later microsecond.)
    pub fn successor(self) -> Option<Self> {
        (self.writer | 1).checked_add(1).map(|writer| Self { writer, ..self })
    }

    /// Whether a peer may send this stamp.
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
}

impl HybridClock {
    pub fn new(env: Env) -> Self {
        Self { env, last: Arc::new(Mutex::new(0)) }
    }

    /// A new stamp for a plain write, above all that this clock gave before.
    pub fn next(&self) -> Stamp {
        let wall = self.env.wall_micros().min(MAX_MICROS / 2);
        let mut last = self.last.lock();
        *last = wall.max(*last + 1);
        Stamp { micros: *last, writer: self.env.random_u64() & !1 }
    }

    /// A new stamp that is also above `floor`.
    pub fn above(&self, floor: Stamp) -> Stamp {
        let next = self.next();
        Stamp { micros: next.micros.max(floor.micros + 1), writer: next.writer }
    }
}
