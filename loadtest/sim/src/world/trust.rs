//! The credentials of the simulated hosts: their keys, the shared secret, the recovery key and the initial roster (the signed member list).

use super::{HostStatus, Promise, RosterDisk, World};
use crate::knobs::{Signatures, rng};
use crate::net::HostId;
use crate::options::Encryption;
use hayloft_common::config::RpcSecret;
use hayloft_common::crypt::Keys;
use hayloft_common::env::Env;
use hayloft_proto::roster::file::{Addresses, SavedRoster};
use hayloft_proto::roster::pool::PoolSecret;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::roster::{
    Authority, Entry, Grant, MachineKeys, RecoveryKey, Roster, RosterError, SigningKey, Statement,
};
use rand::RngExt as _;
use std::sync::Arc;

impl World {
    pub(super) fn secret() -> RpcSecret {
        RpcSecret::new([7; 32])
    }

    pub(crate) fn recovery_key(&self) -> RecoveryKey {
        RecoveryKey::new(rng(self.seed, "recovery key").random())
    }

    pub(crate) fn root_key(&self) -> SigningKey {
        self.recovery_key().root_key()
    }

    /// The encryption keys that a running gateway holds, without injected bugs. `None` while the cluster is not encrypted.
    pub(crate) fn cluster_keys(&self) -> Option<Keys> {
        self.gateway_hosts().find_map(|host| {
            let roster = self.membership(host)?.cluster().pool().trust().roster()?;
            Some(Keys::new(&roster.ring_for(&self.key(host))?, roster.key_state().oldest))
        })
    }

    /// The roster's authority. It uses the secret's cluster ID, so that a secret-based cluster can be converted.
    pub(crate) fn authority(&self) -> Authority {
        Authority { root: self.root_key().id(), cluster: Self::secret().cluster_id() }
    }

    pub(crate) fn key(&self, host: HostId) -> SigningKey {
        self.state.lock().hosts[host].key.clone()
    }

    /// Replaces the key of a host that is down, so that it restarts as a different machine.
    pub(crate) fn set_key(&self, host: HostId, key: SigningKey) {
        self.state.lock().hosts[host].key = key;
    }

    /// The host's public key, as either a node key or a gateway key, because a simulated machine runs only one daemon.
    pub(crate) fn machine_keys(&self, host: HostId) -> MachineKeys {
        let (id, is_node) = (self.id(host), self.storage_hosts().contains(&host));
        MachineKeys { node: is_node.then_some(id), gateway: (!is_node).then_some(id) }
    }

    pub(crate) fn grant(&self, host: HostId) -> Grant {
        let is_node = self.storage_hosts().contains(&host);
        Grant {
            name: self.name(host),
            zone: format!("z{}", self.zone(host)),
            storage: is_node && !self.knobs.members.bridges.contains(&host),
            gateway: !is_node,
            witness: false,
        }
    }

    pub(crate) fn roster_disk(&self, host: HostId) -> RosterDisk {
        self.state.lock().hosts[host].roster.clone()
    }

    /// Gives the first members their roster, unless the cluster starts with the secret.
    pub(super) fn install_initial_roster(&self) {
        if !self.knobs.members.starts_with_roster() {
            return;
        }
        let (founders, authority, root) =
            (self.hosts_with_status(HostStatus::Member), self.authority(), self.root_key());
        let add = |host: &HostId| {
            Entry::new(authority, &Statement::Add(self.grant(*host), self.machine_keys(*host)), &root)
        };
        let is_in_pool = |host: &HostId| self.knobs.members.has_pool && *host > self.gateway_hosts().start;
        let (pool, machines): (Vec<HostId>, Vec<HostId>) = founders.iter().copied().partition(is_in_pool);
        let roster = Roster::new(authority).with_entries(machines.iter().map(add).collect());
        match roster.and_then(|roster| self.with_pool(self.with_initial_statements(roster)?, &pool)) {
            Ok(roster) => {
                let saved = SavedRoster { roster, addresses: Addresses::new(), epoch: 0 };
                for host in founders {
                    self.roster_disk(host).install(&saved);
                }
            }
            Err(error) => self.fail_run(format!("cannot create the initial roster: {error}")),
        }
    }

    fn with_pool(&self, roster: Roster, hosts: &[HostId]) -> Result<Roster, RosterError> {
        if hosts.is_empty() {
            return Ok(roster);
        }
        let seed = rng(self.seed, "pool key").random();
        let key = SigningKey::from_seed(&seed);
        for host in hosts {
            self.set_key(*host, key.clone());
        }
        let roster = roster.with_pool("pool", "pool", key.id(), &self.root_key())?;
        self.state.lock().pool_roster = Some(PoolSecret::new(seed, &roster, Vec::new())?.saved_roster());
        roster.with_wrapped_keys(&self.recovery_key(), &*self.tester.entropy)
    }

    /// What a host starts with, if it is in the pool. It still saves its roster, but only the checks read that.
    pub(crate) fn pool_roster(&self, host: HostId) -> Option<SavedRoster> {
        let id = self.id(host);
        self.state.lock().pool_roster.clone().filter(|saved| saved.roster.is_pool(id))
    }

    /// Adds the roster statements that enable encryption and required signatures, if the run starts with them.
    fn with_initial_statements(&self, mut roster: Roster) -> Result<Roster, RosterError> {
        let (mode, signatures) = (self.knobs.encryption.mode, self.knobs.members.signatures);
        if mode != Encryption::Off || signatures != Signatures::Never {
            roster = roster.signed(&Statement::RetireSecret, &self.root_key())?;
        }
        if signatures == Signatures::FromStart {
            roster = roster.signed(&roster.signature_requirement(), &self.root_key())?;
        }
        if mode.is_on_from_start() {
            roster.with_new_key(&self.recovery_key(), 1, &*self.tester.entropy)
        } else {
            Ok(roster)
        }
    }

    /// Records a roster change that a host has acknowledged. Every restart checks that it was persisted.
    pub(crate) fn record_promise(&self, host: HostId, promise: Promise) {
        self.state.lock().hosts[host].promises.push(promise);
    }

    pub(crate) fn promises(&self, host: HostId) -> Vec<Promise> {
        self.state.lock().hosts[host].promises.clone()
    }

    /// Loads a daemon's credentials at startup. A host that started with the shared secret stops using it once its roster retires the secret.
    pub(super) fn load_trust(&self, host: HostId, env: &Env) -> anyhow::Result<Arc<Trust>> {
        let disk = self.roster_disk(host);
        let saved = disk.load()?;
        let roster = saved.as_ref().map(|saved| &saved.roster);
        for promise in self.promises(host) {
            let (is_persisted, change, subject) = match promise {
                Promise::Admitted(other) => {
                    let id = self.id(other);
                    (
                        roster.is_some_and(|roster| roster.member(id).is_some() || roster.is_removed(id)),
                        "admission",
                        other,
                    )
                }
                Promise::Removed(other) => {
                    (roster.is_some_and(|roster| roster.is_removed(self.id(other))), "removal", other)
                }
            };
            if !is_persisted {
                let (name, subject) = (self.name(host), self.name(subject));
                self.fail_run(format!(
                    "{name} acknowledged the {change} of {subject}, and has lost it in a restart"
                ));
            }
        }
        let has_secret =
            !self.knobs.members.starts_with_roster() && !roster.is_some_and(Roster::is_secret_retired);
        let secret = has_secret.then(Self::secret);
        let saved = self.pool_roster(host).or(saved);
        let trust = Trust::new(self.key(host), secret, saved, Some(disk.store(env.clone())))?;
        trust.plant_bugs(self.bug.map_or_default(crate::options::planted));
        trust.check_own_key()?;
        Ok(trust)
    }
}
