//! Warns that a new, empty cluster may stand in place of an earlier one, whose other machines keep dialling its address.
//!
//! Anyone can dial, so the warning has no text of the callers, and one acceptance ends it for good.

use super::acceptance::Warning;
use super::facts::Facts;
use super::kind::Kind;
use super::problem::Problem;
use hayloft_common::layout::Role;
use hayloft_common::text::shell_word;

pub(super) fn other_cluster_warning(facts: &Facts) -> Option<Warning> {
    // A cluster's own members also dial for another node: for one that is down, or at a private address that two sites use.
    let roles = &facts.layout.current.roles;
    let has_disk_nodes = Role::are_disks_of_one_machine(roles.values());
    let is_one_machine =
        facts.nodes.iter().filter(|(_, node)| !node.removed).all(|(id, node)| {
            node.connected && (node.is_colocated || has_disk_nodes && roles.contains_key(id))
        });
    let has_data = facts.stored.is_some_and(|stored| stored.objects > 0);
    if !is_one_machine || has_data || facts.is_recovering {
        return None;
    }
    let (id, _) = facts.reports_by_node().find(|(_, report)| {
        report.evidence.as_ref().is_some_and(|evidence| evidence.is_dialled_by_other_cluster)
    })?;
    // A cluster with a shared secret has no machine names. Its reinstalled machine rejoins with that secret.
    let node = facts.nodes.get(&id)?;
    let name = shell_word(node.machine.as_ref()?);
    let address = node.address.as_ref().map_or_else(|| "HOST:PORT".to_owned(), shell_word);
    let advice = format!(
        "If this machine was reinstalled or has lost its volume, your data is still on those machines. Stop the clients, which see empty \
         buckets here. Then start over with the recovery key of the earlier cluster, not the one that this cluster has made: start the \
         container on an empty volume with HAYLOFT_RECOVERY_KEY, or move this installation away and run `hayloft recover --replace --name \
         {name} --public-address {address}`."
    );
    let problem = Problem::new(Kind::OtherClusterDials, facts.subject(id), advice);
    Some(Warning::incident(problem, ["another cluster dials".to_owned()]))
}
