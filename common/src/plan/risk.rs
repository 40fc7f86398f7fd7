//! Closed-form estimates of data loss and downtime, for capacity planning. Each is a sum over the minimal cut sets: the smallest
//! combinations of failures that lose data or stop requests.
//!
//! The sums count overlapping combinations more than once, so they overestimate the risk. The error is small as long as failures are rare.

use super::failures::{Failure, Failures};
use super::placement::{Group, Members, Placement, Providers};
use crate::layout::{ConsistencyMode, read_quorum, write_quorum};
use std::collections::BTreeSet;

/// Gateway or bridge outages that need more failed sites than this are ignored. They are very rare, and [`minimal`] takes exponential time
/// in the size of a cut.
const MAX_CUT_SITES: usize = 5;

/// What can fail: a disk of a node, or a whole site.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Component {
    Node(usize),
    Site(usize),
}

/// A cut set: components whose simultaneous failure loses data or stops requests, in ascending order.
type Cut = Vec<Component>;

/// How often a condition begins in a year, and the fraction of the time that it holds.
#[derive(Clone, Copy)]
struct Occurrence {
    frequency: f64,
    probability: f64,
}

impl Occurrence {
    const NEVER: Self = Self { frequency: 0.0, probability: 0.0 };
    const ALWAYS: Self = Self { frequency: 0.0, probability: 1.0 };

    /// The occurrence of `failure`, scaled by `weight`: the probability that it affects the data in question.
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

/// The minimal cut sets that make `condition` true for a group of partitions, each with the members that it disables. `condition`
/// receives the failed members, and must stay true when more of them fail.
fn cuts(group: &Group, condition: impl Fn(Members) -> bool) -> Vec<(Cut, Members)> {
    let components =
        group.members.iter().flat_map(|member| [Component::Node(member.node), Component::Site(member.site)]);
    let components: Vec<Component> = components.collect::<BTreeSet<_>>().into_iter().collect();
    // The failed members for each subset of the components.
    let mut failed: Vec<Members> = vec![0];
    for &component in &components {
        let disabled = group.select(|_, member| {
            component == Component::Node(member.node) || component == Component::Site(member.site)
        });
        let with_component: Vec<Members> = failed.iter().map(|members| members | disabled).collect();
        failed.extend(with_component);
    }
    let indexes = |subset: usize| (0..components.len()).filter(move |i| subset & (1 << i) != 0);
    let is_minimal = |subset: &usize| {
        condition(failed[*subset]) && indexes(*subset).all(|i| !condition(failed[subset ^ (1 << i)]))
    };
    let cut = |subset: usize| (indexes(subset).map(|i| components[i]).collect(), failed[subset]);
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
            cut.iter()
                .enumerate()
                .filter(|(i, _)| set & (1 << i) != 0)
                .map(|(_, component)| *component)
                .collect()
        };
        !(1..(1 << cut.len()) - 1).any(|set| cuts.contains(&subset(set)))
    })
}

/// The frequency and probability of `component` missing any of its blocks.
fn any_block_missing(failures: &Failures, component: Component) -> Occurrence {
    match component {
        Component::Node(node) => failures.disks[node]
            .iter()
            .map(|disk| Occurrence::of(*disk, 1.0))
            .fold(Occurrence::NEVER, Occurrence::or),
        Component::Site(site) => Occurrence::of(failures.sites[site], 1.0),
    }
}

/// The frequency and probability of `component` missing one particular block.
fn given_block_missing(placement: &Placement, failures: &Failures, component: Component) -> Occurrence {
    let Component::Node(node) = component else { return any_block_missing(failures, component) };
    let disks = failures.disks[node].iter().zip(&placement.nodes[node].disks);
    disks.map(|(disk, &weight)| Occurrence::of(*disk, weight)).fold(Occurrence::NEVER, Occurrence::or)
}

/// How many sites, and how many disks, can be lost in any combination.
pub(super) fn tolerance(placement: &Placement) -> (usize, usize) {
    let cuts = all_cuts(placement, Group::is_fatal);
    let tolerated = |is_of_kind: fn(&Component) -> bool| {
        let sizes = cuts.iter().filter(|cut| cut.iter().all(is_of_kind)).map(Vec::len);
        sizes.min().unwrap_or(0).saturating_sub(1)
    };
    (
        tolerated(|component| matches!(component, Component::Site(_))),
        tolerated(|component| matches!(component, Component::Node(_))),
    )
}

/// The expected number of data losses per year from failed disks and destroyed sites.
pub(super) fn loss_rate(placement: &Placement, failures: &Failures) -> f64 {
    let occurrence = |cut: &Cut| {
        cut.iter()
            .map(|&component| any_block_missing(failures, component))
            .fold(Occurrence::ALWAYS, Occurrence::and)
    };
    minimal(&all_cuts(placement, Group::is_fatal)).map(|cut| occurrence(cut).frequency).sum()
}

/// The expected number of blocks lost per year because a bad sector hits a copy or fragment that has no redundancy left. The model
/// assumes that two bad sectors never hit the same block.
pub(super) fn block_loss_rate(placement: &Placement, failures: &Failures) -> f64 {
    let mut rate = 0.0;
    for (node, disks) in failures.disks.iter().enumerate() {
        // A bad sector counts only while the node has the block, so exclude the time in which its disk or site has failed.
        let own = [Component::Node(node), Component::Site(placement.nodes[node].site)];
        let present: f64 = own
            .iter()
            .map(|&component| 1.0 - given_block_missing(placement, failures, component).probability)
            .product();
        for (group, index, weight) in placement.contents(node) {
            let frequency = failures.bad_sector_rate * disks.len() as f64 * weight * present;
            let sector = Occurrence { frequency, probability: frequency * failures.scrub_interval / 2.0 };
            for (cut, failed) in cuts(group, |failed| group.is_fatal(failed | (1 << index))) {
                if !group.is_fatal(failed) {
                    let others =
                        cut.iter().map(|&component| given_block_missing(placement, failures, component));
                    rate += others.fold(sector, Occurrence::and).frequency;
                }
            }
        }
    }
    rate
}

/// The fraction of the time in which `component` takes no writes. A node with several disks accepts writes until all of them have failed.
fn offline_probability(failures: &Failures, component: Component) -> f64 {
    let waiting = |failure: Failure| failure.frequency() * failure.wait;
    match component {
        Component::Node(node) => failures.disks[node].iter().map(|disk| waiting(*disk)).product(),
        Component::Site(site) => union_probability(failures.site_downtime, waiting(failures.sites[site])),
    }
}

fn union_probability(a: f64, b: f64) -> f64 {
    a + b - a * b
}

fn lacks_quorum(group: &Group, failed: Members, quorum: fn(ConsistencyMode, usize) -> usize) -> bool {
    let members = group.members.len();
    members - (failed.count_ones() as usize) < quorum(ConsistencyMode::Consistent, members)
}

/// The services that requests depend on. A gateway is always needed. A bridge, which forwards traffic between sites without an open
/// port, is needed too, unless one such site has a gateway and can serve every request alone.
fn needed_providers(placement: &Placement, fails: impl Fn(&Group, Members) -> bool) -> Vec<&Providers> {
    let Placement { gateways, bridges, groups, .. } = placement;
    let serves_alone = |site: &usize| {
        !bridges.sites.contains(site)
            && groups.iter().all(|group| !fails(group, group.select(|_, member| member.site != *site)))
    };
    if gateways.sites.iter().any(serves_alone) { vec![gateways] } else { vec![gateways, bridges] }
}

/// The fraction of the time in which all components of some cut set have failed, or all providers of a `needed` service are offline.
fn downtime(
    mut cuts: BTreeSet<Cut>,
    needed: &[&Providers],
    failures: &Failures,
    probability: impl Fn(&Cut) -> f64,
) -> f64 {
    let sites =
        |providers: &Providers| -> Cut { providers.sites.iter().copied().map(Component::Site).collect() };
    let needed = || needed.iter().copied().filter(|providers| providers.sites.len() <= MAX_CUT_SITES);
    cuts.extend(needed().filter(|providers| providers.others == 0).map(sites));
    let off_site_outages = needed().filter(|providers| providers.others > 0).filter_map(|providers| {
        let sites = sites(providers);
        let is_counted = cuts.iter().any(|cut| cut.iter().all(|component| sites.contains(component)));
        (!is_counted).then(|| probability(&sites) * failures.site_downtime.powf(providers.others as f64))
    });
    minimal(&cuts).map(&probability).chain(off_site_outages).fold(0.0, union_probability)
}

/// The fraction of the time in which no gateway reaches a write quorum of some partition.
pub(super) fn write_downtime(placement: &Placement, failures: &Failures) -> f64 {
    let fails = |group: &Group, failed| lacks_quorum(group, failed, write_quorum);
    let probability =
        |cut: &Cut| cut.iter().map(|&component| offline_probability(failures, component)).product::<f64>();
    downtime(all_cuts(placement, fails), &needed_providers(placement, fails), failures, probability)
}

/// The fraction of the time in which no gateway reaches a read quorum of some partition, or enough shares of some blocks.
pub(super) fn read_downtime(placement: &Placement, failures: &Failures) -> f64 {
    let block_cuts = all_cuts(placement, Group::is_fatal);
    let mut cuts = all_cuts(placement, |group, failed| lacks_quorum(group, failed, read_quorum));
    // A node whose data disk has failed still answers for metadata.
    cuts.retain(|cut| cut.iter().all(|component| matches!(component, Component::Site(_))));
    cuts.extend(block_cuts.iter().cloned());
    let serves_no_blocks = |&component: &Component| {
        let offline = if matches!(component, Component::Site(_)) { failures.site_downtime } else { 0.0 };
        union_probability(offline, any_block_missing(failures, component).probability)
    };
    let probability = |cut: &Cut| -> f64 {
        if block_cuts.contains(cut) {
            cut.iter().map(serves_no_blocks).product()
        } else {
            cut.iter().map(|&component| offline_probability(failures, component)).product()
        }
    };
    let fails = |group: &Group, failed| group.is_fatal(failed) || lacks_quorum(group, failed, read_quorum);
    downtime(cuts, &needed_providers(placement, fails), failures, probability)
}
