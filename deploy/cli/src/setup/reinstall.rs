//! The part of `hayloft recover` that restores a machine's nodes from its data disks, after the loss of its system disk.
//!
//! It restores their keys and the roster. Each node restores its metadata when it starts.

use super::adopt;
use super::files::{Access, exists};
use super::install::{Installer, Plan};
use super::outcome::Outcome;
use super::paths::Kind;
use super::redundant::MAX_DISKS;
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::date::write_iso;
use hayloft_common::id::NodeId;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{RecoveryKey, Roster, RosterMember, Statement, escrow};
use hayloft_storage::adoption::{MirroredNode, TRUST_FILE};
use std::collections::BTreeMap;

/// The nodes that can be restored from the data disks.
pub(super) struct RestorableNodes {
    pub(super) saved: SavedRoster,
    /// The first node, whose name and zone are the machine's.
    pub(super) member: RosterMember,
    /// The nodes' private keys, by node number.
    keys: BTreeMap<u8, Identity>,
    /// The metadata backups found on the data disks, oldest first.
    mirrors: Vec<MirroredNode>,
}

impl RestorableNodes {
    /// Recovers the nodes' keys from the disks. Returns `None` if they hold no current member's key; a new node then reuses their blocks.
    pub(super) fn find(
        plan: &Plan,
        key: &RecoveryKey,
        installer: &mut Installer<'_>,
    ) -> anyhow::Result<Option<Self>> {
        let mut mirrors = adopt::read_mirrors(plan.used_disks(), &mut installer.outcome);
        mirrors.retain(|mirror| !mirror.state.roster.is_empty());
        mirrors.sort_by_key(|mirror| (mirror.layout.epoch, mirror.state.taken_ms));
        let Some(newest) = mirrors.last() else { return Ok(None) };
        let mut saved =
            SavedRoster::decode(&newest.state.roster).context("the roster on the data disks is damaged")?;
        recovery_key::check(key, saved.roster.authority())?;
        if let Some(known) = &installer.machine.roster {
            saved.roster = saved.roster.merged(&known.encode())?;
        }
        let mut keys = BTreeMap::new();
        for number in 1..=MAX_DISKS {
            keys.insert(number, key.disk_node_key(number)?);
        }
        if keys.values().all(|derived| derived.id() != newest.state.node) {
            keys = escrow::open(&newest.escrowed_key, key).map(|key| (1, key)).into_iter().collect();
        }
        keys.retain(|_, key| saved.roster.member(key.id()).is_some());
        let node = &installer.machine.node;
        // If the metadata directory survived with a different member's key, do not replace that key with the one from the disks.
        let first = keys.get(&1).map(Identity::id).filter(|id| !node.is_enrolled() || node.id() == Some(*id));
        let member = first.and_then(|id| saved.roster.member(id)).cloned();
        Ok(member.map(|member| Self { saved, member, keys, mirrors }))
    }

    pub(super) fn has_node(&self, id: NodeId) -> bool {
        self.keys.values().any(|key| key.id() == id)
    }

    pub(super) fn is_witness(&self) -> bool {
        self.mirrors.last().is_some_and(|newest| newest.layout.newest().is_witness(self.member.id))
    }

    /// Whether no other machine has a node, so that no newer roster exists.
    pub(super) fn has_all_nodes(&self, roster: &Roster) -> bool {
        roster.members().all(|member| member.role.is_gateway() || self.has_node(member.id))
    }

    /// Assigns each data directory to the node that owns it, and each empty directory to a node whose disk was lost.
    pub(super) fn assign_disks(&self, plan: &mut Plan, outcome: &mut Outcome) -> anyhow::Result<()> {
        let Some(disks) = plan.disks.as_mut().filter(|_| self.keys.len() > 1) else { return Ok(()) };
        let has_disk = |key: &Identity| disks.used.iter().any(|disk| disk.owner.node == key.id());
        let mut diskless_nodes =
            self.keys.iter().filter(|(_, key)| !has_disk(key)).map(|(number, _)| *number);
        for dir in &disks.dirs {
            let number = match disks.used.iter().find(|disk| disk.path == *dir) {
                Some(disk) => {
                    self.keys.iter().find(|(_, key)| key.id() == disk.owner.node).map(|(number, _)| *number)
                }
                None => diskless_nodes.next(),
            };
            disks.nodes.push(number.with_context(|| {
                format!(
                    "{} is none of this machine's {} disks, and replaces none: leave it out",
                    dir.display(),
                    self.keys.len()
                )
            })?);
        }
        for number in diskless_nodes {
            outcome.warn(format!(
                "disk {number} of this machine's {} disks is missing, so its node stays down. Add that disk, or a new one, with \
                 `hayloft disk add`",
                self.keys.len()
            ));
        }
        Ok(())
    }

    /// Writes the nodes' keys, and reports the metadata snapshot that each node will restore when it starts.
    pub(super) fn write(self, installer: &mut Installer<'_>, saved: &SavedRoster) -> anyhow::Result<()> {
        let has_all_layout_nodes = self
            .mirrors
            .last()
            .is_some_and(|newest| newest.layout.storage_nodes().into_iter().all(|id| self.has_node(id)));
        let has_no_resync_source = has_all_layout_nodes && self.keys.len() > 1;
        for (number, key) in self.keys {
            let (id, dir) = (key.id(), installer.machine.paths.node_dir(number));
            installer.write_node(number, key, saved)?;
            let Some(mirror) = self.mirrors.iter().find(|mirror| mirror.state.node == id) else { continue };
            if exists(&dir.join("db"))? {
                continue;
            }
            if has_no_resync_source && !self.mirrors.iter().any(|other| mirror.is_outdated_by(other)) {
                installer.files.write(&dir.join(TRUST_FILE), b"", Access::State(Kind::Storage))?;
            }
            installer.outcome.add_line(format!(
                "Node {} returns with its blocks, and its metadata of {}.",
                id.short(),
                write_iso(mirror.state.taken_ms)
            ));
        }
        if !has_all_layout_nodes {
            installer
                .outcome
                .add_line("It fetches later changes from the other nodes, and keeps its role in the layout.");
        }
        Ok(())
    }
}

/// The statement that revokes the gateways that this machine had before `own`. `roster` must be up to date: see [`Roster::removal`].
pub(super) fn lost_gateways(roster: &Roster, own: NodeId) -> Option<Statement> {
    let name = &roster.member(own)?.name;
    let lost = roster.gateways().filter(|gateway| gateway.name == *name && gateway.id != own);
    let keys: Vec<NodeId> = lost.map(|gateway| gateway.id).collect();
    (!keys.is_empty()).then(|| roster.removal(keys))
}
