//! Presets that define which random faults each test command injects, and their timing.

use crate::cluster::Role::{self, Gateway, Storage};
use anyhow::{Result, ensure};
use std::ops::Range;
use std::time::Duration;

/// A kind of fault whose victim and parameters are random. Unless a role is given, the victim is a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Kill(Role),
    /// Kills every daemon once, in a random order, before any is killed again. Counted under the victim's role.
    KillInTurn,
    KillAll,
    Restart,
    Pause(Role),
    CutPair,
    CutZone,
    Isolate,
    OneWay,
    SlowLink,
    ClockSkew(Role),
    FullDisk,
    LoseDisk,
    /// Destroys a node, and replaces it with a spare.
    LoseNode,
    /// A layout change. It needs a healthy cluster, so it is applied before a run's other faults instead of being drawn by weight.
    Layout,
}

/// A kind, its name in options and reports, and its relative frequency.
pub(super) type Choice = (Kind, &'static str, u32);

/// The parameters of a schedule's cycle: wait, inject, wait, heal, wait. An empty range means no wait.
#[derive(Default)]
pub(crate) struct Preset {
    pub(super) choices: Vec<Choice>,
    /// Whether half of the cycles inject two faults.
    pub(super) overlaps: bool,
    pub(super) before_ms: Range<u64>,
    pub(super) fault_ms: Range<u64>,
    pub(super) after_ms: Range<u64>,
    /// Whether healing also waits until every gateway sees every storage node.
    pub(super) awaits_rejoin: bool,
}

impl Preset {
    /// One or two faults at a time, filtered by name. An empty `only` selects all.
    pub(crate) fn chaos(only: &[String], without: &[String]) -> Result<Self> {
        let mut choices = vec![
            (Kind::Kill(Storage), "kill-storage", 20),
            (Kind::Kill(Gateway), "kill-gateway", 10),
            (Kind::KillAll, "kill-all", 4),
            (Kind::Pause(Storage), "pause-storage", 10),
            (Kind::Pause(Gateway), "pause-gateway", 10),
            (Kind::CutPair, "cut-pair", 10),
            (Kind::Isolate, "isolate", 10),
            (Kind::OneWay, "one-way", 10),
            (Kind::SlowLink, "slow-link", 10),
            (Kind::ClockSkew(Storage), "storage-clock", 6),
            (Kind::ClockSkew(Gateway), "gateway-clock", 6),
            (Kind::FullDisk, "full-disk", 4),
            (Kind::LoseDisk, "lose-disk", 4),
            (Kind::LoseNode, "lose-node", 4),
            (Kind::Layout, "layout", 0),
        ];
        let known: Vec<&str> = choices.iter().map(|(_, name, _)| *name).collect();
        for name in only.iter().chain(without) {
            ensure!(known.contains(&name.as_str()), "no fault `{name}`: {}", known.join(", "));
        }
        let is_listed = |names: &[String], name: &str| names.iter().any(|listed| listed == name);
        choices
            .retain(|(_, name, _)| (only.is_empty() || is_listed(only, name)) && !is_listed(without, name));
        Ok(Self { choices, overlaps: true, fault_ms: 500..8_000, after_ms: 100..3_000, ..Self::default() })
    }

    /// Faults in one zone at a time, so that a quorum always remains.
    pub(crate) fn race() -> Self {
        let choices = vec![
            (Kind::CutZone, "zone cut off", 1),
            (Kind::Kill(Gateway), "gateway killed", 1),
            (Kind::Kill(Storage), "storage node killed", 1),
            (Kind::Restart, "storage node restarted", 1),
            (Kind::Pause(Storage), "storage node stopped for a while", 1),
        ];
        Self { choices, fault_ms: 300..4_000, after_ms: 300..2_500, ..Self::default() }
    }

    /// Kills every daemon in turn. The waits scale with the run's `duration`, so that a short run has several kills too.
    pub(crate) fn feed(duration: Duration) -> Self {
        let longest = (duration / 8).as_millis().min(10_000) as u64;
        let choices = vec![(Kind::KillInTurn, "kill", 1)];
        Self { choices, before_ms: longest * 3 / 10..longest, fault_ms: 0..longest, ..Self::default() }
    }

    /// Kills one daemon at a time. Each rejoins before the next kill, because no read may fail.
    pub(crate) fn layout_scenario() -> Self {
        let choices =
            vec![(Kind::Kill(Storage), "kill-storage", 3), (Kind::Kill(Gateway), "kill-gateway", 1)];
        Self { choices, before_ms: 500..3_000, fault_ms: 200..4_000, awaits_rejoin: true, ..Self::default() }
    }

    pub(super) fn has(&self, kind: Kind) -> bool {
        self.choices.iter().any(|choice| choice.0 == kind)
    }
}
