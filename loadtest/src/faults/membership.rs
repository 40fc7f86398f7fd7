//! Random layout changes that always leave the cluster enough nodes and zones.

use crate::cluster::Member;
use anyhow::{Context as _, Result};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use std::collections::BTreeMap;

/// Zones that nodes are put in.
const ZONES: [&str; 4] = ["zone1", "zone2", "zone3", "zone4"];
/// The minimum number of nodes with a role.
const MIN_NODES: usize = 4;

/// The roles as they are after the changes applied so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Membership {
    /// Node id to zone; a node without a role is not in it.
    roles: BTreeMap<String, String>,
    /// Nodes that are not in the layout, and can be added to it.
    spares: Vec<String>,
    factor: usize,
}

/// A change: its name, the command that stages it, and the roles after it.
pub(super) struct Change {
    pub(super) name: &'static str,
    pub(super) command: String,
    pub(super) after: Membership,
}

/// The command that stages a role for a node.
pub(crate) fn assign(node: &str, zone: &str) -> String {
    format!("layout assign {node} --zone {zone} --capacity 10GiB")
}

impl Membership {
    /// The roles in a new cluster with three copies.
    pub(super) fn initial(nodes: &[Member]) -> Result<Self> {
        let (mut roles, mut spares) = (BTreeMap::new(), Vec::new());
        for node in nodes {
            let id = node.node_id.clone().with_context(|| format!("{} has no id", node.name))?;
            if node.spare {
                spares.push(id);
            } else {
                roles.insert(id, node.zone.clone());
            }
        }
        Ok(Self { roles, spares, factor: 3 })
    }

    /// Whether a node has a role.
    pub(super) fn has_role(&self, node: &str) -> bool {
        self.roles.contains_key(node)
    }

    /// Picks a random layout change. Returns `None` if the chosen change is invalid or has no effect.
    pub(super) fn draw(&self, random: &mut SmallRng) -> Option<Change> {
        let mut after = self.clone();
        let nodes: Vec<String> = self.roles.keys().cloned().collect();
        let node = nodes.choose(random)?.clone();
        let zone = *ZONES.choose(random)?;
        let spare = self.spares.choose(random).cloned();
        let (name, command) = match random.random_range(0..5) {
            0 => {
                let spare = spare?;
                after.spares.retain(|other| *other != spare);
                after.roles.insert(spare.clone(), zone.to_owned());
                ("add a node", assign(&spare, zone))
            }
            1 => {
                after.roles.remove(&node);
                after.spares.push(node.clone());
                ("remove a node", format!("layout remove {node}"))
            }
            2 => {
                after.roles.insert(node.clone(), zone.to_owned());
                ("move a node to another zone", assign(&node, zone))
            }
            3 => self.replacement(&node, &spare?, &mut after),
            _ => {
                after.factor = if self.factor == 3 { 5 } else { 3 };
                let name = if after.factor == 5 { "RF 3 to 5" } else { "RF 5 to 3" };
                (name, format!("layout config --replication-factor {}", after.factor))
            }
        };
        (after != *self && after.is_valid()).then_some(Change { name, command, after })
    }

    fn replacement(&self, old: &str, new: &str, after: &mut Self) -> (&'static str, String) {
        let zone = self.roles.get(old).cloned().unwrap_or_default();
        after.roles.remove(old);
        after.spares.retain(|other| other != new);
        after.spares.push(old.to_owned());
        after.roles.insert(new.to_owned(), zone);
        ("replace a node", format!("node replace {old} {new}"))
    }

    /// The change that replaces a destroyed node with a spare, or `None` if there is no spare. The destroyed node does not become a spare.
    pub(super) fn replace_lost(&self, lost: &str) -> Option<Change> {
        let mut after = self.clone();
        let new = self.spares.iter().find(|spare| *spare != lost)?.clone();
        let (name, command) = self.replacement(lost, &new, &mut after);
        after.spares.retain(|spare| spare != lost);
        Some(Change { name, command, after })
    }

    /// Adds a spare, which is the last choice to replace a lost node.
    pub(super) fn add_spare(&mut self, node: &str) {
        self.spares.push(node.to_owned());
    }

    fn is_valid(&self) -> bool {
        let zones: std::collections::BTreeSet<_> = self.roles.values().collect();
        self.roles.len() >= MIN_NODES.max(self.factor) && zones.len() >= 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    fn start() -> Membership {
        let roles = [("a", "zone1"), ("b", "zone2"), ("c", "zone3"), ("d", "zone1")];
        let roles = roles.into_iter().map(|(node, zone)| (node.to_owned(), zone.to_owned())).collect();
        Membership { roles, spares: vec!["e".into(), "f".into()], factor: 3 }
    }

    #[test]
    fn random_changes_cover_every_kind_and_keep_the_layout_valid() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut current = start();
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..2_000 {
            let Some(change) = current.draw(&mut random) else { continue };
            seen.insert(change.name);
            current = change.after;
            assert!(current.is_valid());
            assert_eq!(current.roles.len() + current.spares.len(), 6, "no node is forgotten");
        }
        assert_eq!(seen.len(), 6, "{seen:?}");
    }

    #[test]
    fn a_lost_node_is_replaced_by_a_spare_and_never_used_again() {
        let after = start().replace_lost("b").unwrap().after;
        assert_eq!(after.roles.get("e").map(String::as_str), Some("zone2"));
        assert!(!after.has_role("b") && !after.spares.contains(&"b".to_owned()));
    }
}
