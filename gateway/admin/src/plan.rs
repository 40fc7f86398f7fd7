//! PlanCluster: capacity planning for given sites, or for the zones of the cluster.

use super::health::{Facts, has_open_port};
use super::{Admin, AdminError, AdminResult};
use hayloft_common::plan::{self, OffSite, Plan, PlanRequest, PlanSite, Scheme};
use std::collections::{BTreeMap, BTreeSet};

impl Admin {
    pub(super) async fn plan(&self, mut request: PlanRequest) -> AdminResult<Plan> {
        let mut current = Vec::new();
        if request.sites.is_empty() {
            self.membership.round().await;
            self.monitor.poll_nodes().await;
            let facts = self.monitor.facts();
            if facts.layout.newest().is_empty() {
                return Err(AdminError::bad_request(
                    "the cluster has no layout to plan from: apply one, or give the sites",
                ));
            }
            request.sites = sites(&facts);
            current = Scheme::of_layout(facts.layout.newest());
            request.off_site =
                mark_connectivity(&mut request.sites, &facts, self.gateway_zones(&facts).await);
        }
        let planned = self.membership.cluster().env().run_blocking(move || plan::plan(&request)).await;
        let planned = planned.map_err(|_| AdminError::unavailable("the gateway is stopping"))?;
        let plan = planned.map_err(|error| AdminError::bad_request(error.to_string()))?;
        Ok(Plan { current, ..plan })
    }

    /// The zones that have a gateway. A cluster that uses a shared secret has no membership list, so only running gateways are counted.
    async fn gateway_zones(&self, facts: &Facts) -> BTreeSet<Option<String>> {
        if !facts.gateway_machines.is_empty() && !facts.is_converting {
            return facts.gateway_zones().into_iter().map(|zone| Some(zone.to_owned())).collect();
        }
        self.announcer.gateways(false).await.running().map(|info| info.zone).collect()
    }
}

/// Marks the sites without a gateway or an open port, and counts the gateways and bridges (relay nodes) outside these sites.
fn mark_connectivity(
    sites: &mut [PlanSite],
    facts: &Facts,
    mut gateways: BTreeSet<Option<String>>,
) -> OffSite {
    let open = facts.nodes.keys().filter(|id| has_open_port(facts, **id));
    let open: Vec<Option<&str>> = open.map(|id| facts.layout.newest().zone_of(*id)).collect();
    for site in sites {
        site.no_gateway = !gateways.remove(&Some(site.name.clone()));
        // If no open port is known at all, the routes are unknown, so do not mark any site as closed.
        site.no_open_port = !open.is_empty() && !open.contains(&Some(site.name.as_str()));
    }
    OffSite { gateways: gateways.len(), bridges: open.iter().filter(|zone| zone.is_none()).count() }
}

/// The zones of the newest layout, with the disks that their nodes last reported.
fn sites(facts: &Facts) -> Vec<PlanSite> {
    let mut sites = BTreeMap::new();
    for (id, role) in &facts.layout.newest().roles {
        let site = sites.entry(&role.zone).or_insert_with(|| PlanSite {
            name: role.zone.clone(),
            witness: role.witness,
            ..PlanSite::default()
        });
        if !role.witness {
            let report = facts.nodes.get(id).and_then(|node| node.report.as_deref());
            let disks = report.into_iter().flat_map(|report| &report.status.disks);
            site.nodes.push(split_capacity(role.capacity, &disks.map(|disk| disk.total).collect::<Vec<_>>()));
        }
    }
    sites.into_values().collect()
}

/// Splits a node's layout capacity among its disks, in proportion to their sizes. A node that has reported no sizes counts as one disk.
fn split_capacity(capacity: u64, sizes: &[u64]) -> Vec<u64> {
    let total: u128 = sizes.iter().map(|&size| u128::from(size)).sum();
    let part = |&size: &u64| (u128::from(capacity) * u128::from(size) / total.max(1)) as u64;
    let mut parts: Vec<u64> = sizes.iter().map(part).filter(|&part| part > 0).collect();
    // The last disk takes what rounding has left over.
    parts.pop();
    parts.push(capacity - parts.iter().sum::<u64>());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disks_add_up_to_the_capacity() {
        assert_eq!(split_capacity(100, &[4000, 2000]), [66, 34]);
        assert_eq!(split_capacity(100, &[0, 7]), [100]);
        assert_eq!(split_capacity(100, &[]), [100]);
        assert_eq!(split_capacity(u64::MAX, &[u64::MAX; 3]), [u64::MAX / 3; 3]);
    }
}
