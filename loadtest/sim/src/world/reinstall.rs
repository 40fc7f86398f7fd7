//! Sets up a stopped storage node that has lost everything but its data disks.

use super::World;
use crate::net::HostId;
use anyhow::{Context as _, ensure};
use hayloft_proto::roster::file::{Addresses, SavedRoster};
use hayloft_proto::roster::{Grant, SigningKey, Statement, escrow};
use hayloft_storage::adoption::{self, MirroredNode};
use hayloft_storage::blocks::{self, DiskConfig, Identity};
use hayloft_storage::meta::format;
use rand::RngExt as _;
use std::sync::Arc;

impl World {
    /// Restores the node's key and roster from its data disks, as `hayloft recover` does.
    pub(crate) fn recover_node(&self, host: HostId) -> anyhow::Result<()> {
        self.metadata(host).wipe();
        let mut mirrors = Vec::new();
        for disk in self.disks(host) {
            mirrors.extend(MirroredNode::read(Arc::new(disk), self.id(host))?);
        }
        let newest =
            mirrors.into_iter().max_by_key(|mirror| mirror.state.sequence).context("no disk has a mirror")?;
        let key = if newest.state.roster.is_empty() {
            escrow::open_with_secret(&newest.escrowed_key, &Self::secret())
        } else {
            self.roster_disk(host).install(&SavedRoster::decode(&newest.state.roster)?);
            escrow::open(&newest.escrowed_key, &self.recovery_key())
        };
        ensure!(key.is_some_and(|key| key.id() == self.id(host)), "the disks do not have the node's key");
        Ok(())
    }

    /// Gives the data disks to a new node on the same host, as `hayloft join` does.
    pub(crate) fn adopt_disks(&self, host: HostId) -> anyhow::Result<()> {
        self.metadata(host).wipe();
        self.state.lock().storage[host].losses.mirror_resets += 1;
        self.set_key(host, SigningKey::from_seed(&self.rng("adopting key").random()));
        let gateway = self.running_gateway(0).context("a gateway is down")?.membership;
        if let Some(roster) = gateway.cluster().pool().trust().roster() {
            let grant = Grant { name: format!("adopting{host}"), ..self.grant(host) };
            let roster = roster.signed(&Statement::Add(grant, self.machine_keys(host)), &self.root_key())?;
            self.roster_disk(host).install(&SavedRoster { roster, addresses: Addresses::new(), epoch: 0 });
        }
        let owner = Identity { cluster: self.authority().cluster, node: self.id(host) };
        let mut disks = Vec::new();
        for disk in self.disks(host) {
            blocks::adopt(&disk, &owner)?;
            disks.push(DiskConfig::disk(Arc::new(disk)));
        }
        let engine = self.metadata(host).open()?;
        format::claim(&engine, &owner)?;
        Ok(adoption::begin(&engine, &disks)?)
    }
}
