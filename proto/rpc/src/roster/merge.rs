//! The rules for merging received entries into a member's roster (the signed member list): conflict resolution and size quotas.
//!
//! Entries have no order, so a plain union would let a late entry undo an earlier one, or use up the space needed for a removal. These rules
//! therefore favour the entries that are already held. They never drop an entry of the root key.

use super::entry::{Entry, MachineKeys, Statement};
use super::evaluate::{Evaluation, Parsed};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The bytes of entries that one gateway may add, including the admissions of machines that it invited. This is enough for about 1,000 machines.
pub(super) const GATEWAY_QUOTA: usize = 1 << 20;
/// Smaller entries are charged this size, so that a quota also limits their number.
const MIN_CHARGE: usize = 256;
/// The bytes that all gateways together may add.
const TOTAL_QUOTA: usize = 8 * GATEWAY_QUOTA;
/// The roster's size limit: the gateways' total quota plus a reserve for the root key. It keeps the roster below the message size limit.
pub const MAX_ENTRIES: usize = TOTAL_QUOTA / MIN_CHARGE + 8192;
/// The size limit of an admission entry, in bytes. Without it, the signers could pad the entry to use up the inviting gateway's quota.
const MAX_ADMISSION: usize = 1024;

pub(super) struct Merged {
    pub(super) state: Evaluation,
    /// Some new entries were dropped because they exceed a quota.
    pub(super) is_over_quota: bool,
}

/// Evaluates `entries`, the union of the current roster (`held`) and the newly received entries.
pub(super) fn merge(root: NodeId, held: &Evaluation, mut entries: BTreeMap<Hash, Entry>) -> Merged {
    for id in rejected_admissions(root, held, &Parsed::all(&entries)) {
        entries.remove(&id);
    }
    let state = Evaluation::of(root, &entries);
    let excess = over_quota(root, held, &state);
    if excess.is_empty() {
        return Merged { state, is_over_quota: false };
    }
    // Also drop new unauthorized entries: they were not charged to a quota, and could become valid once the excess entries are removed.
    entries.retain(|id, _| {
        held.entries.contains_key(id) || state.entries.contains_key(id) && !excess.contains(id)
    });
    Merged { state: Evaluation::of(root, &entries), is_over_quota: true }
}

/// The admissions to drop. If an invitation has several, a confirmed one wins, and ties go to the one that is already held.
fn rejected_admissions(root: NodeId, held: &Evaluation, all: &[Parsed<'_>]) -> Vec<Hash> {
    let mut confirmed = held.confirmed.clone();
    for parsed in all
        .iter()
        .filter(|parsed| held.requires_signatures && (parsed.signers == [root] || held.is_by_gateway(parsed)))
    {
        if let Some(Statement::Confirm { admissions }) = &parsed.statement {
            confirmed.extend(admissions);
        }
    }
    let (mut rejected, mut by_invitation) = (Vec::new(), BTreeMap::<NodeId, Vec<Hash>>::new());
    for parsed in all {
        let Some(Statement::Admit { invitation, keys }) = parsed.statement else { continue };
        if held.entries.contains_key(&parsed.id)
            || parsed.entry.size() <= MAX_ADMISSION && !reuses_key(held, parsed.id, invitation, keys)
        {
            by_invitation.entry(invitation).or_default().push(parsed.id);
        } else {
            rejected.push(parsed.id);
        }
    }
    let rank = |id: &Hash| (confirmed.contains(id), held.entries.contains_key(id));
    for ids in by_invitation.into_values() {
        let best = ids.iter().map(rank).max();
        rejected.extend(ids.into_iter().filter(|id| Some(rank(id)) < best));
    }
    rejected
}

/// Whether an admission could give a member another role, or turn a removed key into a gateway's, which only the root key can remove.
fn reuses_key(held: &Evaluation, id: Hash, invitation: NodeId, keys: MachineKeys) -> bool {
    let has_other_chain = |key| {
        held.trust_chain
            .get(&key)
            .is_some_and(|trust_chain| Some(trust_chain) != held.trust_chain.get(&invitation))
    };
    let is_removed = |key| held.removed.get(&key).is_some_and(|keep| !keep.contains(&id));
    keys.iter().any(has_other_chain) || keys.gateway.is_some_and(is_removed)
}

/// The new entries of each gateway whose quota they would exceed.
fn over_quota(root: NodeId, held: &Evaluation, state: &Evaluation) -> BTreeSet<Hash> {
    let charged: Vec<(Hash, NodeId, usize)> = state
        .entries
        .iter()
        .filter_map(|(id, entry)| {
            // The first signer of an admission is its invitation.
            let signers = entry.signers();
            let first = *signers.first()?;
            let account = if signers.len() == 1 { first } else { *state.issuers.get(&first)? };
            (account != root).then(|| (*id, account, entry.size().max(MIN_CHARGE)))
        })
        .collect();
    let mut usage = BTreeMap::<NodeId, usize>::new();
    for (_, account, size) in &charged {
        *usage.entry(*account).or_default() += size;
    }
    let is_full = usage.values().map(|size| GATEWAY_QUOTA.min(*size)).sum::<usize>() > TOTAL_QUOTA;
    let exceeds = |account| is_full || usage.get(&account).is_some_and(|size| *size > GATEWAY_QUOTA);
    charged
        .into_iter()
        .filter(|(id, account, _)| exceeds(*account) && !held.entries.contains_key(id))
        .map(|(id, ..)| id)
        .collect()
}
