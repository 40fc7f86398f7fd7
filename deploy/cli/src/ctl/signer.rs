//! Signs roster (cluster membership) changes, and the requests that release (delete) recovery points. Both use the recovery
//! key, which never leaves this process.
//!
//! The responding gateway may be compromised. Signed content is therefore derived from the command line and the signed roster, never from a
//! plan that the gateway proposes.

use super::table::printable;
use crate::client::Client;
use crate::recovery_key;
use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::crypt::Generation;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Endpoint, ImportRoster, RosterDelivery, RosterInfo};
use hayloft_proto::roster::{Clients, RecoveryKey, Roster, RosterError, Statement};
use hayloft_proto::{message, release_order};
use std::path::Path;

/// Refuses to sign if the gateway's plan is not what the user asked for. `difference` completes "the gateway proposed".
pub(super) fn check_plan(matches_request: bool, difference: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        matches_request,
        "nothing was signed, because the gateway proposed {difference}, which you did not ask for. Try again. If it repeats, that gateway \
         may be compromised: use another one"
    );
    Ok(())
}

/// Decodes the roster of a GetRoster response. This does not check the roster's root key against the recovery key.
pub(super) fn decode_roster(info: &RosterInfo) -> anyhow::Result<Roster> {
    Ok(Roster::decode(&BASE64.decode(info.roster.as_ref().context("this cluster has no roster")?)?)?)
}

/// The cluster's roster, and the entries that were signed since it was fetched.
pub(crate) struct Signer {
    key: RecoveryKey,
    fetched: Roster,
    roster: Roster,
}

impl Signer {
    pub(crate) async fn new(client: &Client, file: Option<&Path>) -> anyhow::Result<Self> {
        // Fetch the roster after the prompt for the key, so that the roster does not become stale while the prompt waits.
        Self::with_key(client, recovery_key::read(file)?).await
    }

    pub(crate) async fn with_key(client: &Client, key: RecoveryKey) -> anyhow::Result<Self> {
        let roster = decode_roster(&client.roster().await?)?;
        recovery_key::check(&key, roster.authority())?;
        Ok(Self { key, fetched: roster.clone(), roster })
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// A statement that revokes a gateway also rotates the keys and starts a review.
    pub(crate) fn sign(&mut self, statement: &Statement) -> Result<(), RosterError> {
        self.sign_with(statement, Clients::AsBefore)
    }

    /// As [`Signer::sign`], with a choice of what that review does to clients.
    pub(super) fn sign_with(&mut self, statement: &Statement, clients: Clients) -> Result<(), RosterError> {
        self.roster = self.roster.signed_by_owner(statement, &self.key, clients, &*Env::real().entropy)?;
        Ok(())
    }

    /// Starts the next key generation. Rows from generation `oldest` on stay valid until they have been re-encrypted.
    pub(crate) fn start_generation(&mut self, oldest: Generation) -> Result<(), RosterError> {
        self.roster = self.roster.with_new_key(&self.key, oldest, &*Env::real().entropy)?;
        Ok(())
    }

    /// Lists the gateways that received the new key generation, if any. If a compromised gateway has hidden a removal from this command,
    /// the operator sees the removed gateway in this list.
    pub(super) fn key_recipients(&self) -> String {
        if self.roster.key_state().newest == self.fetched.key_state().newest {
            return String::new();
        }
        let without_key: Vec<NodeId> = self.roster.gateways_without_key().map(|gateway| gateway.id).collect();
        let names: Vec<_> = self
            .roster
            .gateways()
            .filter(|gateway| !without_key.contains(&gateway.id))
            .map(|gateway| printable(&gateway.name))
            .collect();
        format!(
            "Gateways with the new key: {}.\n",
            if names.is_empty() { "none".to_owned() } else { names.join(", ") }
        )
    }

    /// Starts a review that pauses clients. Earlier confirmations are discarded.
    pub(super) fn pause_clients(&mut self) -> Result<(), RosterError> {
        self.roster = self.roster.with_review(&self.key, Clients::Paused, &*Env::real().entropy)?;
        Ok(())
    }

    /// Wraps the newest encryption key for each gateway that does not have it yet.
    pub(crate) fn wrap_key(&mut self) -> Result<(), RosterError> {
        self.roster = self.roster.with_wrapped_keys(&self.key, &*Env::real().entropy)?;
        Ok(())
    }

    pub(super) fn add_pool(&mut self, name: &str, zone: &str, gateway: NodeId) -> Result<(), RosterError> {
        self.roster = self.roster.with_pool(name, zone, gateway, &self.key.root_key())?;
        self.wrap_key()
    }

    /// An encoded roster with only the new entries; the whole roster could exceed the size limit of a request.
    pub(super) fn encode(&self) -> String {
        BASE64.encode(self.roster.encode_missing_in(&self.fetched))
    }

    pub(super) fn consent_to_retired_keys(&self) -> String {
        BASE64.encode(hayloft_proto::roster::retired_keys::consent(&self.key, &self.roster))
    }

    /// Signs and encodes a request for `node` to release recovery points, each given by its ID and time.
    pub(super) fn release_order(&self, node: NodeId, points: Vec<(u64, u64)>) -> String {
        let cluster = self.roster.authority().cluster;
        BASE64.encode(message::encode(&release_order::sign(&self.key, cluster, node, points)))
    }

    /// Sends the new entries to the cluster.
    pub(crate) async fn import(&self, client: &Client) -> anyhow::Result<RosterDelivery> {
        Ok(client.post_as(Endpoint::ImportRoster, &[], &ImportRoster { roster: self.encode() }).await?.1)
    }
}
