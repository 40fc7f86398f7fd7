//! Estimates of repair times and download rates. Downlinks and the networks inside a site are assumed not to be bottlenecks.

use super::assumptions::PlanAssumptions;
use super::placement::{Group, Member, Members, Placement};
use crate::layout::Share;

/// The estimated size and duration of restoring the data of a replaced disk or site.
#[derive(Clone, Copy)]
pub(super) struct Refill {
    /// The bytes restored.
    pub bytes: f64,
    pub secs: f64,
}

/// The refill of the disk that holds `fraction` of the blocks of `node`. `None` if nothing can be restored.
pub(super) fn disk_refill(
    placement: &Placement,
    assumptions: &PlanAssumptions,
    node: usize,
    fraction: f64,
) -> Option<Refill> {
    refill(placement, assumptions, |member| member.node == node, Some(fraction))
}

/// The refill of all disks of a site at once. `None` if nothing can be restored.
pub(super) fn site_refill(
    placement: &Placement,
    assumptions: &PlanAssumptions,
    site: usize,
) -> Option<Refill> {
    refill(placement, assumptions, |member| member.site == site, None)
}

pub(super) fn slowest_disk(placement: &Placement, assumptions: &PlanAssumptions) -> Option<Refill> {
    let nodes = placement.nodes.iter().enumerate();
    slowest(nodes.filter_map(|(i, node)| disk_refill(placement, assumptions, i, largest(&node.disks))))
}

pub(super) fn slowest_site(placement: &Placement, assumptions: &PlanAssumptions) -> Option<Refill> {
    slowest((0..placement.uplinks.len()).filter_map(|site| site_refill(placement, assumptions, site)))
}

fn slowest(refills: impl Iterator<Item = Refill>) -> Option<Refill> {
    refills.max_by(|a, b| a.secs.total_cmp(&b.secs))
}

fn largest(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

/// Estimates the refill of the lost members. `disk` is the fraction of their blocks on the failed disk; `None` means all blocks.
fn refill(
    placement: &Placement,
    assumptions: &PlanAssumptions,
    is_lost: impl Fn(&Member) -> bool,
    disk: Option<f64>,
) -> Option<Refill> {
    let data = placement.usable as f64 * assumptions.fill * disk.unwrap_or(1.0);
    let mut sent = vec![0.0; placement.uplinks.len()];
    let (mut fetched, mut restored) = (vec![0.0; placement.nodes.len()], vec![0.0; placement.nodes.len()]);
    for group in &placement.groups {
        let lost = group.select(|_, member| is_lost(member));
        if group.is_fatal(lost) {
            continue;
        }
        for member in group.members.iter().filter(|member| is_lost(member)) {
            let bytes = data * group.fraction * member.size();
            restored[member.node] += bytes;
            for (site, ratio) in sources(placement, group, lost, member.site) {
                fetched[member.node] += bytes * ratio;
                if site != member.site {
                    send(placement, &mut sent, (site, member.site), bytes * ratio);
                }
            }
        }
    }
    let on_one_disk = placement.nodes.iter().zip(&restored).map(|(node, bytes)| match disk {
        Some(_) => *bytes,
        None => bytes * largest(&node.disks),
    });
    let limits = [
        uplink_secs(placement, &sent) / assumptions.repair_share,
        assumptions.resync_bytes_per_sec.map_or(0.0, |rate| largest(&fetched) / rate as f64),
        on_one_disk.fold(0.0, f64::max) / assumptions.disk_bytes_per_sec as f64,
    ];
    let bytes: f64 = restored.iter().sum();
    (bytes > 0.0).then(|| Refill { bytes, secs: largest(&limits) })
}

/// The sites that a member at `site` fetches from, each with the bytes that it sends for one byte restored.
fn sources(placement: &Placement, group: &Group, lost: Members, site: usize) -> Vec<(usize, f64)> {
    let survivors =
        group.members.iter().enumerate().filter(|(i, _)| lost & (1 << i) == 0).map(|(_, member)| member);
    let (whole, fragments): (Vec<&Member>, Vec<&Member>) = survivors
        .filter(|member| member.share != Share::Nothing)
        .partition(|member| member.share == Share::Whole);
    if whole.is_empty() {
        // A fragment is rebuilt from both others.
        return fragments.iter().map(|member| (member.site, 1.0)).collect();
    }
    if whole.iter().any(|member| member.site == site) {
        return vec![(site, 1.0)];
    }
    // Copies are fetched from all holders at once, so a faster uplink sends more.
    let mut sites: Vec<usize> = whole.iter().map(|member| member.site).collect();
    sites.dedup();
    let total: f64 = sites.iter().map(|&site| placement.uplinks[site]).sum();
    sites.into_iter().map(|site| (site, placement.uplinks[site] / total)).collect()
}

/// Adds a transfer to the bytes that each site sends. If neither end has an open port, the bridges forward it in equal parts.
fn send(placement: &Placement, sent: &mut [f64], (from, to): (usize, usize), bytes: f64) {
    let bridges = &placement.bridges.sites;
    sent[from] += bytes;
    if !bridges.contains(&from) && !bridges.contains(&to) {
        for &bridge in bridges {
            sent[bridge] += bytes / bridges.len() as f64;
        }
    }
}

/// The time that the slowest site needs to send its bytes at its full uplink speed.
fn uplink_secs(placement: &Placement, sent: &[f64]) -> f64 {
    sent.iter().zip(&placement.uplinks).map(|(bytes, uplink)| bytes / uplink).fold(0.0, f64::max)
}

/// The rate of a large download, in bytes per second, at the slowest site that stores data. `None` if every download is served locally.
pub(super) fn download_rate(placement: &Placement) -> Option<f64> {
    let stores = |site: &usize| {
        let mut members = placement.groups.iter().flat_map(|group| &group.members);
        members.any(|member| member.site == *site && member.share != Share::Nothing)
    };
    // Downloads start at a gateway. If no site with data has one, the estimate assumes a gateway at each such site.
    let gateways = &placement.gateways.sites;
    let has_local_gateway = gateways.iter().any(stores);
    let sites = (0..placement.uplinks.len())
        .filter(|site| stores(site) && (!has_local_gateway || gateways.contains(site)));
    let secs = sites.map(|site| secs_per_downloaded_byte(placement, site)).fold(0.0, f64::max);
    (secs > 0.0).then(|| 1.0 / secs)
}

/// The time per byte of a download at `site`, assuming that the site fetches the missing part of each block evenly from the other holders.
fn secs_per_downloaded_byte(placement: &Placement, site: usize) -> f64 {
    let mut sent = vec![0.0; placement.uplinks.len()];
    for group in &placement.groups {
        let holders = group.members.iter().filter(|member| member.share != Share::Nothing);
        let (local, remote): (Vec<&Member>, Vec<&Member>) = holders.partition(|member| member.site == site);
        let missing = (1.0 - local.iter().map(|member| member.size()).sum::<f64>()).max(0.0);
        for member in &remote {
            send(placement, &mut sent, (member.site, site), group.fraction * missing / remote.len() as f64);
        }
    }
    uplink_secs(placement, &sent)
}
