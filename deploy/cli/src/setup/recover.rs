//! `hayloft recover`: uses the recovery key to add a gateway to a cluster that has lost all of them, and to restore this machine's storage
//! nodes from their data disks.
//!
//! The machine starts with a roster (signed membership list) that has only its own entry. The surviving nodes verify that entry and send
//! the full roster, which identifies the current encryption keys. If no node is reachable, the operator must repeat the command later to
//! give the gateway those keys.

use super::files;
use super::install::{Daemons, Installer, Membership, Plan};
use super::machine::Machine;
use super::network::DEFAULT_RPC_PORT;
use super::options::RecoverOptions;
use super::outcome::Outcome;
use super::reinstall::{self, RestorableNodes};
use super::services::Started;
use super::take_over::{self, has_lost_gateway, is_synced_from_nodes, lacks_key, revoke};
use super::{adopt, disks, last_survivor, local_api, names, new_key, redundant, services, survivors};
use crate::ctl::table::quoted;
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::config::size::format_size;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_proto::admin::EncryptionState;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{Authority, Grant, MachineKeys, RecoveryKey, Roster, Statement};
use hayloft_storage::blocks::MARKER;
use std::time::Duration;

/// How many digits of the gateway's ID are appended to its name. The suffix avoids collisions while the existing names are unknown.
const SUFFIX_DIGITS: usize = 6;
const NO_CLUSTER: &str = "this machine could not find the cluster: name a surviving node with --peer. If none is reachable, set up a storage node \
     with --public-address: that of the lost machine, which the others keep dialling, or a new one for `hayloft add-peer`";
/// How long `--replace` waits for the other nodes, which dial a lost address at least once a minute.
const CONTACT_TIMEOUT: Duration = Duration::from_mins(5);

/// What the command recovered on this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recovered {
    /// The storage node was restored from its data disks or replaces the lost one, and has its role.
    SameNode,
    /// Only the gateway was recovered. The storage node is new, has survived, or does not exist.
    Gateway,
}

pub(super) async fn run(options: &RecoverOptions) -> anyhow::Result<Outcome> {
    let mut installer = Installer::open(&options.machine)?;
    let machine = &installer.machine;
    anyhow::ensure!(
        !machine.is_removed(),
        "this machine was removed from its cluster. {}",
        machine.key_renewal_advice(false)
    );
    if let Some(roster) = &machine.roster
        && options.cluster_id.is_some_and(|id| id != roster.authority().cluster)
    {
        let (cluster, advice) = (roster.authority().cluster, machine.reset_advice());
        anyhow::bail!("this machine is set up for cluster {cluster}, not for that of --cluster-id. {advice}");
    }
    let file = options.recovery_key_file.as_deref();
    if let Some(roster) = &machine.roster
        && machine.gateway.config.is_some()
        && new_key::is_supplied(file)
    {
        // The key of the earlier run may be the wrong one, because that run could not verify it without reaching a node.
        recovery_key::check(&recovery_key::read(file)?, roster.authority()).map_err(|error| {
            let unchecked = "this machine was recovered with a different recovery key, which no node has accepted and may be wrong";
            let cause = if is_synced_from_nodes(roster) { error.to_string() } else { unchecked.to_owned() };
            anyhow::anyhow!("{cause}. {}", machine.reset_advice())
        })?;
    }
    let peers: Vec<String> =
        options.peer.iter().map(|peer| peer.with_default_port(DEFAULT_RPC_PORT)).collect();
    if let Some(config) = &machine.gateway.config
        && peers.iter().any(|peer| config.storage_peers.iter().all(|known| known.addr != *peer))
    {
        installer.outcome.warn(format!(
            "--peer is ignored, because the gateway is set up already: run `{} HOST`",
            machine.command("add-peer")
        ));
    }
    let is_new = machine.gateway.config.is_none();
    // The key is asked for only once, and only after the checks that need none.
    let mut known = None;
    let mut key = || -> anyhow::Result<RecoveryKey> {
        let key = known.take().map_or_else(|| recovery_key::read(file), Ok)?;
        Ok(known.insert(key).clone())
    };
    if options.last_survivor {
        let lost = last_survivor::preview(options, &mut installer).await?;
        if is_new {
            enrol(options, &mut installer, &mut key, &peers).await?;
        }
        last_survivor::continue_alone(&mut installer, &key()?, &lost).await?;
        return Ok(installer.outcome);
    }
    let mut recovered = if is_new {
        enrol(options, &mut installer, &mut key, &peers).await?
    } else if has_lost_gateway(machine) || is_only_machine(machine) {
        Recovered::SameNode
    } else {
        Recovered::Gateway
    };
    let is_running = installer.start().await? == Started::Yes || !is_new;
    let Installer { machine, outcome, .. } = &mut installer;
    if options.replace {
        recovered = Recovered::SameNode;
        if is_running
            && (take_over::is_waiting(machine)
                || has_lost_gateway(machine)
                || take_over::has_unreplaced_node(machine))
        {
            let key = key()?;
            errln!("Waiting for the other machines to connect.");
            let finished =
                local_api::retry(CONTACT_TIMEOUT, async || take_over::finish(machine, &key, outcome).await);
            finished.await.context(
                "the machine is set up, but has not replaced the lost one yet, so repeat this command",
            )?;
        }
    } else if !is_new && (lacks_key(machine) || has_lost_gateway(machine)) {
        take_over::finish(machine, &key()?, outcome).await.context("cannot finish setting up the gateway")?;
    }
    describe(&mut installer, &peers, recovered);
    Ok(installer.outcome)
}

async fn enrol(
    options: &RecoverOptions,
    installer: &mut Installer<'_>,
    key: impl FnOnce() -> anyhow::Result<RecoveryKey>,
    peers: &[String],
) -> anyhow::Result<Recovered> {
    let (address, machine) = (installer.address(), &installer.machine);
    // If this machine has a surviving storage node, only a gateway is added.
    let has_node = machine.node.config.is_some();
    let daemons =
        Daemons { node: !has_node && (!options.no_storage || machine.node.is_enrolled()), gateway: true };
    let can_find_cluster = has_node || !peers.is_empty() || daemons.node && address.is_some();
    let has_data =
        disks::data_dirs(&machine.paths, &options.machine)?.iter().any(|dir| dir.join(MARKER).exists());
    anyhow::ensure!(can_find_cluster || has_data, NO_CLUSTER);
    let mut plan = installer.plan(daemons, peers)?;
    let key = key()?;
    let local_roster = installer.machine.roster.clone();
    if let Some(roster) = &local_roster {
        recovery_key::check(&key, roster.authority())?;
    }
    if let Some(restorable) = RestorableNodes::find(&plan, &key, installer)? {
        return restore_nodes(options, installer, &mut plan, &key, restorable, peers).await;
    }
    let default_authority = local_roster.as_ref().map_or(key.authority(), Roster::authority);
    let authority =
        Authority { cluster: options.cluster_id.unwrap_or(default_authority.cluster), ..default_authority };
    adopt::check_cluster(plan.used_disks(), authority.cluster)?;
    anyhow::ensure!(can_find_cluster, NO_CLUSTER);
    if !plan.used_disks().is_empty() {
        installer.outcome.warn("the data disks hold no metadata of a current member, so a new node adopts their blocks. It needs the other nodes to make objects of them".into());
    }
    let keys = installer.make_keys(&plan)?.public();
    let machine = &installer.machine;
    let gateway = machine.gateway.key.as_ref().context("the gateway has no key")?;
    let mut roster = local_roster.unwrap_or_else(|| Roster::new(authority));
    if keys.iter().any(|id| roster.member(id).is_none()) {
        roster = roster.signed(&Statement::Add(grant(options, machine, gateway), keys), &key.root_key())?;
    }
    let zone = roster.member(gateway.id()).context("the gateway is not in its roster")?.zone.clone();
    let addresses = machine.node.saved.as_ref().map_or_default(|saved| saved.addresses.clone());
    let mut saved = SavedRoster { roster, addresses, epoch: 0 };
    let (merged, responders) =
        survivors::merged_roster(gateway, &saved, peers, &mut installer.outcome).await?;
    last_survivor::check_alone(
        options,
        &merged,
        responders.into_iter().filter(|id| Some(*id) != machine.node.id()),
    )?;
    saved.roster = merged.with_wrapped_keys(&key, &*Env::real().entropy)?;
    if machine.roster.is_none() {
        files::remove(&machine.paths.first_layout())?;
    }
    installer.outcome.capacity = plan.capacity();
    installer
        .write(&plan, &Membership { saved: &saved, zone: &zone, public_addr: address.as_deref(), peers })?;
    Ok(Recovered::Gateway)
}

/// Sets up the nodes of the data disks, and a gateway that replaces the machine's lost one.
async fn restore_nodes(
    options: &RecoverOptions,
    installer: &mut Installer<'_>,
    plan: &mut Plan,
    key: &RecoveryKey,
    restorable: RestorableNodes,
    peers: &[String],
) -> anyhow::Result<Recovered> {
    let (mut saved, member, root) = (restorable.saved.clone(), restorable.member.clone(), key.root_key());
    adopt::check_cluster(plan.used_disks(), saved.roster.authority().cluster)?;
    restorable.assign_disks(plan, &mut installer.outcome)?;
    plan.is_witness = restorable.is_witness();
    if options.name.as_ref().is_some_and(|name| *name != member.name)
        || options.zone.as_ref().is_some_and(|zone| *zone != member.zone)
    {
        installer.outcome.warn(format!(
            "--name and --zone are ignored, because the disks belong to {}, in zone {}",
            member.name, member.zone
        ));
    }
    let keys = installer.make_keys(plan)?.public();
    let gateway = installer.machine.gateway.key.as_ref().context("the gateway has no key")?;
    let grant = Grant { name: member.name, zone: member.zone, storage: true, gateway: true, witness: false };
    saved.roster =
        saved.roster.signed(&Statement::Add(grant.clone(), MachineKeys { node: None, ..keys }), &root)?;
    // Keep the gateway's key even if this command fails. The nodes are about to record it, so a retry must use the same key.
    installer.files.keep_on_failure();
    let (mut roster, responders) =
        survivors::merged_roster(gateway, &saved, peers, &mut installer.outcome).await?;
    anyhow::ensure!(
        !responders.iter().any(|id| restorable.has_node(*id)),
        "the node {} of these disks is still running elsewhere. Stop it for good and repeat this command. To add this machine beside it instead, \
         run `hayloft remove {} --yes` on a gateway's machine, move {} aside, and use `hayloft join` with the same disks",
        quoted(&grant.name),
        gateway.id().short(),
        installer.machine.paths.gateway_dir().display()
    );
    last_survivor::check_alone(options, &roster, responders.iter().copied())?;
    let recovered = if roster.is_removed(member.id) { Recovered::Gateway } else { Recovered::SameNode };
    if recovered == Recovered::Gateway {
        installer
            .outcome
            .warn(format!("{} was removed from the cluster, so a new node adopts its blocks", grant.name));
        roster = roster.signed(&Statement::Add(grant.clone(), keys), &root)?;
        installer.outcome.capacity = plan.capacity();
        if let Some(disks) = &mut plan.disks {
            disks.nodes.clear();
        }
    } else if (!responders.is_empty() || restorable.has_all_nodes(&roster))
        && let Some(removal) = reinstall::lost_gateways(&roster, gateway.id())
    {
        roster = revoke(&roster, &removal, key)?;
    }
    saved.roster = roster.with_wrapped_keys(key, &*Env::real().entropy)?;
    if recovered == Recovered::SameNode {
        restorable.write(installer, &saved)?;
    }
    files::remove(&installer.machine.paths.first_layout())?;
    let address = installer.address();
    installer.write(
        plan,
        &Membership { saved: &saved, zone: &grant.zone, public_addr: address.as_deref(), peers },
    )?;
    Ok(recovered)
}

/// Whether the cluster has no member on another machine.
fn is_only_machine(machine: &Machine) -> bool {
    let nodes = redundant::nodes(machine);
    let is_own = |id| {
        machine.gateway.id() == Some(id)
            || nodes.iter().any(|node| redundant::node_id(node).is_ok_and(|own| own == id))
    };
    machine.roster.as_ref().is_some_and(|roster| {
        is_synced_from_nodes(roster) && roster.members().all(|member| is_own(member.id))
    })
}

fn grant(options: &RecoverOptions, machine: &Machine, gateway: &Identity) -> Grant {
    let node = machine.roster.as_ref().zip(machine.node.id()).and_then(|(roster, id)| roster.member(id));
    let base =
        options.name.clone().or(node.map(|node| node.name.clone())).unwrap_or_else(names::of_this_host);
    // A gateway on the same machine as a surviving node shares its name, so that `hayloft remove` removes the whole machine.
    let same_name = machine.roster.iter().flat_map(Roster::members).filter(|member| member.name == base);
    let shares_node_name = node.is_some_and(|node| same_name.eq([node]));
    Grant {
        name: if shares_node_name || options.replace || options.last_survivor {
            base.clone()
        } else {
            names::with_suffix(&base, &gateway.id().short()[..SUFFIX_DIGITS])
        },
        zone: options.zone.clone().or(node.map(|node| node.zone.clone())).unwrap_or(base),
        storage: true,
        gateway: true,
        witness: false,
    }
}

/// Reports the encryption state learned from the nodes. Returns false if none has replied yet.
fn describe_encryption(machine: &Machine, outcome: &mut Outcome) -> bool {
    let Some(roster) = machine.roster.as_ref().filter(|roster| is_synced_from_nodes(roster)) else {
        outcome.encryption = None;
        return false;
    };
    let keys = roster.key_state();
    if !keys.is_encrypted() {
        outcome.add_line(
            "According to the nodes, the cluster is not encrypted. If you know that it is, they are out of date or dishonest: let no \
             client use this gateway until `hayloft encryption` agrees with you.",
        );
    } else if lacks_key(machine) {
        outcome.warn("this gateway lacks the cluster's newest key: run `hayloft rotate`".into());
    } else {
        outcome.add_line(format!(
            "The cluster is encrypted, and this gateway has its keys (generation {}).",
            keys.newest
        ));
    }
    true
}

fn describe_restored_node(machine: &Machine, outcome: &mut Outcome) {
    if has_lost_gateway(machine) || take_over::is_waiting(machine) {
        outcome.next("No other node has answered yet. Once `hayloft status` shows one, repeat this command, which revokes the lost gateway:", &[machine.command("recover")]);
        outcome.add_line(format!(
            "If all other machines are lost, run `{} --last-survivor`.",
            machine.command("recover")
        ));
    } else {
        outcome.next(
            "Any earlier gateway of this machine is revoked. Check the cluster:",
            &["hayloft status".into()],
        );
    }
}

fn describe(installer: &mut Installer<'_>, peers: &[String], recovered: Recovered) {
    let Installer { machine, outcome, ports, .. } = installer;
    let gateway =
        machine.roster.as_ref().zip(machine.gateway.id()).and_then(|(roster, id)| roster.member(id));
    let name = gateway.map_or(&outcome.name, |member| &member.name).clone();
    outcome.add_line(format!("This machine is the gateway {name} of cluster {}.", outcome.cluster_id));
    if let Some(address) = outcome.address.clone().filter(|_| peers.is_empty() && outcome.capacity.is_some())
    {
        outcome.add_line(format!(
            "It waits for the other nodes to dial {address}. Point that name at this site, and forward its TCP port to port {} of \
             this machine.",
            ports.rpc.port()
        ));
        outcome.add_line(format!(
            "If the lost machine had another address, run `hayloft add-peer {address}` on each surviving machine."
        ));
        outcome.add_line("If none appears, check the recovery key; a cluster that was converted from rpc_secret needs --cluster-id.");
    }
    let is_encryption_known = describe_encryption(machine, outcome);
    services::describe(&machine.daemons(), outcome);
    if recovered == Recovered::SameNode {
        return describe_restored_node(machine, outcome);
    }
    outcome.next(
        "Wait until the surviving nodes are up, and the lost machines are listed:",
        &["hayloft status".into()],
    );
    if !is_encryption_known {
        outcome.next(
            "No node has answered yet, so the recovery key is unchecked. If the cluster is encrypted, the gateway serves \
             no data until you then repeat this command:",
            &[machine.command("recover")],
        );
    }
    if let Some((node, capacity)) = machine.node.id().zip(outcome.capacity) {
        let (id, zone) = (&node.to_string()[..16], quoted(&outcome.zone));
        let assign =
            format!("hayloft layout assign {id} --zone {zone} --capacity {}", capacity_text(capacity));
        outcome.next("The layout is unchanged. Stage a role for this machine's node:", &[assign]);
    } else if machine.node.config.is_some() {
        outcome.add_line(
            "If this machine's node has no role yet, the status ends with the command that stages one.",
        );
    }
    let text = if outcome.encryption == Some(EncryptionState::Off) {
        "Remove each lost machine. That command shows how to apply the layout:"
    } else {
        "Remove each lost machine. That rotates the keys that its gateway had, and shows how to apply the layout:"
    };
    outcome.next(text, &["hayloft remove NAME --yes".into()]);
}

/// Formats a size without rounding, in a decimal unit if one divides it exactly.
fn capacity_text(bytes: u64) -> String {
    let units = [("TB", 10_u64.pow(12)), ("GB", 10_u64.pow(9)), ("MB", 10_u64.pow(6))];
    let exact = units.into_iter().find(|(_, unit)| bytes.is_multiple_of(*unit));
    exact.map_or_else(|| format_size(bytes), |(name, unit)| format!("{}{name}", bytes / unit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::config::size::parse_size;

    #[test]
    fn a_printed_capacity_parses_back() {
        assert_eq!(capacity_text(1_990_000_000_000), "1990GB");
        for bytes in [1, 2 << 40, 3_000_000_000_000, 123_000_000] {
            assert_eq!(parse_size(&capacity_text(bytes)).unwrap(), bytes);
        }
    }
}
