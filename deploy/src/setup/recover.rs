//! `hayloft recover`: the recovery key makes this machine a gateway of a cluster that has none left.
//!
//! The machine starts with a roster that has only its own signed entry. The surviving nodes verify it, and send the full roster. Only then
//! is the key generation known, so a machine that reaches no node gets the keys when the command is repeated.

use super::files;
use super::install::{Daemons, Installer, Membership};
use super::machine::Machine;
use super::network::DEFAULT_RPC_PORT;
use super::options::RecoverOptions;
use super::outcome::Outcome;
use super::{local_api, names, new_key, services, survivors};
use crate::ctl::table::quoted;
use crate::ctl::{Connection, Signer};
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::config::size::format_size;
use hayloft_common::env::Env;
use hayloft_proto::admin::EncryptionState;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{Authority, Grant, Roster, Statement};
use std::time::Duration;

/// Digits of the gateway's key that are added to the name, since the names in use are not known yet.
const SUFFIX_DIGITS: usize = 6;
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(options: &RecoverOptions) -> anyhow::Result<Outcome> {
    let mut installer = Installer::open(&options.machine)?;
    let machine = &installer.machine;
    anyhow::ensure!(
        !machine.is_removed(),
        "this machine was removed from its cluster. {}",
        machine.renew_keys(false)
    );
    if let Some(roster) = &machine.roster
        && options.cluster_id.is_some_and(|id| id != roster.authority().cluster)
    {
        let (cluster, advice) = (roster.authority().cluster, machine.start_over());
        anyhow::bail!("this machine is set up for cluster {cluster}, not for that of --cluster-id. {advice}");
    }
    let file = options.recovery_key_file.as_deref();
    if let Some(roster) = &machine.roster
        && machine.gateway.config.is_some()
        && new_key::is_supplied(file)
    {
        // Without a peer, an earlier run could not notice a wrong key.
        new_key::check(&recovery_key::read(file)?, roster.authority()).map_err(|error| {
            let unchecked = "this machine was recovered with a different recovery key, which no node has accepted and may be wrong";
            let cause = if is_from_nodes(roster) { error.to_string() } else { unchecked.to_owned() };
            anyhow::anyhow!("{cause}. {}", machine.start_over())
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
    if is_new {
        enrol(options, &mut installer, &peers).await?;
    }
    installer.start().await?;
    if !is_new && lacks_key(&installer.machine) {
        wrap_key(options, &mut installer).await.context("cannot give the encryption keys to the gateway")?;
    }
    describe(&mut installer, &peers);
    Ok(installer.outcome)
}

async fn enrol(
    options: &RecoverOptions,
    installer: &mut Installer<'_>,
    peers: &[String],
) -> anyhow::Result<()> {
    let (address, machine) = (installer.address(), &installer.machine);
    // If this machine has a surviving storage node, only a gateway is added.
    let has_node = machine.node.config.is_some();
    let daemons =
        Daemons { node: !has_node && (!options.no_storage || machine.node.is_enrolled()), gateway: true };
    anyhow::ensure!(
        has_node || !peers.is_empty() || daemons.node && address.is_some(),
        "this machine could not find the cluster: name a surviving node with --peer. If none is reachable, set up a storage node \
         with --address: that of the lost machine, which the others keep dialling, or a new one for `hayloft add-peer`"
    );
    let plan = installer.plan(daemons, peers)?;
    let key = recovery_key::read(options.recovery_key_file.as_deref())?;
    let known = installer.machine.roster.clone();
    if let Some(roster) = &known {
        new_key::check(&key, roster.authority())?;
    }
    let keys = installer.make_keys(&plan)?.public();
    let machine = &installer.machine;
    let gateway = machine.gateway.key.as_ref().context("the gateway has no key")?;
    let authority =
        Authority { cluster: options.cluster_id.unwrap_or(key.authority().cluster), ..key.authority() };
    let mut roster = known.unwrap_or_else(|| Roster::new(authority));
    if keys.iter().any(|id| roster.member(id).is_none()) {
        roster = roster.signed(&Statement::Add(grant(options, machine, gateway), keys), &key.root_key())?;
    }
    let zone = roster.member(gateway.id()).context("the gateway is not in its roster")?.zone.clone();
    let addresses = machine.node.saved.as_ref().map(|saved| saved.addresses.clone()).unwrap_or_default();
    let mut saved = SavedRoster { roster, addresses };
    let merged = survivors::merged_roster(gateway, &saved, peers, &mut installer.outcome).await?;
    saved.roster = merged.with_wrapped_keys(&key, &*Env::real().entropy)?;
    if machine.roster.is_none() {
        files::remove(&machine.paths.first_layout())?;
    }
    installer.outcome.capacity = plan.capacity();
    installer.write(&plan, &Membership { saved: &saved, zone: &zone, public_addr: address.as_deref(), peers })
}

fn grant(options: &RecoverOptions, machine: &Machine, gateway: &Identity) -> Grant {
    let node = machine.roster.as_ref().zip(machine.node.id()).and_then(|(roster, id)| roster.member(id));
    let base =
        options.name.clone().or(node.map(|node| node.name.clone())).unwrap_or_else(names::of_this_host);
    // A gateway on the same machine as a surviving node shares its name, so that `hayloft remove` removes the whole machine.
    let same_name = machine.roster.iter().flat_map(Roster::members).filter(|member| member.name == base);
    let is_shared = node.is_some_and(|node| same_name.eq([node]));
    Grant {
        name: if is_shared {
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

/// Gives the keys to a gateway that has learned only after its start that the cluster is encrypted.
async fn wrap_key(options: &RecoverOptions, installer: &mut Installer<'_>) -> anyhow::Result<()> {
    let Some(config) = &installer.machine.gateway.config else { return Ok(()) };
    let client = local_api::gateway(config, &Connection::default())?;
    let mut signer = Signer::new(&client, options.recovery_key_file.as_deref()).await?;
    signer.wrap_key()?;
    signer.import(&client).await?;
    // The gateway saves its roster in the background.
    let paths = installer.machine.paths.clone();
    let reread = async || {
        let machine = Machine::read(paths.clone())?;
        anyhow::ensure!(
            !lacks_key(&machine),
            "the gateway has not saved the key: see its log, or run `hayloft rotate`"
        );
        Ok(machine)
    };
    installer.machine = local_api::retry(SAVE_TIMEOUT, reread).await?;
    installer.outcome.changes.push("gave the encryption keys to the gateway".into());
    Ok(())
}

/// Whether the roster has entries from a storage node, beyond the one that this command signs.
fn is_from_nodes(roster: &Roster) -> bool {
    roster.is_secret_retired() || roster.entries().len() > 1
}

fn lacks_key(machine: &Machine) -> bool {
    machine.roster.as_ref().zip(machine.gateway.key.as_ref()).is_some_and(|(roster, gateway)| {
        roster.key_state().is_encrypted() && roster.ring_for(&gateway.signing_key()).is_none()
    })
}

/// Reports the encryption state learned from the nodes. Returns false if none has replied yet.
fn describe_encryption(machine: &Machine, outcome: &mut Outcome) -> bool {
    let Some(roster) = machine.roster.as_ref().filter(|roster| is_from_nodes(roster)) else {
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

fn describe(installer: &mut Installer<'_>, peers: &[String]) {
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
    let is_known = describe_encryption(machine, outcome);
    services::describe(&machine.daemons(), outcome);
    outcome.next(
        "Wait until the surviving nodes are up, and the lost machines are listed:",
        &["hayloft status".into()],
    );
    if !is_known {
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

/// A size that parses back exactly, in a decimal unit where one fits.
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
