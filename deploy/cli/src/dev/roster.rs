//! Maintains the roster (the signed membership list) of an encrypted dev cluster. Each daemon is listed as a separate machine, and its
//! entry is signed with the recovery key in the cluster's directory.
//!
//! Every start adds missing roster entries before any daemon runs. That finishes an interrupted first start. A daemon whose key was deleted
//! is admitted as a new machine.

use super::plan::{Node, Role, State};
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::env::Env;
use hayloft_common::file::replace_private;
use hayloft_common::id::NodeId;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{Grant, MachineKeys, RecoveryKey, Roster, Statement};
use std::path::{Path, PathBuf};

pub(super) fn recovery_key_file(dir: &Path) -> PathBuf {
    dir.join("recovery_key")
}

/// Adds missing daemons to the roster, and saves it in every daemon's directory. `node_ids` lists the storage nodes' ids, in order.
pub(super) fn complete(state: &State, node_ids: &[String], dir: &Path, env: &Env) -> anyhow::Result<()> {
    let mut daemons: Vec<(&Node, NodeId)> = Vec::new();
    for (node, id) in state.storage().zip(node_ids) {
        daemons.push((node, id.parse()?));
    }
    for node in state.gateways() {
        daemons.push((node, Identity::load_or_create(&node.gateway_key(dir))?.id()));
    }
    let files: Vec<Option<SavedRoster>> =
        daemons.iter().map(|(node, _)| SavedRoster::load(&node.roster(dir))).collect::<Result<_, _>>()?;
    // Merge all saved rosters, because a daemon that was down lacks the latest keys and removals.
    let mut known = files.iter().flatten().map(|saved| &saved.roster);
    let mut roster = match known.next() {
        Some(first) => known.try_fold(first.clone(), |all, next| all.merged(&next.encode()))?,
        None => create_roster(dir, env)?,
    };
    for (node, id) in &daemons {
        anyhow::ensure!(
            !roster.is_removed(*id),
            "{} was removed from the cluster: delete {} to add it again as a new machine",
            node.name,
            dir.join(&node.name).display()
        );
        if roster.member(*id).is_none() {
            roster = add(&roster, node, *id, dir, env)
                .with_context(|| format!("cannot add {} to the roster", node.name))?;
        }
    }
    for ((node, _), saved) in daemons.iter().zip(files) {
        if saved.as_ref().is_none_or(|saved| saved.roster.digest() != roster.digest()) {
            let addresses = saved.map_or_default(|saved| saved.addresses);
            SavedRoster { roster: roster.clone(), addresses, epoch: 0 }.save(&node.roster(dir))?;
        }
    }
    Ok(())
}

/// Creates the empty roster of a new cluster. The recovery key is synced to disk before anything is signed with it.
fn create_roster(dir: &Path, env: &Env) -> anyhow::Result<Roster> {
    let file = recovery_key_file(dir);
    if !file.try_exists().with_context(|| format!("cannot access {}", file.display()))? {
        let text = RecoveryKey::new(env.random_bytes()).to_text() + "\n";
        replace_private(&file, text.as_bytes())
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    let key = recovery_key::read(Some(&file))?;
    let roster = Roster::new(key.authority()).signed(&Statement::RetireSecret, &key.root_key())?;
    let roster = roster.signed(&roster.signature_requirement(), &key.root_key())?;
    Ok(roster.with_new_key(&key, 1, &*env.entropy)?)
}

fn add(roster: &Roster, node: &Node, id: NodeId, dir: &Path, env: &Env) -> anyhow::Result<Roster> {
    let file = recovery_key_file(dir);
    let key = recovery_key::read(Some(&file))?;
    anyhow::ensure!(
        key.authority() == roster.authority(),
        "{} is the recovery key of another cluster: restore the file, or choose another --dir",
        file.display()
    );
    // Add a suffix if the name is taken: the replaced machine stays a member, and commands must be able to address both.
    let is_taken = roster.members().any(|member| member.name == node.name);
    let name = if is_taken { format!("{}-{}", node.name, id.short()) } else { node.name.clone() };
    let gateway = node.role == Role::Gateway;
    let grant = Grant { name, zone: node.zone.clone(), storage: !gateway, gateway, witness: false };
    let keys = MachineKeys { node: (!gateway).then_some(id), gateway: gateway.then_some(id) };
    let roster = roster.signed(&Statement::Add(grant, keys), &key.root_key())?;
    Ok(roster.with_wrapped_keys(&key, &*env.entropy)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dev::Options;
    use std::fs::remove_file;

    /// A directory with three storage nodes and a gateway.
    struct Dev {
        dir: tempfile::TempDir,
        state: State,
        node_ids: Vec<String>,
    }

    impl Dev {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let state = State::open(dir.path(), &Options::default(), &Env::real()).unwrap();
            let node_ids = (1..=3).map(|n| NodeId([n; 32]).to_string()).collect();
            Self { dir, state, node_ids }
        }

        fn start(&self) -> anyhow::Result<Roster> {
            complete(&self.state, &self.node_ids, self.dir.path(), &Env::real())?;
            let load = |daemon| SavedRoster::load(&self.roster_file(daemon)).unwrap().unwrap().roster;
            assert!((1..4).all(|daemon| load(daemon).digest() == load(0).digest()));
            Ok(load(0))
        }

        fn roster_file(&self, daemon: usize) -> PathBuf {
            self.state.nodes[daemon].roster(self.dir.path())
        }

        fn gateway_key(&self) -> PathBuf {
            self.state.nodes[3].gateway_key(self.dir.path())
        }

        fn gateway_key_generation(&self, roster: &Roster) -> Option<u64> {
            let key = Identity::load(&self.gateway_key()).unwrap().signing_key();
            roster.ring_for(&key).map(|ring| u64::from(ring.generation()))
        }

        /// Changes only the second node's copy of the roster, as if the other daemons had been down during a command.
        fn change(&self, change: impl FnOnce(&Roster, &RecoveryKey) -> Roster) {
            let key = recovery_key::read(Some(&recovery_key_file(self.dir.path()))).unwrap();
            let mut saved = SavedRoster::load(&self.roster_file(1)).unwrap().unwrap();
            saved.roster = change(&saved.roster, &key);
            saved.save(&self.roster_file(1)).unwrap();
        }
    }

    #[test]
    fn a_new_cluster_is_encrypted_and_an_interrupted_start_is_completed() {
        let dev = Dev::new();
        let first = dev.start().unwrap();
        assert!(first.is_secret_retired() && !first.key_state().is_changing());
        assert_eq!((first.members().count(), dev.gateway_key_generation(&first)), (4, Some(1)));
        for daemon in 0..4 {
            remove_file(dev.roster_file(daemon)).unwrap();
        }
        let second = dev.start().unwrap();
        assert_eq!(second.authority(), first.authority());
        remove_file(dev.roster_file(3)).unwrap();
        remove_file(recovery_key_file(dev.dir.path())).unwrap();
        assert_eq!(dev.start().unwrap().digest(), second.digest());
        remove_file(dev.gateway_key()).unwrap();
        let error = format!("{:#}", dev.start().unwrap_err());
        assert!(error.contains("cannot add gateway1") && error.contains("recovery_key"), "{error}");
    }

    #[test]
    fn daemons_with_new_keys_become_new_machines_and_get_the_newest_encryption_key() {
        let mut dev = Dev::new();
        dev.start().unwrap();
        dev.change(|roster, key| roster.with_new_key(key, 1, &*Env::real().entropy).unwrap());
        let id = NodeId([9; 32]);
        dev.node_ids[0] = id.to_string();
        remove_file(dev.gateway_key()).unwrap();
        let roster = dev.start().unwrap();
        assert_eq!(roster.member(id).unwrap().name, format!("storage1-{}", id.short()));
        assert_eq!((roster.members().count(), dev.gateway_key_generation(&roster)), (6, Some(2)));
    }

    #[test]
    fn start_fails_with_the_name_of_a_removed_daemon() {
        let dev = Dev::new();
        dev.start().unwrap();
        dev.change(|roster, key| {
            roster.signed(&roster.removal(vec![NodeId([3; 32])]), &key.root_key()).unwrap()
        });
        let error = dev.start().unwrap_err().to_string();
        assert!(error.starts_with("storage3 was removed from the cluster: delete "), "{error}");
    }
}
