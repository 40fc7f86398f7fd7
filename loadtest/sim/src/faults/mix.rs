//! Selects the kinds of fault for a run (swarm testing, Groce et al., 2012). Each kind is either omitted or given a random weight, so that some runs
//! have only crashes, for example, and others everything except network partitions.

use rand::RngExt as _;
use rand::rngs::StdRng;
use std::fmt;

/// The kinds of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum Kind {
    CutHost,
    CutPair,
    CutZone,
    Delay,
    DelayGateway,
    Reset,
    Crash,
    CrashDuringIo,
    FailedSync,
    CrashGateway,
    PowerCut,
    Clock,
    SlowHost,
    SlowDisk,
    Pause,
    BitRot,
    DiskLost,
    DiskDisconnected,
    DiskFull,
    MetadataFull,
    MetadataLost,
    TornSnapshots,
    MappingsLost,
    CrashBridge,
    SlowBridge,
    RosterDisk,
    BadSector,
    DiskChange,
}

/// Every kind that any cluster can have, with its usual weight.
const DEFAULT_WEIGHTS: [(Kind, u32); 22] = [
    (Kind::CutHost, 20),
    (Kind::CutPair, 10),
    (Kind::CutZone, 5),
    (Kind::Delay, 8),
    (Kind::DelayGateway, 12),
    (Kind::Reset, 8),
    (Kind::Crash, 20),
    (Kind::CrashDuringIo, 10),
    (Kind::FailedSync, 4),
    (Kind::CrashGateway, 7),
    (Kind::PowerCut, 3),
    (Kind::Clock, 10),
    (Kind::SlowHost, 8),
    (Kind::SlowDisk, 8),
    (Kind::Pause, 10),
    (Kind::BitRot, 10),
    (Kind::DiskLost, 6),
    (Kind::DiskDisconnected, 5),
    (Kind::DiskFull, 6),
    (Kind::MetadataFull, 3),
    (Kind::MetadataLost, 3),
    (Kind::TornSnapshots, 10),
];

/// The kinds that occur, with their weights.
#[derive(Clone, PartialEq, Eq)]
pub(in super::super) struct Mix(Vec<(Kind, u32)>);

impl fmt::Debug for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter().copied()).finish()
    }
}

impl Mix {
    /// Selects all kinds in a fifth of the runs, and a random half of them otherwise. The mix is never empty.
    pub(in super::super) fn new(random: &mut StdRng) -> Self {
        let all = random.random_bool(0.2);
        let mut mix: Vec<(Kind, u32)> = DEFAULT_WEIGHTS
            .into_iter()
            .filter_map(|(kind, weight)| {
                let (is_selected, factor) = (random.random_bool(0.5), [1, 1, 4][random.random_range(0..3)]);
                (all || is_selected).then_some((kind, weight * factor))
            })
            .collect();
        if mix.is_empty() {
            mix.push((Kind::Crash, 1));
        }
        Self(mix)
    }

    /// The mix for `--shares` runs. Like [`Mix::new`], but omits faults that destroy data, take minutes to heal, or do not affect blocks.
    pub(in super::super) fn for_shares(random: &mut StdRng) -> Self {
        use Kind::{BitRot, DiskDisconnected, DiskLost, MetadataFull, MetadataLost, TornSnapshots};
        let Self(mut mix) = Self::new(random);
        mix.retain(|(kind, _)| {
            !matches!(
                kind,
                BitRot | DiskLost | MetadataLost | DiskDisconnected | MetadataFull | TornSnapshots
            )
        });
        Self(mix)
    }

    /// Adds a kind that only some clusters can have.
    pub(in super::super) fn add(&mut self, kind: Kind, weight: u32) {
        self.0.push((kind, weight));
    }

    pub(in super::super) fn has(&self, kind: Kind) -> bool {
        self.0.iter().any(|(selected, _)| *selected == kind)
    }

    /// Picks a kind at random by weight. Returns `None` if the mix is empty.
    pub(super) fn draw(&self, random: &mut StdRng) -> Option<Kind> {
        let total: u32 = self.0.iter().map(|(_, weight)| weight).sum();
        let mut at = random.random_range(0..total.max(1));
        self.0.iter().find_map(|(kind, weight)| {
            let is_selected = at < *weight;
            at = at.saturating_sub(*weight);
            is_selected.then_some(*kind)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::knobs::rng;

    #[test]
    fn every_kind_is_drawn_somewhere_and_no_mix_is_empty() {
        let mut drawn = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let random = &mut rng(seed, "mix");
            let mix = Mix::new(random);
            for _ in 0..20 {
                drawn.insert(mix.draw(random).expect("a kind"));
            }
        }
        assert_eq!(drawn.len(), DEFAULT_WEIGHTS.len());
    }
}
