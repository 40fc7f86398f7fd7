//! `hayloft recover --last-survivor`: continues a cluster with the one machine that is left, whether that runs, is stopped, or has only its
//! data disks.
//!
//! The node forces its layout when it next starts, as `force-new-cluster` and `meta trust` would. The lost nodes stay members until they are replaced.
//! The recovery key signs the choice of that layout, so no gateway goes back to them if they return.

use super::files::Access;
use super::install::Installer;
use super::machine::Machine;
use super::options::RecoverOptions;
use super::paths::Kind;
use super::{adopt, disks, local_api, loss_preview, services, survivors, take_over};
use crate::client::Client;
use crate::ctl::{Connection, Signer};
use crate::{local, recovery_key};
use anyhow::Context as _;
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_common::text::shell_word;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::{MemberRole, RecoveryKey, Roster, Statement};
use hayloft_storage::adoption::{FORCE_FILE, TRUST_FILE, UsedDisk};
use hyper::StatusCode;
use std::collections::BTreeSet;
use std::time::Duration;

const NOT_ALONE: &str = "nothing was forced, because another node answers. If a majority is left, use `hayloft invite NAME --replace`. Otherwise \
    keep the data of all survivors: stop them, and run `hayloft storage force-new-cluster --with NODE` on each";
const ALREADY_ALONE: &str = "this node is the only one of its layout already. If it serves S3, nothing is left to do. Otherwise run the command \
    without --last-survivor. If `hayloft status` reports a split, run `hayloft layout choose` for the node to keep";
const INFORM_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn check_alone(
    options: &RecoverOptions,
    roster: &Roster,
    responders: impl Iterator<Item = NodeId>,
) -> anyhow::Result<()> {
    let mut members = responders.filter_map(|id| roster.member(id));
    anyhow::ensure!(
        !options.last_survivor || members.all(|member| member.role != MemberRole::Storage),
        NOT_ALONE
    );
    Ok(())
}

/// What the operator has confirmed.
pub(super) struct Survival {
    node: NodeId,
    epoch: u64,
    lost: Vec<NodeId>,
}

/// Fails if one of the `lost` nodes answers this machine's gateway key. Without a gateway, its enrolment checks that.
async fn check_lost(installer: &mut Installer<'_>, lost: &[NodeId]) -> anyhow::Result<()> {
    let Installer { machine, outcome, .. } = installer;
    let gateway = &machine.gateway;
    let (Some(_), Some(key), Some(saved)) = (&gateway.config, &gateway.key, &gateway.saved) else {
        return Ok(());
    };
    let mut saved = saved.clone();
    saved.addresses.extend(machine.node.saved.iter().flat_map(|node| node.addresses.clone()));
    let (_, responders) = survivors::merged_roster(key, &saved, &[], outcome).await?;
    anyhow::ensure!(responders.iter().all(|node| !lost.contains(node)), NOT_ALONE);
    Ok(())
}

/// Shows the loss, and fails unless it is confirmed. It reads the mirror, because a running node has locked its database.
pub(super) async fn preview(
    options: &RecoverOptions,
    installer: &mut Installer<'_>,
) -> anyhow::Result<Survival> {
    let config = installer.machine.node.config.as_ref();
    let dirs = match config {
        Some(config) => config.data_dir.iter().map(|dir| dir.path.clone()).collect(),
        None => disks::data_dirs(&installer.machine.paths, &options.machine)?,
    };
    let used: Vec<UsedDisk> = dirs.iter().filter_map(|dir| UsedDisk::at(dir).ok().flatten()).collect();
    let mirrors = adopt::read_mirrors(&used, &mut installer.outcome);
    anyhow::ensure!(
        mirrors.len() < 2,
        "this machine runs several nodes: use `hayloft storage force-new-cluster`"
    );
    let mirror = mirrors
        .first()
        .context("no data disk of this machine has a node's metadata: give each with --data")?;
    let loss = mirror.forced_loss()?;
    let (node, epoch) = (mirror.state.node, mirror.layout.epoch);
    let lost: Vec<NodeId> = loss.others.iter().map(|(node, _)| *node).collect();
    let choices = installer.machine.roster.as_ref().map_or_default(|roster| roster.choices().clone());
    anyhow::ensure!(!lost.is_empty() || choices.abandons(epoch), ALREADY_ALONE);
    let is_set_up = config.is_some();
    // A node whose disks are full answers with an error, which says nothing about its peers.
    if let Some(bind) = config.and_then(|config| config.admin.api_bind_addr.as_deref())
        && used.iter().any(UsedDisk::is_in_use)
        && let (StatusCode::OK, state) = Client::new(&local_api::url(bind), None, None)?.health().await?
    {
        // The mirror of a node that has just been forced still has the earlier layout.
        let is_forced = choices.of_survivor(node).is_some_and(|choice| choice.epoch > epoch)
            && !installer.machine.paths.metadata_dir().join(FORCE_FILE).exists();
        anyhow::ensure!(state.starts_with("alone:"), if is_forced { ALREADY_ALONE } else { NOT_ALONE });
    } else {
        check_lost(installer, &lost).await?;
    }
    for earlier in
        choices.in_force().filter(|choice| !choice.nodes.contains(&node) && !choices.is_chosen(epoch))
    {
        errln!(
            "The cluster has continued without this node since {}. Everything that was written since then is lost.",
            write_iso(earlier.signed_ms)
        );
    }
    if !is_set_up {
        errln!(
            "The disks have the metadata of {}. Changes after that are lost.",
            write_iso(mirror.state.taken_ms)
        );
    }
    let running = installer.machine.node.config.as_ref().filter(|_| used.iter().any(UsedDisk::is_in_use));
    for line in loss_preview::lines(&loss, running).await {
        errln!("{line}");
    }
    errln!("This revokes the gateways of those machines for good.");
    anyhow::ensure!(
        options.yes,
        "nothing was changed. If the other machines may only be unreachable, or have lost their bridge, wait for them. Otherwise repeat the command with --yes"
    );
    Ok(Survival { node, epoch, lost })
}

/// Gives this machine's running gateway the choice, so that it refuses the old layout even if the node's restart is left out.
async fn inform_gateway(machine: &Machine, key: &RecoveryKey, choice: &Statement) -> anyhow::Result<()> {
    let config = machine.gateway.config.as_ref().context("this machine has no gateway")?;
    let client = local_api::gateway(config, &Connection::default())?;
    let mut signer = Signer::with_key(&client, key.clone()).await?;
    signer.sign(choice)?;
    signer.import(&client).await.map(drop)
}

/// Chooses this node's layout, revokes the lost gateways, and restarts the node so that it forces its layout.
pub(super) async fn continue_alone(
    installer: &mut Installer<'_>,
    key: &RecoveryKey,
    Survival { node, epoch, lost }: &Survival,
) -> anyhow::Result<()> {
    let Installer { machine, files, outcome, .. } = installer;
    let mut roster = machine.roster.clone().context("this machine has no roster")?;
    recovery_key::check(key, roster.authority())?;
    let env = Env::real();
    let choice = Statement::Choose(roster.choices().choose_survivor(
        *node,
        *epoch,
        env.random_u64(),
        env.wall_millis(),
    ));
    roster = roster.signed(&choice, &key.root_key())?;
    let names: BTreeSet<String> =
        lost.iter().filter_map(|id| Some(roster.member(*id)?.name.clone())).collect();
    let gateways =
        roster.gateways().filter(|gateway| names.contains(&gateway.name) || gateway.name == machine.name());
    let gateways: Vec<NodeId> =
        gateways.map(|gateway| gateway.id).filter(|id| Some(*id) != machine.gateway.id()).collect();
    if !gateways.is_empty() {
        roster = take_over::revoke(&roster, &roster.removal(gateways), key)?;
    }
    let roster = roster.with_wrapped_keys(key, &*env.entropy)?;
    let (dir, access) = (machine.paths.metadata_dir(), Access::State(Kind::Storage));
    files.write(&dir.join(TRUST_FILE), b"", access)?;
    files.write(&dir.join(FORCE_FILE), &roster.encode(), access)?;
    if let Some(saved) = &machine.gateway.saved {
        // The gateway may start before the node, and meet the abandoned nodes first.
        let saved = SavedRoster { roster: saved.roster.signed(&choice, &key.root_key())?, ..saved.clone() };
        files.write(&machine.paths.roster(Kind::Gateway), &saved.encode(), Access::State(Kind::Gateway))?;
    }
    if machine.paths.is_server() {
        files.write(&machine.paths.at(local::RESTART_REQUEST), b"", access)?;
    }
    files.keep_on_failure();
    outcome.changes.push("forced a layout of this node alone".into());
    for kind in [Kind::Storage, Kind::Gateway] {
        services::restart(&machine.paths, kind, outcome).await?;
    }
    let is_started = installer.start().await? == services::Started::Yes;
    let Installer { machine, outcome, .. } = installer;
    outcome.add_line(
        "This machine continues as the cluster, with its buckets and keys. It has the only copy of the data.",
    );
    outcome.add_line(
        "It stays the cluster if the other machines return. `hayloft layout choose` goes back to them.",
    );
    if machine.paths.is_server() {
        outcome.add_line("A running server now restarts its daemons. Start a stopped one.");
    } else {
        if !is_started {
            // A gateway that does not answer reads the choice from its roster file when it starts.
            let _ = tokio::time::timeout(INFORM_TIMEOUT, inform_gateway(machine, key, &choice)).await;
            outcome.add_line("That takes effect when its daemons next start, so stop any that run.");
        }
        services::describe(&machine.daemons(), outcome);
    }
    let names: Vec<String> = names.iter().map(shell_word).collect();
    let invite = (!names.is_empty()).then(|| format!("hayloft invite {} --replace --apply", names.join(" ")));
    outcome.next(
        "Check the data, and invite new machines:",
        &["hayloft verify".to_owned()].into_iter().chain(invite).collect::<Vec<_>>(),
    );
    Ok(())
}
