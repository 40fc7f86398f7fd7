//! The fault schedule: decides when faults are injected and healed, and picks their victims.

use super::fault::{Fault, HOUR_MS, TEN_YEARS_MS, heal, heal_until_serving};
use super::membership::{Change, Membership};
use super::preset::{Choice, Kind, Preset};
use crate::cluster::{Daemon, Role, Rule};
use crate::testbed::{RETRY_TIMEOUT, Testbed, data_dirs};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const CLOCK_OFFSETS_MS: [i64; 8] =
    [700, -700, 90_000, -90_000, HOUR_MS, -HOUR_MS, TEN_YEARS_MS, -TEN_YEARS_MS];
const REJOIN_TIMEOUT: Duration = Duration::from_mins(2);

/// Applies each event at its time, counted from now. An event is late if the previous one has not finished.
pub(crate) async fn play<E>(
    env: &Env,
    events: impl IntoIterator<Item = (Duration, E)>,
    mut apply: impl AsyncFnMut(E) -> Result<()>,
) -> Result<()> {
    let start = env.now();
    for (at, event) in events {
        tokio::time::sleep((start + at).saturating_sub(env.now())).await;
        apply(event).await?;
    }
    Ok(())
}

/// Injects and heals the random faults of a preset.
pub(crate) struct Schedule<'a> {
    pub(crate) bed: &'a mut Testbed,
    /// The names of the faults so far, in order.
    pub(crate) injected: Vec<&'static str>,
    /// Whether a disk or node was destroyed. If so, destructive faults are suspended until [`Self::recover`] restores redundancy.
    pub(crate) is_degraded: bool,
    preset: Preset,
    random: SmallRng,
    membership: Membership,
    /// The remaining victims of [`Kind::KillInTurn`].
    pending_victims: Vec<Daemon>,
}

impl<'a> Schedule<'a> {
    /// Prepares the cluster. Without permission to mount, full disks are skipped with a notice.
    pub(crate) async fn new(bed: &'a mut Testbed, mut preset: Preset, seed: u64) -> Result<Self> {
        if preset.has(Kind::FullDisk)
            && let Err(error) = bed.mount_small_disk().await
        {
            println!("no full disks in this run: {error:#}");
            preset.choices.retain(|choice| choice.0 != Kind::FullDisk);
        }
        let membership = Membership::initial(&bed.processes.cluster.storage)?;
        // The constant keeps faults independent of a workload with the same seed.
        let random = SmallRng::seed_from_u64(seed ^ 0xc4a0);
        let (injected, pending_victims) = (Vec::new(), Vec::new());
        Ok(Self { bed, injected, is_degraded: false, preset, random, membership, pending_victims })
    }

    /// How often each fault was injected.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        for name in &self.injected {
            *counts.entry(*name).or_default() += 1;
        }
        counts
    }

    /// Repeats the preset's cycle until `is_over`. On success, all faults are healed.
    pub(crate) async fn run(&mut self, is_over: impl Fn() -> bool) -> Result<()> {
        if self.preset.has(Kind::Layout) && self.random.random_bool(0.7) {
            self.change_layout().await.context("changing the layout")?;
        }
        while !is_over() {
            self.sleep(self.preset.before_ms.clone()).await;
            if is_over() {
                break;
            }
            let count = if self.preset.overlaps { self.random.random_range(1..=2) } else { 1 };
            for _ in 0..count {
                if let Some((kind, name, _)) = self.pick_kind() {
                    self.inject(kind, name).await.context(name)?;
                }
            }
            self.sleep(self.preset.fault_ms.clone()).await;
            heal(self.bed).await?;
            if self.preset.awaits_rejoin {
                self.bed.wait_until_all_up(REJOIN_TIMEOUT).await?;
            }
            self.sleep(self.preset.after_ms.clone()).await;
        }
        Ok(())
    }

    /// Waits until all nodes are up, the layout is stable, and `hayloft verify` finds nothing wrong.
    pub(crate) async fn recover(&mut self, limit: Duration) -> Result<()> {
        heal_until_serving(self.bed).await?;
        self.bed.wait_until_all_up(REJOIN_TIMEOUT).await?;
        let took = self.bed.converged(false, limit).await.context("the cluster did not recover")?;
        println!("  recovered after {:.0} s", took.as_secs_f64());
        self.is_degraded = false;
        Ok(())
    }

    async fn sleep(&mut self, millis: Range<u64>) {
        if !millis.is_empty() {
            tokio::time::sleep(Duration::from_millis(self.random.random_range(millis))).await;
        }
    }

    fn pick_kind(&mut self) -> Option<Choice> {
        let weight = |&(kind, _, weight): &Choice| match kind {
            Kind::LoseDisk | Kind::LoseNode if self.is_degraded => 0,
            _ => weight,
        };
        self.preset.choices.choose_weighted(&mut self.random, weight).ok().copied()
    }

    /// Picks a running daemon, if there is one.
    fn pick_victim(&mut self, kind: Kind) -> Option<Daemon> {
        let mut daemons = self.bed.processes.all();
        let role = match kind {
            Kind::KillInTurn => {
                if self.pending_victims.is_empty() {
                    daemons.shuffle(&mut self.random);
                    self.pending_victims = daemons;
                }
                return self.pending_victims.pop();
            }
            Kind::Kill(role) | Kind::Pause(role) | Kind::ClockSkew(role) => role,
            _ => Role::Storage,
        };
        daemons.retain(|daemon| daemon.role == role && self.bed.processes.is_up(*daemon));
        daemons.choose(&mut self.random).copied()
    }

    /// Picks a link of `victim`, and returns both its directions.
    fn pick_link(&mut self, victim: Daemon) -> Result<Vec<(Daemon, Daemon)>> {
        let mut others = self.bed.processes.all();
        others.retain(|daemon| *daemon != victim);
        let other = *others.choose(&mut self.random).context("the cluster has only one daemon")?;
        Ok(vec![(victim, other), (other, victim)])
    }

    async fn inject(&mut self, kind: Kind, name: &'static str) -> Result<()> {
        let Some(victim) = self.pick_victim(kind) else { return Ok(()) };
        let cut = Rule { cut: true, ..Rule::default() };
        let fault = match kind {
            Kind::Kill(_) | Kind::KillInTurn => Fault::Kill(victim),
            Kind::KillAll => Fault::KillAll,
            Kind::Restart => Fault::Restart(victim),
            Kind::Pause(_) => Fault::Pause(victim),
            Kind::Isolate => Fault::Partition(vec![victim]),
            Kind::CutZone => {
                let zone = &self.bed.processes.member(victim)?.zone;
                Fault::Partition(self.bed.processes.select(|member| member.zone == *zone))
            }
            Kind::CutPair => Fault::Links(self.pick_link(victim)?, cut),
            Kind::OneWay => Fault::Links(vec![self.pick_link(victim)?[self.random.random_range(0..2)]], cut),
            Kind::SlowLink => {
                let delay = Duration::from_millis(self.random.random_range(20..600));
                let bytes_per_second = Some(self.random.random_range(200_000..5_000_000));
                Fault::Links(self.pick_link(victim)?, Rule { cut: false, delay, bytes_per_second })
            }
            Kind::ClockSkew(_) => Fault::ClockSkew(
                victim,
                CLOCK_OFFSETS_MS[self.random.random_range(0..CLOCK_OFFSETS_MS.len())],
            ),
            Kind::FullDisk => Fault::FullDisk,
            Kind::LoseDisk => Fault::LoseDisk(victim),
            Kind::LoseNode => return self.lose_node(victim, name).await,
            Kind::Layout => return self.change_layout().await,
        };
        self.apply(fault, if kind == Kind::KillInTurn { victim.role.name() } else { name }).await
    }

    async fn apply(&mut self, fault: Fault, name: &'static str) -> Result<()> {
        self.is_degraded |= matches!(fault, Fault::LoseDisk(_) | Fault::Destroy(_));
        fault.inject(self.bed).await?;
        self.injected.push(name);
        Ok(())
    }

    /// Destroys a node and replaces it with a spare. The machine returns empty, as a spare with a new id.
    async fn lose_node(&mut self, victim: Daemon, name: &'static str) -> Result<()> {
        let old = self.bed.node_id(victim)?;
        let dirs = data_dirs(&self.bed.processes.member(victim)?.config)?;
        let is_mounted = self.bed.small_disk.as_ref().is_some_and(|disk| dirs[0] == disk.dir());
        if is_mounted || !self.membership.has_role(&old) {
            return Ok(());
        }
        self.apply(Fault::Destroy(vec![victim]), name).await?;
        self.membership.add_spare(&self.bed.processes.identify(&self.bed.env, victim)?);
        self.bed.ensure_started(&[victim]).await?;
        let change = self.membership.replace_lost(&old).context("no spare can replace the lost node")?;
        // Heal all faults first, because a layout change needs a running gateway and a majority of the storage nodes.
        heal(self.bed).await?;
        self.apply_layout(change).await
    }

    async fn change_layout(&mut self) -> Result<()> {
        let Some(change) = (0..20).find_map(|_| self.membership.draw(&mut self.random)) else {
            return Ok(());
        };
        self.apply_layout(change).await
    }

    async fn apply_layout(&mut self, change: Change) -> Result<()> {
        self.bed.operator.change_layout(&[change.command], RETRY_TIMEOUT).await?;
        self.membership = change.after;
        self.injected.push(change.name);
        Ok(())
    }
}
