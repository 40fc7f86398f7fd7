//! The closed form: sums over minimal cut sets, the smallest combinations of failures that lose data or stop requests.
//!
//! The sums count overlapping combinations more than once. They overestimate, but little while failures are rare.

use super::failures::{Failure, Failures};
use super::placement::{Group, Members, Placement, Providers};
use crate::layout::{ConsistencyMode, read_quorum, write_quorum};
use std::collections::BTreeSet;

/// Gateway or bridge outages that need more failed sites than this are ignored. They are very rare, and [`minimal`] takes exponential time
/// in the size of a cut.
const MAX_CUT_SITES: usize = 5;

/// What can fail: a disk of a node, or a whole site.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Node(usize),
    Site(usize),
}

/// A cut set: parts whose simultaneous failure loses data or stops requests, in ascending order.
type Cut = Vec<Part>;

/// How often a condition begins in a year, and the fraction of the time that it holds.
#[derive(Clone, Copy)]
struct State {
    frequency: f64,
    probability: f64,
}

impl State {
    const NEVER: Self = Self { frequency: 0.0, probability: 0.0 };
    const ALWAYS: Self = Self { frequency: 0.0, probability: 1.0 };

    /// A failure that matters with probability `weight`.
    fn of(failure: Failure, weight: f64) -> Self {
        let frequency = failure.frequency() * weight;
        Self { frequency, probability: frequency * failure.duration }
    }

    fn or(self, other: Self) -> Self {
        let probability = (self.probability + other.probability).min(1.0);
        Self { frequency: self.frequency + other.frequency, probability }
    }

    /// The conjunction of two conditions, which begins when either one begins while the other holds.
    fn and(self, other: Self) -> Self {
        Self {
            frequency: self.frequency * other.probability + other.frequency * self.probability,
            probability: self.probability * other.probability,
        }
    }
}

/// The minimal cuts of a group for a condition on its failed members, each with the members that it disables. The
/// condition must keep holding when more members fail.
fn cuts(group: &Group, condition: impl Fn(Members) -> bool) -> Vec<(Cut, Members)> {
    let parts = group.members.iter().flat_map(|member| [Part::Node(member.node), Part::Site(member.site)]);
    let parts: Vec<Part> = parts.collect::<BTreeSet<_>>().into_iter().collect();
    // The failed members for each subset of the parts.
    let mut failed: Vec<Members> = vec![0];
    for &part in &parts {
        let disabled =
            group.select(|_, member| part == Part::Node(member.node) || part == Part::Site(member.site));
        let with_part: Vec<Members> = failed.iter().map(|members| members | disabled).collect();
        failed.extend(with_part);
    }
    let indexes = |subset: usize| (0..parts.len()).filter(move |i| subset & (1 << i) != 0);
    let is_minimal = |subset: &usize| {
        condition(failed[*subset]) && indexes(*subset).all(|i| !condition(failed[subset ^ (1 << i)]))
    };
    let cut = |subset: usize| (indexes(subset).map(|i| parts[i]).collect(), failed[subset]);
    (0..failed.len()).filter(is_minimal).map(cut).collect()
}

/// The cuts of all groups. A cut shared by several groups is one event, so it appears once.
fn all_cuts(placement: &Placement, condition: impl Fn(&Group, Members) -> bool) -> BTreeSet<Cut> {
    let group_cuts = placement.groups.iter().flat_map(|group| cuts(group, |failed| condition(group, failed)));
    group_cuts.map(|(cut, _)| cut).collect()
}

/// Leaves out the cuts that contain another.
fn minimal(cuts: &BTreeSet<Cut>) -> impl Iterator<Item = &Cut> {
    cuts.iter().filter(|cut| {
        let subset = |set: usize| -> Cut {
            cut.iter().enumerate().filter(|(i, _)| set & (1 << i) != 0).map(|(_, part)| *part).collect()
        };
        !(1..(1 << cut.len()) - 1).any(|set| cuts.contains(&subset(set)))
    })
}

/// The frequency and probability of `part` missing any of its blocks.
fn any_block_missing(failures: &Failures, part: Part) -> State {
    match part {
        Part::Node(node) => {
            failures.disks[node].iter().map(|disk| State::of(*disk, 1.0)).fold(State::NEVER, State::or)
        }
        Part::Site(site) => State::of(failures.sites[site], 1.0),
    }
}

/// The frequency and probability of `part` missing one particular block.
fn given_block_missing(placement: &Placement, failures: &Failures, part: Part) -> State {
    let Part::Node(node) = part else { return any_block_missing(failures, part) };
    let disks = failures.disks[node].iter().zip(&placement.nodes[node].disks);
    disks.map(|(disk, &weight)| State::of(*disk, weight)).fold(State::NEVER, State::or)
}

/// How many sites, and how many disks, can be lost in any combination.
pub(super) fn tolerance(placement: &Placement) -> (usize, usize) {
    let cuts = all_cuts(placement, Group::is_fatal);
    let tolerated = |is_of_kind: fn(&Part) -> bool| {
        let sizes = cuts.iter().filter(|cut| cut.iter().all(is_of_kind)).map(Vec::len);
        sizes.min().unwrap_or(0).saturating_sub(1)
    };
    (tolerated(|part| matches!(part, Part::Site(_))), tolerated(|part| matches!(part, Part::Node(_))))
}

/// Losses a year through failed disks and destroyed sites.
pub(super) fn loss_rate(placement: &Placement, failures: &Failures) -> f64 {
    let state =
        |cut: &Cut| cut.iter().map(|&part| any_block_missing(failures, part)).fold(State::ALWAYS, State::and);
    minimal(&all_cuts(placement, Group::is_fatal)).map(|cut| state(cut).frequency).sum()
}

/// Losses a year of a block whose last necessary share has a bad sector. Two bad sectors never hit the same block.
pub(super) fn block_loss_rate(placement: &Placement, failures: &Failures) -> f64 {
    let mut rate = 0.0;
    for (node, disks) in failures.disks.iter().enumerate() {
        // A bad sector counts only while the node has the block, so exclude the time in which its disk or site has failed.
        let own = [Part::Node(node), Part::Site(placement.nodes[node].site)];
        let present: f64 = own
            .iter()
            .map(|&part| 1.0 - given_block_missing(placement, failures, part).probability)
            .product();
        for (group, index, weight) in placement.contents(node) {
            let frequency = failures.bad_sector_rate * disks.len() as f64 * weight * present;
            let sector = State { frequency, probability: frequency * failures.scrub_interval / 2.0 };
            for (cut, failed) in cuts(group, |failed| group.is_fatal(failed | (1 << index))) {
                if !group.is_fatal(failed) {
                    let others = cut.iter().map(|&part| given_block_missing(placement, failures, part));
                    rate += others.fold(sector, State::and).frequency;
                }
            }
        }
    }
    rate
}

/// The fraction of the time in which `part` takes no writes. A node with several disks accepts writes until all of them have failed.
fn offline_probability(failures: &Failures, part: Part) -> f64 {
    let waiting = |failure: Failure| failure.frequency() * failure.wait;
    match part {
        Part::Node(node) => failures.disks[node].iter().map(|disk| waiting(*disk)).product(),
        Part::Site(site) => either(failures.site_downtime, waiting(failures.sites[site])),
    }
}

fn either(a: f64, b: f64) -> f64 {
    a + b - a * b
}

fn lacks_quorum(group: &Group, failed: Members, quorum: fn(ConsistencyMode, usize) -> usize) -> bool {
    let members = group.members.len();
    members - (failed.count_ones() as usize) < quorum(ConsistencyMode::Consistent, members)
}

/// The providers that requests depend on: always gateways, and also bridges unless a site with no bridge can serve every request alone.
fn needed_providers(placement: &Placement, fails: impl Fn(&Group, Members) -> bool) -> Vec<&Providers> {
    let Placement { gateways, bridges, groups, .. } = placement;
    let serves_alone = |site: &usize| {
        !bridges.sites.contains(site)
            && groups.iter().all(|group| !fails(group, group.select(|_, member| member.site != *site)))
    };
    if gateways.sites.iter().any(serves_alone) { vec![gateways] } else { vec![gateways, bridges] }
}

/// The fraction of the time in which one of the cuts holds, or all providers of one kind are offline.
fn downtime(
    mut cuts: BTreeSet<Cut>,
    needed: &[&Providers],
    failures: &Failures,
    probability: impl Fn(&Cut) -> f64,
) -> f64 {
    let sites = |providers: &Providers| -> Cut { providers.sites.iter().copied().map(Part::Site).collect() };
    let needed = || needed.iter().copied().filter(|providers| providers.sites.len() <= MAX_CUT_SITES);
    cuts.extend(needed().filter(|providers| providers.others == 0).map(sites));
    let with_others = needed().filter(|providers| providers.others > 0).filter_map(|providers| {
        let sites = sites(providers);
        let is_counted = cuts.iter().any(|cut| cut.iter().all(|part| sites.contains(part)));
        (!is_counted).then(|| probability(&sites) * failures.site_downtime.powf(providers.others as f64))
    });
    minimal(&cuts).map(&probability).chain(with_others).fold(0.0, either)
}

/// The fraction of the time in which no gateway reaches a write quorum of some partition.
pub(super) fn write_downtime(placement: &Placement, failures: &Failures) -> f64 {
    let fails = |group: &Group, failed| lacks_quorum(group, failed, write_quorum);
    let probability =
        |cut: &Cut| cut.iter().map(|&part| offline_probability(failures, part)).product::<f64>();
    downtime(all_cuts(placement, fails), &needed_providers(placement, fails), failures, probability)
}

/// The fraction of the time in which no gateway reaches a read quorum of some partition, or enough shares of some blocks.
pub(super) fn read_downtime(placement: &Placement, failures: &Failures) -> f64 {
    let block_cuts = all_cuts(placement, Group::is_fatal);
    let mut cuts = all_cuts(placement, |group, failed| lacks_quorum(group, failed, read_quorum));
    // A node whose data disk has failed still answers for metadata.
    cuts.retain(|cut| cut.iter().all(|part| matches!(part, Part::Site(_))));
    cuts.extend(block_cuts.iter().cloned());
    let serves_no_blocks = |&part: &Part| {
        let offline = if matches!(part, Part::Site(_)) { failures.site_downtime } else { 0.0 };
        either(offline, any_block_missing(failures, part).probability)
    };
    let probability = |cut: &Cut| -> f64 {
        if block_cuts.contains(cut) {
            cut.iter().map(serves_no_blocks).product()
        } else {
            cut.iter().map(|&part| offline_probability(failures, part)).product()
        }
    };
    let fails = |group: &Group, failed| group.is_fatal(failed) || lacks_quorum(group, failed, read_quorum);
    downtime(cuts, &needed_providers(placement, fails), failures, probability)
}
