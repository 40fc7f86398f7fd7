//! Signs roster entries and release orders with the recovery key, which never leaves this process.

use crate::client::Client;
use crate::recovery_key;
use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::crypt::Generation;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Endpoint, ImportRoster, RosterDelivery};
use hayloft_proto::roster::{RecoveryKey, Roster, RosterError, Statement};
use hayloft_proto::{message, release_order};
use std::path::Path;

/// The cluster's roster, and the entries that were signed since it was fetched.
pub(crate) struct Signer {
    key: RecoveryKey,
    fetched: Roster,
    roster: Roster,
}

impl Signer {
    pub(crate) async fn new(client: &Client, file: Option<&Path>) -> anyhow::Result<Self> {
        // The roster is fetched after the prompt, which may take long.
        let key = recovery_key::read(file)?;
        let info = client.roster().await?;
        let roster = Roster::decode(&BASE64.decode(info.roster.context("this cluster has no roster")?)?)?;
        anyhow::ensure!(
            roster.authority().root == key.root_key().id(),
            "this recovery key belongs to another cluster: use the one that `hayloft init` gave for cluster {}",
            roster.authority().cluster
        );
        Ok(Self { key, fetched: roster.clone(), roster })
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    pub(crate) fn sign(&mut self, statement: &Statement) -> Result<(), RosterError> {
        self.roster = self.roster.signed(statement, &self.key.root_key())?;
        Ok(())
    }

    /// Starts the next key generation. Rows from generation `oldest` on stay valid until they have been re-encrypted.
    pub(crate) fn start_generation(&mut self, oldest: Generation) -> Result<(), RosterError> {
        self.roster = self.roster.with_new_key(&self.key, oldest, &*Env::real().entropy)?;
        Ok(())
    }

    /// Gives the newest key to the gateways that lack it.
    pub(crate) fn wrap_key(&mut self) -> Result<(), RosterError> {
        self.roster = self.roster.with_wrapped_keys(&self.key, &*Env::real().entropy)?;
        Ok(())
    }

    /// An encoded roster with only the new entries; the whole roster could exceed the size limit of a request.
    pub(super) fn encode(&self) -> Result<String, RosterError> {
        let new = self.roster.entries().filter(|entry| !self.fetched.contains(entry)).cloned().collect();
        Ok(BASE64.encode(Roster::new(self.roster.authority()).with_entries(new)?.encode()))
    }

    /// An encoded order for `node` to release recovery points, each given by its ID and time.
    pub(super) fn release_order(&self, node: NodeId, points: Vec<(u64, u64)>) -> String {
        let cluster = self.roster.authority().cluster;
        BASE64.encode(message::encode(&release_order::sign(&self.key, cluster, node, points)))
    }

    /// Sends the new entries to the cluster.
    pub(crate) async fn import(&self, client: &Client) -> anyhow::Result<RosterDelivery> {
        Ok(client.post_as(Endpoint::ImportRoster, &[], &ImportRoster { roster: self.encode()? }).await?.1)
    }
}
