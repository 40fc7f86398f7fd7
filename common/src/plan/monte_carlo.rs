//! A Monte Carlo simulation of data loss, which cross-checks the closed-form estimate in `risk.rs`. It draws random failures in sequence
//! and counts the losses. It uses the same placement and failure model as the estimate, but does not rely on its cut sets.

use super::failures::{Failure, Failures};
use super::placement::{Group, Members, Placement};
use super::year::within_a_year;
use serde::Serialize;

/// Bounds a run to about a second. A step is one failure drawn, or one comparison with an ongoing failure.
const MAX_STEPS: usize = 20_000_000;

/// The result of a Monte Carlo run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Simulated {
    pub years: f64,
    pub loss: SimulatedLoss,
    pub block_loss: SimulatedLoss,
}

/// One kind of loss in a Monte Carlo run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SimulatedLoss {
    pub cases: u64,
    /// The probability within a year. Its relative standard error is one over the square root of `cases`.
    pub yearly: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Component {
    Disk { node: usize, disk: usize },
    Site(usize),
}

#[derive(Clone, Copy)]
enum Event {
    Failure { component: Component, duration: f64 },
    BadSector { node: usize },
}

/// A block with a bad sector.
struct DamagedBlock<'a> {
    group: &'a Group,
    damaged: Members,
    /// For each member, the disk that has the block.
    disks: Vec<usize>,
    until: f64,
}

/// SplitMix64 (Steele, Lea and Flood, 2014). Unlike a library's generator, its output for a seed never changes.
struct Random(u64);

impl Random {
    /// Uniform in (0, 1].
    fn uniform(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let value = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (((value ^ (value >> 31)) >> 11) + 1) as f64 / (1_u64 << 53) as f64
    }
}

/// Items for weighted sampling, each with its cumulative weight.
struct Weighted<T>(Vec<(T, f64)>);

impl<T: Copy> Weighted<T> {
    fn new(items: impl IntoIterator<Item = (T, f64)>) -> Self {
        let mut total = 0.0;
        let accumulate = |(item, weight): (T, f64)| {
            total += weight;
            (item, total)
        };
        Self(items.into_iter().filter(|(_, weight)| *weight > 0.0).map(accumulate).collect())
    }

    fn total(&self) -> f64 {
        self.0.last().map_or(0.0, |(_, sum)| *sum)
    }

    /// `None` if there are no items.
    fn draw(&self, random: &mut Random) -> Option<T> {
        let point = random.uniform() * self.total();
        self.0.get(self.0.partition_point(|(_, sum)| *sum < point)).map(|(item, _)| *item)
    }
}

struct Run<'a> {
    placement: &'a Placement,
    scrub_interval: f64,
    /// For each node, the data that a bad sector can hit, weighted by size: a group of partitions, and the node's index among the group's members.
    contents: Vec<Weighted<(&'a Group, usize)>>,
    /// For each node, its disks by size.
    disks: Vec<Weighted<usize>>,
    random: Random,
    now: f64,
    /// The failed disks and sites, each with the time at which its repair ends.
    failed: Vec<(Component, f64)>,
    damaged_blocks: Vec<DamagedBlock<'a>>,
    losses: u64,
    block_losses: u64,
    steps: usize,
}

pub(super) fn run(placement: &Placement, failures: &Failures, seed: u64, cases: u64) -> Simulated {
    let events = events(failures);
    let contents = |node: usize| {
        Weighted::new(placement.contents(node).into_iter().map(|(group, i, weight)| ((group, i), weight)))
    };
    let disks = placement.nodes.iter().map(|node| Weighted::new(node.disks.iter().copied().enumerate()));
    let mut run = Run {
        placement,
        scrub_interval: failures.scrub_interval,
        contents: (0..placement.nodes.len()).map(contents).collect(),
        disks: disks.collect(),
        random: Random(seed),
        now: 0.0,
        failed: Vec::new(),
        damaged_blocks: Vec::new(),
        losses: 0,
        block_losses: 0,
        steps: 0,
    };
    while run.losses.min(run.block_losses) < cases
        && run.steps < MAX_STEPS
        && let Some(event) = events.draw(&mut run.random)
    {
        let interval = -run.random.uniform().ln() / events.total();
        run.step(interval, event);
    }
    let counted = |cases: u64| SimulatedLoss {
        cases,
        yearly: if cases == 0 { 0.0 } else { within_a_year(cases as f64 / run.now) },
    };
    Simulated { years: run.now, loss: counted(run.losses), block_loss: counted(run.block_losses) }
}

/// All possible events, weighted by their rates.
fn events(failures: &Failures) -> Weighted<Event> {
    let event = |component: Component, failure: &Failure| {
        (Event::Failure { component, duration: failure.duration }, failure.rate)
    };
    let mut events = Vec::new();
    for (node, disks) in failures.disks.iter().enumerate() {
        events.extend(
            disks.iter().enumerate().map(|(disk, failure)| event(Component::Disk { node, disk }, failure)),
        );
        events.push((Event::BadSector { node }, failures.bad_sector_rate * disks.len() as f64));
    }
    events.extend(
        failures.sites.iter().enumerate().map(|(site, failure)| event(Component::Site(site), failure)),
    );
    Weighted::new(events)
}

/// The members that have lost any of the group's blocks. If `disks` gives one block's disk on each member, only that block is considered.
fn failed_members(group: &Group, failed: &[(Component, f64)], disks: Option<&[usize]>) -> Members {
    group.select(|i, member| {
        failed.iter().any(|(component, _)| match *component {
            Component::Disk { node, disk } => {
                node == member.node && disks.is_none_or(|disks| disks[i] == disk)
            }
            Component::Site(site) => site == member.site,
        })
    })
}

impl Run<'_> {
    fn step(&mut self, interval: f64, event: Event) {
        self.now += interval;
        let now = self.now;
        self.failed.retain(|(_, until)| *until > now);
        self.damaged_blocks.retain(|damage| damage.until > now);
        self.steps += (1 + self.failed.len()) * (1 + self.damaged_blocks.len());
        match event {
            Event::Failure { component, duration } => self.fail(component, duration),
            Event::BadSector { node } => self.damage(node),
        }
        let (failed, block_losses) = (&self.failed, &mut self.block_losses);
        self.damaged_blocks.retain(|damage| {
            let members = failed_members(damage.group, failed, Some(&damage.disks));
            let is_lost = damage.group.is_fatal(members | damage.damaged);
            *block_losses += u64::from(is_lost && !damage.group.is_fatal(members));
            !is_lost
        });
    }

    fn fail(&mut self, component: Component, duration: f64) {
        if self.failed.iter().any(|(other, _)| *other == component) {
            return;
        }
        let before = self.failed.len();
        self.failed.push((component, self.now + duration));
        self.steps += self.placement.groups.len() * self.failed.len();
        let is_lost =
            |group: &Group, failed: &[(Component, f64)]| group.is_fatal(failed_members(group, failed, None));
        let is_newly_lost =
            |group: &Group| is_lost(group, &self.failed) && !is_lost(group, &self.failed[..before]);
        self.losses += u64::from(self.placement.groups.iter().any(is_newly_lost));
    }

    fn damage(&mut self, node: usize) {
        let Some((group, index)) = self.contents[node].draw(&mut self.random) else { return };
        let disks = group.members.iter().map(|member| self.disks[member.node].draw(&mut self.random));
        let Some(disks) = disks.collect() else { return };
        let until = self.now + self.random.uniform() * self.scrub_interval;
        self.damaged_blocks.push(DamagedBlock { group, damaged: 1 << index, disks, until });
    }
}
