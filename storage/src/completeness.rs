//! The node's durable record of the time up to which it was a complete copy, and of the losses that operators have decided on
//! (`common/docs/data-safety.md`, "Stated losses").
//!
//! The time advances in memory, and is saved with each state of the metadata mirror, so it never wakes a disk. An older saved time is still true.
//! Every other change is durable at once. The functions that take an engine block their thread.

use crate::meta::format::UNTRUSTED_KEY;
use crate::meta::{Batch, Engine, MetaError, Space, View};
use hayloft_common::codec::{self, Format};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Loss, Role};
use hayloft_proto_rpc::message::completeness::{Completeness, LossCause, MAX_LOSSES, StatedLoss};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const KEY: &[u8] = b"completeness";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    completeness: Completeness,
    /// The incarnation that stopped cleanly with every write that it had acknowledged.
    stopped_incarnation: Option<u64>,
}

impl Format for Record {
    const NAME: &'static str = "record of completeness";
}

/// Whether the database is as the node left it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Intact,
    /// It is a consistent earlier state, from the mirror or a snapshot.
    Restored,
    /// Rows of any age may be missing.
    Damaged,
}

impl Condition {
    fn of(view: &dyn View) -> Result<Self, MetaError> {
        Ok(match view.get(Space::Node, UNTRUSTED_KEY)? {
            None => Self::Intact,
            Some(reason) if reason.iter().all(u8::is_ascii_digit) => Self::Restored,
            Some(_) => Self::Damaged,
        })
    }
}

impl Record {
    fn load(view: &dyn View) -> Result<Self, MetaError> {
        let Some(bytes) = view.get(Space::Node, KEY)? else { return Ok(Self::default()) };
        let mut record: Self =
            codec::decode(&bytes).map_err(|error| MetaError::corrupt("the record of completeness", error))?;
        if Condition::of(view)? == Condition::Damaged {
            record.completeness.complete_ms = None;
        }
        Ok(record)
    }

    fn save(&self, engine: &dyn Engine, is_durable: bool) -> Result<(), MetaError> {
        engine.commit(Batch::of_put(Space::Node, KEY, codec::encode(self)), is_durable)
    }

    /// Adds a loss of this node. If the list is full, it replaces a recovered loss, or else the oldest.
    fn add_own(&mut self, loss: StatedLoss) {
        let Completeness { losses, discarded_ms, .. } = &mut self.completeness;
        if losses.len() >= MAX_LOSSES {
            losses.remove(losses.iter().position(|loss| loss.is_recovered).unwrap_or(0));
        }
        losses.push(loss);
        *discarded_ms = Some(loss.decided_ms);
    }

    /// Copies a peer's losses, so that they outlive that node. Only the node that had a loss can declare it recovered.
    fn learn(&mut self, peer: NodeId, theirs: &[StatedLoss]) {
        let losses = &mut self.completeness.losses;
        for loss in theirs.iter().take(MAX_LOSSES) {
            if let Some(known) = losses.iter_mut().find(|known| known.is_same_decision(loss)) {
                known.is_recovered |= loss.is_recovered && loss.node == peer;
            } else if !loss.is_recovered && losses.len() < MAX_LOSSES {
                losses.push(*loss);
            }
        }
    }
}

/// The time up to which a database, or a state of its mirror, was a complete copy.
pub(crate) fn complete_ms(view: &dyn View) -> Result<Option<u64>, MetaError> {
    Ok(Record::load(view)?.completeness.complete_ms)
}

/// Records what restored or damaged metadata is known to have. Must run at startup, while the database is still marked as untrusted, and has
/// the `incarnation` of its last run.
///
/// A mirror that was written at a clean stop has every acknowledged write, unless the node ran again and its data disks were rolled back too.
/// Other machines could have gone on meanwhile, so such a mirror counts as whole only if all nodes are the disks of one machine.
pub(crate) fn assess_untrusted(
    engine: &dyn Engine,
    incarnation: u64,
    layout: &ActiveLayout,
) -> Result<(), MetaError> {
    assess(engine, incarnation, Role::are_disks_of_one_machine(layout.read_layout().roles.values()))
}

fn assess(engine: &dyn Engine, incarnation: u64, is_single_machine: bool) -> Result<(), MetaError> {
    let condition = Condition::of(engine)?;
    if condition == Condition::Intact {
        return Ok(());
    }
    let mut record = Record::load(engine)?;
    record.completeness.is_restored_whole = condition == Condition::Restored
        && is_single_machine
        && record.stopped_incarnation == Some(incarnation);
    record.save(engine, true)
}

/// Records what a stopped node gives up by forcing a layout, if anything. `is_outdated` says that it waits for a refill.
pub(crate) fn record_forced_layout(
    engine: &dyn Engine,
    (node, layout_version): (NodeId, u64),
    (loss, is_outdated): (Loss, bool),
    now_ms: u64,
) -> Result<(), MetaError> {
    let may_lack_writes =
        loss.recent_writes > 0 || is_outdated || Condition::of(engine)? != Condition::Intact;
    if !may_lack_writes && loss.rows == 0 {
        return Ok(());
    }
    let (mut record, cause) = (Record::load(engine)?, LossCause::ForcedLayout);
    record.completeness.is_restored_whole = false;
    // An interrupted attempt is repeated.
    let attempt = (node, cause, layout_version);
    record.completeness.losses.retain(|loss| (loss.node, loss.cause, loss.layout_version) != attempt);
    record.add_own(StatedLoss {
        node,
        decided_ms: now_ms,
        cause,
        layout_version,
        complete_ms: if may_lack_writes { record.completeness.complete_ms } else { Some(now_ms) },
        lost_partitions: loss.rows as u64,
        is_recovered: false,
    });
    record.save(engine, true)
}

/// The record of a running node.
pub(crate) struct Tracker {
    record: Mutex<Record>,
    /// The stored record. Held during a commit, so that an older record never overwrites a newer one.
    saved: Mutex<Record>,
}

impl Tracker {
    pub(crate) fn open(view: &dyn View) -> Result<Self, MetaError> {
        let record = Record::load(view)?;
        Ok(Self { saved: Mutex::new(record.clone()), record: Mutex::new(record) })
    }

    pub(crate) fn get(&self) -> Completeness {
        self.record.lock().completeness.clone()
    }

    /// Sets the time in memory.
    pub(crate) fn advance(&self, complete_ms: u64) {
        self.record.lock().completeness.complete_ms = Some(complete_ms);
    }

    /// Commits the time, if it has advanced. The caller's next durable commit syncs it.
    pub(crate) fn save(&self, engine: &dyn Engine) -> Result<(), MetaError> {
        let mut saved = self.saved.lock();
        let record = self.record.lock().clone();
        if record != *saved {
            record.save(engine, false)?;
            *saved = record;
        }
        Ok(())
    }

    /// Applies `change`, and saves the record durably if that has changed it.
    fn update(&self, engine: &dyn Engine, change: impl FnOnce(&mut Record)) -> Result<(), MetaError> {
        let mut saved = self.saved.lock();
        let changed = {
            let mut record = self.record.lock();
            let before = record.clone();
            change(&mut record);
            (*record != before).then(|| record.clone())
        };
        if let Some(record) = changed {
            record.save(engine, true)?;
            *saved = record;
        }
        Ok(())
    }

    /// Records that the node has stopped serving, and has every write that it acknowledged.
    pub(crate) fn record_stop(&self, engine: &dyn Engine, incarnation: u64) -> Result<(), MetaError> {
        self.update(engine, |record| record.stopped_incarnation = Some(incarnation))
    }

    /// Records that the node may lack writes that it acknowledged, whatever its restored metadata has shown.
    pub(crate) fn record_rollback(&self, engine: &dyn Engine) -> Result<(), MetaError> {
        self.update(engine, |record| record.completeness.is_restored_whole = false)
    }

    /// Records that the node is about to drop rows for a refill. It is no complete copy of any time until that has finished.
    pub(crate) fn record_refill(&self, engine: &dyn Engine, now_ms: u64) -> Result<(), MetaError> {
        self.update(engine, |Record { completeness, .. }| {
            (completeness.complete_ms, completeness.is_restored_whole) = (None, false);
            completeness.discarded_ms = Some(now_ms);
        })
    }

    /// Records that the node serves its metadata without a refill. That is a loss, unless it was restored whole.
    pub(crate) fn record_trust(&self, engine: &dyn Engine, loss: StatedLoss) -> Result<(), MetaError> {
        self.update(engine, |record| {
            if !std::mem::take(&mut record.completeness.is_restored_whole) {
                record.add_own(loss);
            }
        })
    }

    pub(crate) fn record_recovery(&self, engine: &dyn Engine, loss: &StatedLoss) -> Result<(), MetaError> {
        self.update(engine, |record| {
            for known in &mut record.completeness.losses {
                known.is_recovered |= known.is_same_decision(loss);
            }
        })
    }

    pub(crate) fn learn(
        &self,
        engine: &dyn Engine,
        peer: NodeId,
        losses: &[StatedLoss],
    ) -> Result<(), MetaError> {
        self.update(engine, |record| record.learn(peer, losses))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::memory::MemoryDisk;

    const OWN: NodeId = NodeId([1; 32]);
    const PEER: NodeId = NodeId([2; 32]);

    fn loss(node: NodeId, decided_ms: u64) -> StatedLoss {
        let cause = LossCause::TrustedMetadata;
        StatedLoss {
            node,
            decided_ms,
            cause,
            layout_version: 1,
            complete_ms: None,
            lost_partitions: 0,
            is_recovered: false,
        }
    }

    #[test]
    fn record_encoding_is_stable() {
        crate::golden::check::<Record>();
    }

    #[test]
    fn only_the_last_state_of_a_single_machine_is_restored_whole() {
        for (reason, incarnation, is_single_machine, is_whole, date) in [
            ("1700000000000", 7, true, true, Some(5)),
            ("1700000000000", 8, true, false, Some(5)),
            ("1700000000000", 7, false, false, Some(5)),
            ("the tables of `object` are missing", 7, true, false, None),
        ] {
            let engine = MemoryDisk::new().open().unwrap();
            let tracker = Tracker::open(&engine).unwrap();
            tracker.advance(5);
            tracker.record_stop(&engine, 7).unwrap();
            engine.commit(Batch::of_put(Space::Node, UNTRUSTED_KEY, reason), true).unwrap();
            assess(&engine, incarnation, is_single_machine).unwrap();
            engine.commit(Batch::of_delete(Space::Node, UNTRUSTED_KEY), true).unwrap();
            Tracker::open(&engine).unwrap().record_trust(&engine, loss(OWN, 9)).unwrap();
            let after = Tracker::open(&engine).unwrap().get();
            assert_eq!((after.losses.is_empty(), after.complete_ms), (is_whole, date), "{reason}");
            assert!(!after.is_restored_whole);
        }
    }

    #[test]
    fn a_forced_layout_is_recorded_once_and_only_if_it_can_lose_rows() {
        let engine = MemoryDisk::new().open().unwrap();
        let force = |loss, now_ms| {
            record_forced_layout(&engine, (OWN, 1), (loss, false), now_ms).unwrap();
            Tracker::open(&engine).unwrap().get().losses
        };
        assert_eq!(force(Loss::default(), 8), []);
        let recent = Loss { affected: 4, recent_writes: 4, ..Loss::default() };
        force(recent, 9);
        assert_eq!(force(recent, 10), [StatedLoss { cause: LossCause::ForcedLayout, ..loss(OWN, 10) }]);
    }

    #[test]
    fn a_peer_can_neither_end_nor_displace_the_loss_of_another_node() {
        let mut record = Record::default();
        record.add_own(loss(OWN, 1));
        record.learn(PEER, &(2..100).map(|ms| loss(PEER, ms)).collect::<Vec<_>>());
        let recovered = |node, ms| StatedLoss { is_recovered: true, ..loss(node, ms) };
        record.learn(PEER, &[recovered(OWN, 1), recovered(PEER, 2)]);
        assert_eq!(record.completeness.losses[..2], [loss(OWN, 1), recovered(PEER, 2)]);
        record.add_own(loss(OWN, 200));
        let losses = &record.completeness.losses;
        assert!(
            losses.len() == MAX_LOSSES && losses.contains(&loss(OWN, 1)) && losses.contains(&loss(OWN, 200))
        );
    }
}
