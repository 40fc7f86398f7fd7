//! Checks redundancy: every block of a live version has a reference, and is readable on every node of its replica set. With erasure coding
//! or a witness, each node must hold exactly the share that the layout assigns to it: the whole block, one fragment, or nothing.

use super::cluster::{ClusterView, NodeView};
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::Share;
use hayloft_common::schema::StorageClass;
use std::collections::{BTreeMap, BTreeSet};

/// Returns one line for each violation.
pub fn copies(view: &ClusterView) -> Vec<String> {
    let mut needed: BTreeMap<Hash, BTreeSet<VersionId>> = BTreeMap::new();
    let mut need = |version: VersionId, blocks: &BTreeSet<Hash>| {
        for block in blocks {
            needed.entry(*block).or_default().insert(version);
        }
    };
    let live_versions: BTreeSet<VersionId> =
        view.nodes.iter().flat_map(|node| node.live_versions.keys().copied()).collect();
    for node in &view.nodes {
        node.live_versions.iter().for_each(|(version, blocks)| need(*version, blocks));
        // Match manifests against the live versions of all nodes, because a manifest and its object row may be on different nodes.
        let manifests = node.manifests.iter().filter(|(version, _)| live_versions.contains(version));
        manifests.for_each(|(version, blocks)| need(*version, blocks));
    }
    let mut violations = Vec::new();
    for (block, versions) in &needed {
        for holder in view.holders_of(block) {
            for version in versions {
                if !holder.references.contains(&(*block, *version)) {
                    violations.push(format!(
                        "{} has no reference of version {version} to block {block}",
                        holder.name
                    ));
                }
            }
            violations.extend(share_violation(view, holder, block));
        }
    }
    violations
}

fn share_violation(view: &ClusterView, holder: &NodeView, block: &Hash) -> Option<String> {
    let class = if holder.standard.contains(block) { StorageClass::Standard } else { StorageClass::Coded };
    let target = view.layout.target_share(holder.id, view.layout.partition_of_key(&block.0), class);
    let (name, held) = (&holder.name, holder.share(block));
    // A block stays whole if its fragment would save no space.
    let stays_whole = held == Share::Whole && target != Share::Nothing && !holder.trimmable.contains(block);
    match holder.copies.get(block) {
        Some(Some(defect)) => Some(format!("{name} has a bad copy of block {block}: {defect}")),
        _ if held == target || stays_whole => None,
        None => Some(format!("{name} has no copy of block {block}, which is needed")),
        Some(None) => {
            Some(format!("{name} has the wrong share of block {block}: {held} instead of {target}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::cluster;
    use super::*;

    #[test]
    fn missing_references_and_missing_or_bad_copies_are_found() {
        let mut view = cluster(3);
        let (block, version) = (Hash::of(b"block"), VersionId::default());
        view.nodes[0].live_versions.insert(version, BTreeSet::from([block]));
        for node in &mut view.nodes {
            node.references.insert((block, version));
            node.copies.insert(block, None);
        }
        assert_eq!(copies(&view), Vec::<String>::new());
        view.nodes[1].copies.insert(block, Some("corrupt".into()));
        assert!(copies(&view)[0].contains("bad copy"));
        view.nodes[1].copies.remove(&block);
        assert!(copies(&view)[0].contains("no copy"));
        view.nodes[1].copies.insert(block, None);
        view.nodes[2].references.clear();
        assert!(copies(&view)[0].contains("no reference"));
    }

    #[test]
    fn each_node_holds_exactly_its_target_share() {
        let mut view = cluster(3);
        let (block, version) = (Hash::of(b"block"), VersionId::default());
        let layout = &mut view.layout.current;
        let by_node = |node: &u16| Share::Fragment(*node as u8);
        layout.shares = layout.assignment.iter().map(|set| set.iter().map(by_node).collect()).collect();
        view.nodes[0].live_versions.insert(version, BTreeSet::from([block]));
        for (index, node) in (0..).zip(&mut view.nodes) {
            node.references.insert((block, version));
            node.copies.insert(block, None);
            node.fragments.insert(block, index);
        }
        assert_eq!(copies(&view), Vec::<String>::new());
        view.nodes[0].fragments.clear();
        assert_eq!(copies(&view), Vec::<String>::new());
        view.nodes[0].trimmable.insert(block);
        assert!(copies(&view)[0].contains("whole block instead of first half"));
        view.nodes.iter_mut().for_each(|node| node.standard = BTreeSet::from([block]));
        assert!(copies(&view)[0].contains("second half instead of whole block"));
    }
}
