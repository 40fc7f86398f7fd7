//! Checks for leaks: references, manifests and blocks that no live version needs, tombstones, and unfinished work.

use super::cluster::{ClusterView, show};
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use std::collections::BTreeSet;

/// Returns one line for each leak. Uncommitted versions are collected only after an hour, so their references and the queued work for them count as
/// leaks only if `uncommitted` is set.
pub fn leaks(view: &ClusterView, uncommitted: bool) -> Vec<String> {
    let live_versions: BTreeSet<VersionId> =
        view.nodes.iter().flat_map(|node| node.live_versions.keys().copied()).collect();
    let mut violations = Vec::new();
    for node in &view.nodes {
        let name = &node.name;
        for (row, state) in &node.rows {
            if !state.live && !state.is_retained {
                violations.push(format!("{name}: tombstone left: {}", show(row)));
            }
        }
        if uncommitted {
            for (block, version) in
                node.references.iter().filter(|(_, version)| !live_versions.contains(version))
            {
                violations.push(format!("{name}: reference of unwanted version {version} to block {block}"));
            }
            for version in node.manifests.keys().filter(|version| !live_versions.contains(version)) {
                violations.push(format!("{name}: manifest of unwanted version {version}"));
            }
        }
        let referenced: BTreeSet<Hash> = node.references.iter().map(|(block, _)| *block).collect();
        for block in node.copies.keys().filter(|block| !referenced.contains(block)) {
            violations.push(format!("{name}: block {block} without a reference"));
        }
        // The block of an uncommitted version may have no readable copy. Its queued work and its bad copy stay until those versions are dropped.
        let may_wait = |block: &Hash| {
            let mut versions = node.references.iter().filter(|(other, _)| other == block).peekable();
            !uncommitted
                && versions.peek().is_some()
                && versions.all(|(_, version)| !live_versions.contains(version))
        };
        if node.spool_used > 0 && (node.copies.is_empty() || !node.copies.keys().all(may_wait)) {
            violations.push(format!("{name}: {} bytes in the spool", node.spool_used));
        }
        for block in &node.orphaned_files {
            violations.push(format!("{name}: a file of block {block} that the index does not know"));
        }
        for block in node.unchecked.iter().filter(|block| !may_wait(block)) {
            violations.push(format!("{name}: block {block} is still queued for a check"));
        }
        for (kind, number) in &node.queued {
            if uncommitted || kind != "CheckRef" {
                violations.push(format!("{name}: {number} entries of {kind} in the queue"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::super::testing::{cluster, row};
    use super::*;

    #[test]
    fn tombstones_unwanted_references_and_unreferenced_blocks_are_found() {
        let mut view = cluster(3);
        let (block, version) = (Hash::of(b"block"), VersionId::default());
        assert_eq!(leaks(&view, true), Vec::<String>::new());
        view.nodes[0].references.insert((block, version));
        view.nodes[0].copies.insert(block, None);
        assert_eq!(leaks(&view, false), Vec::<String>::new());
        assert_eq!(leaks(&view, true).len(), 1);
        view.nodes[1].live_versions.insert(version, BTreeSet::new());
        assert_eq!(leaks(&view, true), Vec::<String>::new());
        view.nodes[0].references.clear();
        assert!(leaks(&view, true)[0].contains("without a reference"));
        row(&mut view.nodes[2], b"k", 1, false);
        assert!(leaks(&view, true)[1].contains("tombstone"));
    }

    #[test]
    fn a_spool_may_hold_only_blocks_of_uncommitted_versions_until_they_expire() {
        let mut view = cluster(3);
        let (block, version) = (Hash::of(b"block"), VersionId::default());
        view.nodes[0].spool_used = 1;
        assert_eq!(leaks(&view, false).len(), 1);
        view.nodes[0].references.insert((block, version));
        view.nodes[0].copies.insert(block, None);
        assert_eq!(leaks(&view, false), Vec::<String>::new());
        assert!(leaks(&view, true)[1].contains("spool"));
        view.nodes[1].live_versions.insert(version, BTreeSet::new());
        assert!(leaks(&view, false)[0].contains("spool"));
    }
}
