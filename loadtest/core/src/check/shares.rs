//! Checks invariant P3 (`common/docs/shares.md`): an acknowledged block reference survives the loss of any one zone, at every moment. A
//! node's *share* of a block is the whole block, one erasure-coded fragment, or nothing.
//!
//! In the replica set that serves reads, either a write quorum holds the reference and the whole block, or every member holds the
//! reference and its minimum share. The block must also be reconstructible from the stored bytes if any one zone is left out.

use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{ConsistencyMode, Share, write_quorum};
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::{block, fragment};
use std::collections::BTreeSet;

/// What one member of a replica set holds of a block.
#[derive(Clone, Debug)]
pub struct Holder {
    pub name: String,
    pub zone: String,
    /// The smallest share that this node may hold, according to the layout that serves reads.
    pub minimum: Share,
    /// The versions of its live references to the block.
    pub references: BTreeSet<VersionId>,
    pub share: Share,
    /// The encoded block or fragment. `None` if the node holds nothing, or its disk is currently unreadable.
    pub stored: Option<Bytes>,
    /// The node has lost data and is not repaired yet. This is the one failure that P3 tolerates, so the node is exempt from the check.
    pub is_excused: bool,
}

/// Describes how the members of a replica set break P3 for `block`. `acknowledged` names its acknowledged, live references.
pub fn shares(block: &Hash, acknowledged: &BTreeSet<VersionId>, members: &[Holder]) -> Vec<String> {
    let unsafe_versions = acknowledged.iter().filter(|version| !is_safe(version, members));
    let mut violations: Vec<String> = unsafe_versions
        .map(|version| {
            let held: Vec<String> = members.iter().map(|member| member.describe(version)).collect();
            format!("P3: the reference of version {version} to block {block} is at risk: {}", held.join("; "))
        })
        .collect();
    let is_unread = |member: &Holder| member.share != Share::Nothing && member.stored.is_none();
    if !violations.is_empty() || acknowledged.is_empty() || members.iter().any(is_unread) {
        return violations;
    }
    // If a member has already lost data, test only the loss of its zone: P3 does not cover a second failure.
    let has_loss = members.iter().any(|member| member.is_excused);
    let at_risk = members.iter().filter(|member| member.is_excused || !has_loss);
    for zone in at_risk.map(|member| &member.zone).collect::<BTreeSet<_>>() {
        let others = members.iter().filter(|member| member.zone != *zone);
        let stored: Vec<&Bytes> = others.filter_map(|member| member.stored.as_ref()).collect();
        if let Err(reason) = rebuild(block, &stored) {
            violations.push(format!("P3: block {block} cannot be rebuilt without zone {zone}: {reason}"));
        }
    }
    violations
}

fn is_safe(version: &VersionId, members: &[Holder]) -> bool {
    let holds = |member: &Holder, share: Share| {
        member.is_excused || (member.references.contains(version) && member.share.covers(share))
    };
    let whole = members.iter().filter(|member| holds(member, Share::Whole)).count();
    whole >= write_quorum(ConsistencyMode::Consistent, members.len())
        || members.iter().all(|member| holds(member, member.minimum))
}

/// Succeeds if a whole copy, or else two fragments, decode to bytes whose hash is `block`.
fn rebuild(block: &Hash, stored: &[&Bytes]) -> Result<(), String> {
    let whole = stored.iter().find(|bytes| fragment::index_of(bytes).is_none());
    let envelope = match (whole, stored) {
        (Some(envelope), _) => Bytes::clone(envelope),
        (None, [a, b, ..]) => fragment::rebuild(a, b, block).map_err(|error| error.to_string())?,
        (None, _) => return Err(format!("the other zones hold {} of two fragments", stored.len())),
    };
    block::open(&envelope, block, MAX_BLOCK_SIZE).map(drop).map_err(|error| error.to_string())
}

impl Holder {
    fn describe(&self, version: &VersionId) -> String {
        let Self { name, share, minimum, .. } = self;
        if self.is_excused {
            return format!("{name} has lost data");
        }
        let reference = if self.references.contains(version) { "has" } else { "lacks" };
        format!("{name} {reference} the reference and holds: {share} (minimum: {minimum})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Share::{Fragment, Nothing, Whole};

    const CODED: [Share; 3] = [Fragment(0), Fragment(1), Fragment(2)];
    const WITH_WITNESS: [Share; 3] = [Whole, Whole, Nothing];

    fn plain() -> Vec<u8> {
        let mut plain = vec![0; 2 * fragment::MIN_BLOCK];
        blake3::Hasher::new().finalize_xof().fill(&mut plain);
        plain
    }

    /// Three members that all have the reference.
    fn members(minimum: [Share; 3], held: [Share; 3]) -> Vec<Holder> {
        let (envelope, block) = (block::encode(&plain(), None), Hash::of(&plain()));
        let member = |n: usize| Holder {
            name: format!("s{n}"),
            zone: format!("z{n}"),
            minimum: minimum[n],
            references: BTreeSet::from([VersionId::default()]),
            share: held[n],
            stored: match held[n] {
                Nothing => None,
                Fragment(index) => fragment::cut(&envelope, &block, index).unwrap(),
                Whole => Some(envelope.clone()),
            },
            is_excused: false,
        };
        (0..3).map(member).collect()
    }

    fn check(members: &[Holder]) -> Vec<String> {
        shares(&Hash::of(&plain()), &BTreeSet::from([VersionId::default()]), members)
    }

    #[test]
    fn a_write_quorum_of_whole_copies_needs_no_third_member() {
        let mut members = members(CODED, [Whole, Whole, Nothing]);
        members[2].references.clear();
        assert_eq!(check(&members), Vec::<String>::new());
        members[1].references.clear();
        assert!(check(&members)[0].contains("s1 lacks the reference"));
    }

    #[test]
    fn after_a_trim_every_member_needs_the_reference_and_its_share() {
        for (minimum, held) in
            [(CODED, CODED), (CODED, [Whole, Fragment(1), Fragment(2)]), (WITH_WITNESS, WITH_WITNESS)]
        {
            assert_eq!(check(&members(minimum, held)), Vec::<String>::new());
        }
        let mut without_reference = members(CODED, CODED);
        without_reference[2].references.clear();
        assert!(check(&without_reference)[0].contains("is at risk"));
        for (minimum, held) in [
            (CODED, [Whole, Fragment(1), Nothing]),
            (CODED, [Fragment(0), Fragment(0), Fragment(2)]),
            (WITH_WITNESS, [Whole, Nothing, Nothing]),
        ] {
            assert!(check(&members(minimum, held))[0].contains("is at risk"), "{held:?}");
        }
    }

    #[test]
    fn a_loss_excuses_only_the_member_that_suffered_it() {
        let mut members = members(CODED, [Nothing, Fragment(1), Fragment(2)]);
        members[0].is_excused = true;
        assert_eq!(check(&members), Vec::<String>::new());
        members[1].references.clear();
        assert!(check(&members)[0].contains("s0 has lost data; s1 lacks"));
    }

    #[test]
    fn corrupt_parity_fails_the_rebuild_of_either_data_fragment() {
        let mut members = members(CODED, CODED);
        let mut parity = members[2].stored.take().unwrap().to_vec();
        assert_eq!(check(&members), Vec::<String>::new(), "a disk that does not answer proves nothing");
        let middle = parity.len() / 2;
        parity[middle] ^= 1;
        members[2].stored = Some(parity.into());
        let violations = check(&members);
        assert!(
            violations.len() == 2 && violations[0].contains("zone z0") && violations[1].contains("zone z1"),
            "{violations:?}"
        );
    }
}
