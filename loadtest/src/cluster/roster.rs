//! Adds daemons to the roster (the signed membership log) of an encrypted cluster, using the recovery key, as `hayloft dev` does.
//!
//! Only the new daemon's roster file must be written. The other members accept the daemon by the credential in its handshake.

use super::Role;
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_proto::roster::file::{Addresses, SavedRoster};
use hayloft_proto::roster::{Grant, MachineKeys, RecoveryKey, Roster, Statement};
use std::path::Path;

/// A roster and the key that may change it.
pub struct Enrolment {
    env: Env,
    key: RecoveryKey,
    roster: Roster,
}

impl Enrolment {
    /// A new encrypted cluster without members.
    pub fn new(env: &Env) -> Result<Self> {
        let key = RecoveryKey::new(env.random_bytes());
        let roster = Roster::new(key.authority()).signed(&Statement::RetireSecret, &key.root_key())?;
        let roster = roster.signed(&roster.signature_requirement(), &key.root_key())?;
        Ok(Self { env: env.clone(), roster: roster.with_new_key(&key, 1, &*env.entropy)?, key })
    }

    /// Loads a roster and its recovery key. `None` if there is no roster file, as in a cluster with a shared secret.
    pub fn open(env: &Env, roster_file: &Path, key_file: &Path) -> Result<Option<Self>> {
        let Some(SavedRoster { roster, .. }) = SavedRoster::load(roster_file)? else { return Ok(None) };
        let text = hayloft_common::text::read_file(key_file)
            .with_context(|| format!("cannot read {}", key_file.display()))?;
        Ok(Some(Self { env: env.clone(), key: text.parse()?, roster }))
    }

    /// Adds a daemon to the machine `name`. A gateway also gets the cluster's keys.
    pub fn add(&mut self, name: &str, zone: &str, role: Role, id: NodeId) -> Result<()> {
        let gateway = role == Role::Gateway;
        self.admit(
            Grant { name: name.into(), zone: zone.into(), storage: !gateway, gateway, witness: false },
            id,
        )
    }

    pub(crate) fn add_bridge(&mut self, name: &str, zone: &str, id: NodeId) -> Result<()> {
        self.admit(
            Grant { name: name.into(), zone: zone.into(), storage: false, gateway: false, witness: false },
            id,
        )
    }

    pub(crate) fn recovery_key(&self) -> String {
        self.key.to_text()
    }

    fn admit(&mut self, grant: Grant, id: NodeId) -> Result<()> {
        let gateway = grant.gateway;
        let keys = MachineKeys { node: (!gateway).then_some(id), gateway: gateway.then_some(id) };
        let roster = self.roster.signed(&Statement::Add(grant, keys), &self.key.root_key())?;
        self.roster = roster.with_wrapped_keys(&self.key, &*self.env.entropy)?;
        Ok(())
    }

    /// Writes the roster file of a daemon that is not running.
    pub fn save(&self, roster_file: &Path) -> Result<()> {
        Ok(SavedRoster { roster: self.roster.clone(), addresses: Addresses::new(), epoch: 0 }
            .save(roster_file)?)
    }
}
