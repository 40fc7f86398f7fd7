//! A node's in-memory state for K2V, the key-value API: its writer ID, its change log position, and the watches ([`hub`]).
//!
//! A *dot* identifies one write of a K2V item by a writer ID and a timestamp. A client's causality *token* lists the dots that it has seen, and a
//! poller's *marker* holds its position in the change log.
//!
//! Guarantees:
//! - Dots are unique, and a writer's times increase. The writer id is random for each run of the process, and is replaced whenever rows may have been
//!   lost (a partition was dropped) or a token claims a dot that this writer never issued.
//! - Log positions increase across restarts, regardless of the clock. A log that may have been rolled back is replaced with a new one
//!   ([`K2v::new_log`]), so that a marker is never ambiguous.

pub mod hub;

use crate::meta::{Batch, Engine, MetaError, Space};
use crate::tables::Overlay;
use crate::tables::k2v::{self, Changed, LogPosition};
use hayloft_common::codec::{self, Format};
use hayloft_common::env::Env;
use hayloft_common::k2v::{LogId, MAX_TIME, WriterId};
use hub::Hub;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};

/// The key of the log's record in [`Space::Node`]. It must be deleted when a metadata snapshot is restored.
pub const LOG_KEY: &[u8] = b"k2v_log";
/// Positions reserved for one run of the process: more than a run can use, while allowing a million runs.
const POSITIONS_PER_RUN: u64 = 1 << 43;

/// The persistent state of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    id: LogId,
    /// An upper bound on the positions of this run and all earlier ones.
    ceiling: u64,
}

impl Format for Record {
    const NAME: &'static str = "K2V log record";
}

struct DotGenerator {
    writer: WriterId,
    last: u64,
}

struct Log {
    id: LogId,
    /// The last position assigned.
    last: u64,
}

/// The K2V state of this node.
pub struct K2v {
    env: Env,
    dots: Mutex<DotGenerator>,
    log: Mutex<Option<Log>>,
    /// The log position up to which all changes are committed.
    committed: AtomicU64,
    pub hub: Hub,
}

impl K2v {
    pub fn new(env: Env) -> Self {
        let dots = Mutex::new(DotGenerator { writer: WriterId(env.random_u64()), last: 0 });
        Self { env, dots, log: Mutex::default(), committed: AtomicU64::new(0), hub: Hub::default() }
    }

    /// Issues a dot whose time exceeds both `lower_bound(writer)` and that of every earlier dot.
    pub(crate) fn next_dot(&self, lower_bound: &dyn Fn(WriterId) -> u64) -> Option<(WriterId, u64)> {
        // A clock that is years ahead is harmless: it only produces large times.
        let wall = self.env.wall_millis().min(MAX_TIME / 2);
        let mut dots = self.dots.lock();
        if lower_bound(dots.writer) > dots.last {
            // Only this process issues dots for this writer, so the token is forged.
            dots.writer = WriterId(self.env.random_u64());
        }
        let time = wall.max(dots.last + 1);
        if time > MAX_TIME || lower_bound(dots.writer) >= time {
            return None;
        }
        dots.last = time;
        Some((dots.writer, time))
    }

    /// Switches to a new writer id, because rows with dots of the current one may have been dropped here.
    pub(crate) fn new_writer(&self) {
        self.dots.lock().writer = WriterId(self.env.random_u64());
    }

    /// The log's id and committed position. Any later read sees all changes up to that position. Blocks its thread.
    pub fn log_position(&self, engine: &dyn Engine) -> Result<LogPosition, MetaError> {
        let log = self.with_log(engine, |log| log.id)?;
        Ok(LogPosition { log, position: self.committed.load(Ordering::Acquire) })
    }

    /// Starts a new log, because this node may have been rolled back. Blocks its thread.
    pub fn new_log(&self, engine: &dyn Engine) -> Result<(), MetaError> {
        let mut log = self.log.lock();
        let last = log.as_ref().map_or(0, |log| log.last);
        *log = Some(self.begin(engine, LogId(self.env.random_u64()), last)?);
        drop(log);
        self.hub.clear();
        Ok(())
    }

    fn with_log<T>(&self, engine: &dyn Engine, work: impl FnOnce(&mut Log) -> T) -> Result<T, MetaError> {
        let mut log = self.log.lock();
        if log.is_none() {
            let stored = engine.get(Space::Node, LOG_KEY)?;
            let stored = stored.map(|bytes| codec::decode::<Record>(&bytes)).transpose();
            let stored = stored.map_err(|e| MetaError::corrupt("the record of the K2V log", e))?;
            let Record { id, ceiling } =
                stored.unwrap_or_else(|| Record { id: LogId(self.env.random_u64()), ceiling: 0 });
            let opened = self.begin(engine, id, ceiling)?;
            self.committed.store(opened.last, Ordering::Release);
            *log = Some(opened);
        }
        let log = log.as_mut().ok_or(MetaError::Closed)?;
        Ok(work(log))
    }

    /// Starts a log whose next position exceeds both `lower_bound` and the wall clock time, which guards against an undetected rollback of the record. The
    /// record is durable before any position is assigned.
    fn begin(&self, engine: &dyn Engine, id: LogId, lower_bound: u64) -> Result<Log, MetaError> {
        let last = lower_bound.max(self.env.wall_micros().min(MAX_TIME / 2));
        let record = Record { id, ceiling: last.saturating_add(POSITIONS_PER_RUN) };
        engine.commit(Batch::of_put(Space::Node, LOG_KEY, codec::encode(&record)), true)?;
        Ok(Log { id, last })
    }

    /// Assigns log positions to the K2V changes in the batch being built, and adds the log entries to the overlay.
    pub(crate) fn assign_positions(
        &self,
        engine: &dyn Engine,
        overlay: &mut Overlay<'_>,
    ) -> Result<SequencedChanges, MetaError> {
        if !overlay.has_items() {
            return Ok(SequencedChanges::default());
        }
        let (changed, last_position) = self.with_log(engine, |log| {
            let next = &mut || {
                log.last += 1;
                log.last
            };
            k2v::assign_positions(overlay, next).map(|changed| (changed, log.last))
        })??;
        overlay.keep();
        Ok(SequencedChanges { changed, last_position })
    }

    /// Advances the committed position and fires watches. Call it once the batch with these changes is committed.
    pub(crate) fn committed(&self, sequenced: &SequencedChanges) {
        if sequenced.changed.is_empty() {
            return;
        }
        self.committed.fetch_max(sequenced.last_position, Ordering::AcqRel);
        self.hub.notify(&sequenced.changed);
    }
}

/// The changes of one batch, and the last log position assigned to them.
#[derive(Debug, Default)]
pub(crate) struct SequencedChanges {
    changed: Vec<Changed>,
    last_position: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::memory::MemoryDisk;

    #[test]
    fn log_record_encoding_is_stable() {
        crate::golden::check::<Record>();
    }

    #[test]
    fn dots_increase_and_a_forged_token_rotates_the_writer_id() {
        let k2v = K2v::new(Env::real_with_clock_offset(-3_000_000_000_000));
        let no_bound = |_: WriterId| 0;
        let (w, first) = k2v.next_dot(&no_bound).unwrap();
        assert_eq!(k2v.next_dot(&|_| first).unwrap(), (w, first + 1));
        let forged = move |writer: WriterId| if writer == w { MAX_TIME } else { 0 };
        let (other, time) = k2v.next_dot(&forged).unwrap();
        assert!(other != w && time > first + 1);
        assert_eq!(k2v.next_dot(&|_| MAX_TIME), None);
        k2v.new_writer();
        let (third, later) = k2v.next_dot(&no_bound).unwrap();
        assert!(third != other && third != w && later > time);
    }

    #[test]
    fn positions_increase_across_restarts_and_a_lost_record_starts_a_new_log() {
        let engine = MemoryDisk::new().open().unwrap();
        // With a clock before 1970, positions cannot rely on the time.
        let env = || Env::real_with_clock_offset(-3_000_000_000_000);
        let next = |k2v: &K2v| {
            k2v.with_log(&engine, |log| {
                log.last += 1;
                log.last
            })
            .unwrap()
        };
        let first = K2v::new(env());
        let (id, a, b) = (first.log_position(&engine).unwrap().log, next(&first), next(&first));
        assert!(a < b);
        let second = K2v::new(env());
        assert_eq!(second.log_position(&engine).unwrap().log, id);
        assert!(second.log_position(&engine).unwrap().position >= b && next(&second) > b);
        second.new_log(&engine).unwrap();
        assert_ne!(second.log_position(&engine).unwrap().log, id);
        engine.commit(Batch::of_delete(Space::Node, LOG_KEY), true).unwrap();
        assert_ne!(K2v::new(env()).log_position(&engine).unwrap().log, id);
    }
}
