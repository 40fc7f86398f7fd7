//! Layout changes that an operator has staged but not yet applied. They form a CRDT of last-writer-wins registers, so any gateway can stage changes.
//!
//! Clearing overwrites each known change with an empty value, so a change that is staged concurrently on another gateway survives. To
//! override all earlier changes, a new change needs a stamp above [`StagedChanges::floor`].

use super::assignment::Layout;
use super::partition::partition_bits_for;
use super::role::{Parameters, Role};
use super::signature::Signed;
use crate::codec::{Format, msgpack};
use crate::crdt::{Crdt, Lww, LwwMap};
use crate::hash::Hash;
use crate::id::NodeId;
use crate::limits::DEFAULT_PARTITION_BITS;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;

/// What is staged for one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    /// Nothing: an earlier change was applied or reverted.
    Nothing,
    /// The node takes this role.
    Assign(Role),
    /// The node loses its role.
    Remove,
}

/// The staged changes of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default, Deserialize)]
pub struct StagedChanges {
    roles: LwwMap<NodeId, Change>,
    parameters: Lww<Option<Parameters>>,
    /// The number of partitions of the first layout, as a power of two. Not encoded unless it was ever staged.
    #[serde(default)]
    partition_bits: Lww<Option<u8>>,
    /// Each register's signature, keyed by the register's digest. Used in clusters that require signatures.
    #[serde(default)]
    signatures: BTreeMap<Hash, Signed>,
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
impl Serialize for StagedChanges {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { roles, parameters, partition_bits, signatures } = self;
        if !signatures.is_empty() {
            (roles, parameters, partition_bits, signatures).serialize(serializer)
        } else if was_never_staged(partition_bits) {
            (roles, parameters).serialize(serializer)
        } else {
            (roles, parameters, partition_bits).serialize(serializer)
        }
    }
}

/// Identifies one register of [`StagedChanges`].
#[derive(Clone, Copy, Serialize)]
enum RegisterId {
    Role(NodeId),
    Parameters,
    PartitionBits,
}

impl RegisterId {
    fn with_digest<T: Serialize>(self, register: &Lww<T>) -> (Self, Hash) {
        (self, Hash::of(&msgpack(&[], &(self, register))))
    }
}

fn was_never_staged(register: &Lww<Option<u8>>) -> bool {
    *register == Lww::default()
}

impl StagedChanges {
    /// The role that a joining node offers to take. Its stamp is below those of all gateways, so any change by an operator overrides it.
    pub fn offer(node: NodeId, role: Role, now_ms: u64) -> Self {
        let mut offer = Self::default();
        offer.stage_role(node, Some(role), Stamp { micros: 0, writer: now_ms });
        offer
    }

    /// Withdraws the offers of nodes that already have a role in `layout`, because only an operator may change an existing role.
    pub fn withdraw_offers(&mut self, layout: &Layout) {
        for node in &layout.nodes {
            if self.offered_by(*node, RegisterId::Role(*node)).is_some() {
                self.withdraw_role(*node, Stamp { micros: 1, writer: 0 });
            }
        }
    }

    /// The registers that were ever written, with their digests.
    fn registers(&self) -> Vec<(RegisterId, Hash)> {
        let roles = self.roles.iter().map(|(node, register)| RegisterId::Role(*node).with_digest(register));
        let parameters =
            (self.parameters != Lww::default()).then(|| RegisterId::Parameters.with_digest(&self.parameters));
        let bits = (!was_never_staged(&self.partition_bits))
            .then(|| RegisterId::PartitionBits.with_digest(&self.partition_bits));
        roles.chain(parameters).chain(bits).collect()
    }

    /// Signs the digest of each register that has no signature.
    pub fn sign(&mut self, sign: impl Fn(Hash) -> Signed) {
        let signed =
            |(_, digest)| (digest, self.signatures.get(&digest).copied().unwrap_or_else(|| sign(digest)));
        self.signatures = self.registers().into_iter().map(signed).collect();
    }

    /// Drops every register that lacks a valid signature. Signatures that also appear in `verified` are trusted, and `is_valid` checks
    /// the others. If a register is the role that the signer offered for itself, `is_valid` also receives that role.
    pub fn retain_signed(
        &mut self,
        verified: &Self,
        is_valid: impl Fn(Hash, &Signed, Option<&Role>) -> bool,
    ) {
        let signatures = std::mem::take(&mut self.signatures);
        for (register_id, digest) in self.registers() {
            let signed = signatures.get(&digest).filter(|signed| {
                verified.signatures.get(&digest) == Some(*signed)
                    || is_valid(digest, signed, self.offered_by(signed.signer, register_id))
            });
            match (signed, register_id) {
                (Some(signed), _) => _ = self.signatures.insert(digest, *signed),
                (None, RegisterId::Role(node)) => _ = self.roles.remove(&node),
                (None, RegisterId::Parameters) => self.parameters = Lww::default(),
                (None, RegisterId::PartitionBits) => self.partition_bits = Lww::default(),
            }
        }
    }

    fn offered_by(&self, signer: NodeId, register_id: RegisterId) -> Option<&Role> {
        match (register_id, self.roles.get(&signer)?) {
            (
                RegisterId::Role(node),
                Lww { stamp: Stamp { micros: 0, .. }, value: Change::Assign(role), .. },
            ) if node == signer => Some(role),
            _ => None,
        }
    }

    /// Whether there is nothing to apply.
    pub fn is_empty(&self) -> bool {
        self.parameters.value.is_none() && self.roles().next().is_none()
    }

    /// Stages a role for `node`, or its removal (`None`). Ignored if the register has a newer stamp.
    pub fn stage_role(&mut self, node: NodeId, role: Option<Role>, stamp: Stamp) {
        let change = role.map_or(Change::Remove, Change::Assign);
        Crdt::merge(&mut self.roles, &LwwMap::from([(node, Lww::new(stamp, change))]));
    }

    /// Withdraws what is staged for `node`. Ignored if the register has a newer stamp.
    pub fn withdraw_role(&mut self, node: NodeId, stamp: Stamp) {
        Crdt::merge(&mut self.roles, &LwwMap::from([(node, Lww::new(stamp, Change::Nothing))]));
    }

    /// Stages parameters. Ignored if the register has a newer stamp.
    pub fn stage_parameters(&mut self, parameters: Parameters, stamp: Stamp) {
        self.parameters.merge(&Lww::new(stamp, Some(parameters)));
    }

    /// Stages the number of partitions of the first layout. Ignored if the register has a newer stamp.
    pub fn stage_partition_bits(&mut self, bits: u8, stamp: Stamp) {
        self.partition_bits.merge(&Lww::new(stamp, Some(bits)));
    }

    /// The staged roles in order of node: `None` means removal.
    pub fn roles(&self) -> impl Iterator<Item = (NodeId, Option<&Role>)> {
        self.roles.iter().filter_map(|(node, register)| match &register.value {
            Change::Nothing => None,
            Change::Assign(role) => Some((*node, Some(role))),
            Change::Remove => Some((*node, None)),
        })
    }

    pub fn parameters(&self) -> Option<&Parameters> {
        self.parameters.value.as_ref()
    }

    /// The roles that `layout` would have with these changes.
    pub fn apply_to(&self, layout: &Layout) -> BTreeMap<NodeId, Role> {
        let mut roles = layout.roles.clone();
        for (node, role) in self.roles() {
            match role {
                Some(role) => roles.insert(node, role.clone()),
                None => roles.remove(&node),
            };
        }
        roles
    }

    /// The parameters that `layout` would have with these changes.
    pub fn parameters_for(&self, layout: &Layout) -> Parameters {
        self.parameters().copied().unwrap_or(layout.parameters)
    }

    /// The base-2 logarithm of the partition count that `layout` would have with these changes. The count is fixed by the first layout,
    /// which uses the staged value, or else enough partitions for its nodes.
    pub fn partition_bits_for(&self, layout: &Layout) -> u8 {
        if !layout.is_empty() {
            return layout.bits;
        }
        self.partition_bits.value.unwrap_or_else(|| {
            let needed = partition_bits_for(self.roles().filter(|(_, role)| role.is_some()).count());
            if needed > DEFAULT_PARTITION_BITS { needed.max(layout.bits) } else { layout.bits }
        })
    }

    /// The highest stamp in use. A change with a higher stamp overrides everything staged so far.
    pub fn floor(&self) -> Stamp {
        let roles = self.roles.values().map(|register| register.stamp);
        roles.chain([self.parameters.stamp, self.partition_bits.stamp]).max().unwrap_or(Stamp::ZERO)
    }

    /// Withdraws every change older than `stamp`.
    pub fn clear(&mut self, stamp: Stamp) {
        for register in self.roles.values_mut().filter(|register| register.stamp < stamp) {
            *register = Lww::new(stamp, Change::Nothing);
        }
        if self.parameters.stamp < stamp {
            self.parameters = Lww::new(stamp, None);
        }
        if !was_never_staged(&self.partition_bits) && self.partition_bits.stamp < stamp {
            self.partition_bits = Lww::new(stamp, None);
        }
    }
}

impl Crdt for StagedChanges {
    fn merge(&mut self, other: &Self) {
        Crdt::merge(&mut self.roles, &other.roles);
        self.parameters.merge(&other.parameters);
        self.partition_bits.merge(&other.partition_bits);
        if !self.signatures.is_empty() || !other.signatures.is_empty() {
            let signed = |(_, digest)| {
                Some((digest, *self.signatures.get(&digest).max(other.signatures.get(&digest))?))
            };
            self.signatures = self.registers().into_iter().filter_map(signed).collect();
        }
    }
}

impl Format for StagedChanges {
    const NAME: &'static str = "staged layout changes";
}

#[cfg(test)]
mod tests {
    use super::super::role::ZoneRedundancy;
    use super::*;
    use crate::codec::{decode, encode};
    use crate::crdt::laws;
    use proptest::prelude::*;

    fn stamp(micros: u64) -> Stamp {
        Stamp { micros, writer: 1 }
    }

    fn role(zone: &str) -> Role {
        Role { zone: zone.into(), capacity: 10, tags: vec!["disk".into()], witness: false }
    }

    fn parameters(n: usize) -> Parameters {
        Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::AtLeast(n), coding: false }
    }

    fn staged() -> impl Strategy<Value = StagedChanges> {
        prop::collection::vec((0u8..9, 0u8..3, 1u64..6), 0..8).prop_map(|operations| {
            let mut staged = StagedChanges::default();
            for (operation, index, micros) in operations {
                match operation {
                    0..=2 => staged.stage_role(NodeId([index; 32]), Some(role("a")), stamp(micros)),
                    3 => staged.stage_role(NodeId([index; 32]), Some(role("b")), stamp(micros)),
                    4 => staged.stage_role(NodeId([index; 32]), None, stamp(micros)),
                    5 | 6 => staged.stage_parameters(parameters(usize::from(operation)), stamp(micros)),
                    7 => staged.stage_partition_bits(8 + index, stamp(micros)),
                    _ => staged.clear(stamp(micros)),
                }
            }
            staged
        })
    }

    proptest! {
        #[test]
        fn merge_obeys_the_laws_and_bytes_round_trip(a in staged(), b in staged(), c in staged()) {
            laws::check(&a, &b, &c);
            prop_assert_eq!(decode::<StagedChanges>(&encode(&a)).unwrap(), a);
        }
    }

    #[test]
    fn changes_are_applied_over_the_roles_of_the_layout() {
        let mut layout = Layout::empty(parameters(1), 8);
        layout.roles = BTreeMap::from([(NodeId([1; 32]), role("a")), (NodeId([2; 32]), role("a"))]);
        let mut staged = StagedChanges::default();
        staged.stage_role(NodeId([1; 32]), None, stamp(1));
        staged.stage_role(NodeId([3; 32]), Some(role("c")), stamp(2));
        staged.stage_role(NodeId([3; 32]), Some(role("old")), stamp(1));
        staged.stage_parameters(parameters(2), stamp(3));
        let expected = BTreeMap::from([(NodeId([2; 32]), role("a")), (NodeId([3; 32]), role("c"))]);
        assert_eq!(staged.apply_to(&layout), expected);
        assert_eq!(staged.parameters_for(&layout), parameters(2));
    }

    #[test]
    fn the_first_layout_gets_the_staged_number_of_partitions_or_enough_for_its_nodes() {
        let mut layout = Layout::empty(parameters(1), 8);
        let mut staged = StagedChanges::default();
        for node in 0..64 {
            staged.stage_role(NodeId([node; 32]), Some(role("a")), stamp(1));
        }
        assert_eq!(staged.partition_bits_for(&layout), 8);
        staged.stage_role(NodeId([64; 32]), Some(role("a")), stamp(1));
        assert_eq!(staged.partition_bits_for(&layout), 9);
        staged.stage_partition_bits(12, stamp(2));
        assert_eq!((staged.partition_bits_for(&layout), staged.floor()), (12, stamp(2)));
        let mut reverted = staged.clone();
        reverted.clear(stamp(3));
        reverted.merge(&staged);
        assert_eq!(reverted.partition_bits_for(&layout), 8);
        layout.version = 1;
        assert_eq!(staged.partition_bits_for(&layout), 8);
    }

    #[test]
    fn clearing_does_not_add_the_number_of_partitions_to_the_encoding() {
        let mut staged = StagedChanges::default();
        staged.clear(stamp(1));
        assert!(was_never_staged(&staged.partition_bits));
    }

    #[test]
    fn clear_withdraws_seen_changes_and_keeps_concurrent_ones() {
        let mut local = StagedChanges::default();
        local.stage_role(NodeId([1; 32]), Some(role("a")), stamp(5));
        let mut remote = local.clone();
        remote.stage_role(NodeId([2; 32]), Some(role("b")), stamp(2));
        local.clear(stamp(local.floor().micros + 1));
        assert!(local.is_empty());
        local.merge(&remote);
        assert_eq!(local.roles().map(|(node, _)| node).collect::<Vec<_>>(), [NodeId([2; 32])]);
    }
}
