//! The data placement that capacity planning assumes for a redundancy scheme. It is the layout that Hayloft would compute for the sites,
//! reduced to what the estimates need.

use super::request::{PlanRequest, PlanSite};
use super::scheme::Scheme;
use crate::id::NodeId;
use crate::layout::{Layout, LayoutError, Partition, Role, Share, compute};
use crate::limits::DEFAULT_PARTITION_BITS;
use std::collections::BTreeMap;

/// A placeholder capacity for a witness. The layout requires one, but it affects no estimate.
const SPOOL_BYTES: u64 = 200_000_000_000;

/// A set of a group's members: bit `i` stands for `members[i]`. A group has at most five.
pub(super) type Members = u8;

pub(super) struct Placement {
    pub usable: u64,
    /// The uplink bandwidth of each site, in bytes per second.
    pub uplinks: Vec<f64>,
    pub nodes: Vec<Node>,
    pub groups: Vec<Group>,
    pub gateways: Providers,
    /// Bridges forward traffic between sites that accept no incoming connections. Every site with an open port is a bridge.
    pub bridges: Providers,
}

/// The machines that provide one service: either the gateways or the bridges.
pub(super) struct Providers {
    /// The indexes of the sites that have a provider, in ascending order.
    pub sites: Vec<usize>,
    /// The number of additional providers, either off site or at a witness that the scheme does not use.
    pub others: usize,
}

pub(super) struct Node {
    pub site: usize,
    /// The fraction of the node's blocks on each disk. Blocks are spread over disks regardless of their partition.
    pub disks: Vec<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub node: usize,
    pub site: usize,
    pub share: Share,
}

/// A group of partitions that have the same nodes, each storing the same share of a block (all of it, a fragment, or nothing).
pub(super) struct Group {
    pub members: Vec<Member>,
    /// The fraction of all data that is in this group.
    pub fraction: f64,
    /// For each subset of members, whether its failure loses blocks.
    fatal: Vec<bool>,
}

impl Member {
    /// The bytes that this member stores per byte of data.
    pub(super) fn size(self) -> f64 {
        self.share.halves() as f64 / 2.0
    }
}

impl Group {
    fn new(members: Vec<Member>, fraction: f64) -> Self {
        let is_fatal = |failed: Members| {
            let left = members.iter().enumerate().filter(|(i, _)| failed & (1 << i) == 0);
            !Share::can_rebuild(&left.map(|(_, member)| member.share).collect::<Vec<_>>())
        };
        let fatal = (0..1 << members.len()).map(is_fatal).collect();
        Self { members, fraction, fatal }
    }

    pub(super) fn is_fatal(&self, failed: Members) -> bool {
        self.fatal[usize::from(failed)]
    }

    /// The members for which `is_selected` holds, given their index.
    pub(super) fn select(&self, is_selected: impl Fn(usize, &Member) -> bool) -> Members {
        let selected = self.members.iter().enumerate().filter(|(i, member)| is_selected(*i, member));
        selected.fold(0, |set, (i, _)| set | (1 << i))
    }
}

impl Placement {
    /// Computes the placement of `scheme` for a validated request. If the sites cannot run it, the error completes the sentence "This scheme …".
    pub(super) fn new(request: &PlanRequest, scheme: Scheme) -> Result<Self, String> {
        let is_used = |site: &&PlanSite| !site.witness || scheme == Scheme::Witness;
        let sites: Vec<&PlanSite> = request.sites.iter().filter(is_used).collect();
        check_sites(&sites, scheme)?;
        let (mut nodes, mut roles) = (Vec::new(), BTreeMap::new());
        let spool = [vec![SPOOL_BYTES]];
        for (index, site) in sites.iter().enumerate() {
            for disks in if site.witness { &spool[..] } else { &site.nodes[..] } {
                let capacity: u64 = disks.iter().sum();
                let role =
                    Role { zone: site.name.clone(), capacity, tags: Vec::new(), witness: site.witness };
                // IDs ascend with the index, so the layout numbers its nodes in the same way.
                roles.insert(NodeId([nodes.len() as u8; 32]), role);
                let disks = disks.iter().map(|&size| size as f64 / capacity as f64).collect();
                nodes.push(Node { site: index, disks });
            }
        }
        let (layout, _) =
            compute(None, &roles, &scheme.parameters(), DEFAULT_PARTITION_BITS).map_err(reason)?;
        let uplink = |site: &&PlanSite| {
            site.uplink_bits_per_sec.unwrap_or(request.assumptions.uplink_bits_per_sec) as f64 / 8.0
        };
        let providers = |has_provider: fn(&PlanSite) -> bool, off_site: usize| {
            let unused = request.sites.iter().filter(|site| !is_used(site) && has_provider(site)).count();
            Providers {
                sites: (0..sites.len()).filter(|&index| has_provider(sites[index])).collect(),
                others: off_site.saturating_add(unused),
            }
        };
        Ok(Self {
            gateways: providers(|site| !site.no_gateway, request.off_site.gateways),
            bridges: providers(|site| !site.no_open_port, request.off_site.bridges),
            usable: layout.usable(scheme.class()),
            uplinks: sites.iter().map(uplink).collect(),
            groups: groups(&layout, scheme, &nodes),
            nodes,
        })
    }

    /// The fraction of the data that is stored as two whole copies on three nodes.
    pub(super) fn paired_fraction(&self) -> f64 {
        let is_pair = |group: &&Group| group.members.iter().any(|member| member.share == Share::Nothing);
        self.groups.iter().filter(is_pair).map(|group| group.fraction).sum()
    }

    /// The groups that include `node`, each with the node's index in it and its fraction of the node's bytes.
    pub(super) fn contents(&self, node: usize) -> Vec<(&Group, usize, f64)> {
        let mut contents = Vec::new();
        for group in &self.groups {
            let holds = |member: &Member| member.node == node && member.share != Share::Nothing;
            if let Some(index) = group.members.iter().position(holds) {
                contents.push((group, index, group.fraction * group.members[index].size()));
            }
        }
        let total: f64 = contents.iter().map(|(.., size)| size).sum();
        contents.into_iter().map(|(group, index, size)| (group, index, size / total)).collect()
    }
}

const _: () = assert!(super::error::MAX_NODES <= 256, "a node's index is one byte of its ID");

fn check_sites(sites: &[&PlanSite], scheme: Scheme) -> Result<(), String> {
    let with_disks = sites.iter().filter(|site| !site.witness).count();
    match scheme {
        Scheme::Witness if with_disks != 2 => {
            Err(format!("needs exactly 2 sites with disks, not {with_disks}"))
        }
        Scheme::Witness if sites.len() == 2 => Err("needs a witness at a third site".to_owned()),
        Scheme::Coded if with_disks < 3 => Err(format!("needs 3 sites with disks, not {with_disks}")),
        _ => Ok(()),
    }
}

fn reason(error: LayoutError) -> String {
    match error {
        LayoutError::TooFewNodes { found, needed } => {
            format!("needs {needed} storage nodes with disks, not {found}")
        }
        LayoutError::CapacityTooSmall { .. } => "needs larger disks (is a unit missing?)".to_owned(),
        other => format!("has no layout: {other}"),
    }
}

fn groups(layout: &Layout, scheme: Scheme, nodes: &[Node]) -> Vec<Group> {
    let mut fractions = BTreeMap::<Vec<Member>, f64>::new();
    for (partition, indexes) in (0..).map(Partition).zip(&layout.assignment) {
        let member = |node: usize| Member {
            node,
            site: nodes[node].site,
            share: layout.share(layout.nodes[node], partition, scheme.class()),
        };
        let members = indexes.iter().map(|&index| member(usize::from(index))).collect();
        *fractions.entry(members).or_default() += 1.0 / layout.assignment.len() as f64;
    }
    fractions.into_iter().map(|(members, fraction)| Group::new(members, fraction)).collect()
}
