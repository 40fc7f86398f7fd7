//! `hayloft recover --last-survivor`: continues a cluster with the one machine that is left, whether that runs, is stopped, or has only its
//! data disks.
//!
//! The node forces its layout when it next starts, as `force-new-cluster` and `meta trust` would. The lost nodes stay members until they are replaced.

use super::files::Access;
use super::install::Installer;
use super::options::RecoverOptions;
use super::paths::Kind;
use super::{adopt, disks, local_api, services, take_over};
use crate::client::Client;
use crate::{local, recovery_key};
use anyhow::Context as _;
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_common::text::shell_word;
use hayloft_proto::roster::{MemberRole, RecoveryKey, Roster};
use hayloft_storage::adoption::{FORCE_FILE, TRUST_FILE, UsedDisk};
use std::collections::BTreeSet;

const NOT_ALONE: &str = "nothing was forced, because another node answers. If a majority is left, use `hayloft invite NAME --replace`. Otherwise \
    keep the data of all survivors: stop them, and run `hayloft storage force-new-cluster --with NODE` on each";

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

/// Shows the loss, and fails unless it is confirmed. Returns the lost nodes. It reads the mirror, because a running node has locked its database.
pub(super) async fn preview(
    options: &RecoverOptions,
    installer: &mut Installer<'_>,
) -> anyhow::Result<Vec<NodeId>> {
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
    anyhow::ensure!(
        !loss.others.is_empty(),
        "this node is the only one of its layout already. If it serves S3, nothing is left to do. Otherwise run the command without --last-survivor"
    );
    if let Some(bind) = config.and_then(|config| config.admin.api_bind_addr.as_deref())
        && used.iter().any(UsedDisk::is_in_use)
    {
        let (_, state) = Client::new(&local_api::url(bind), None, None)?.health().await?;
        anyhow::ensure!(state.starts_with("alone:"), NOT_ALONE);
    }
    if config.is_none() {
        errln!(
            "The disks have the metadata of {}. Changes after that are lost.",
            write_iso(mirror.state.taken_ms)
        );
    }
    for line in loss.lines() {
        errln!("{line}");
    }
    errln!("This revokes the gateways of those machines for good.");
    anyhow::ensure!(
        options.yes,
        "nothing was changed. If the other machines may only be unreachable, or have lost their bridge, wait for them. Otherwise repeat the command with --yes"
    );
    Ok(loss.others.into_iter().map(|(node, _)| node).collect())
}

/// Revokes the lost gateways, and restarts the node so that it forces its layout.
pub(super) async fn continue_alone(
    installer: &mut Installer<'_>,
    key: &RecoveryKey,
    lost: &[NodeId],
) -> anyhow::Result<()> {
    let Installer { machine, files, outcome, .. } = installer;
    let mut roster = machine.roster.clone().context("this machine has no roster")?;
    recovery_key::check(key, roster.authority())?;
    let names: BTreeSet<String> =
        lost.iter().filter_map(|id| Some(roster.member(*id)?.name.clone())).collect();
    let gateways =
        roster.gateways().filter(|gateway| names.contains(&gateway.name) || gateway.name == machine.name());
    let gateways: Vec<NodeId> =
        gateways.map(|gateway| gateway.id).filter(|id| Some(*id) != machine.gateway.id()).collect();
    if !gateways.is_empty() {
        roster = take_over::revoke(&roster, &roster.removal(gateways), key)?;
    }
    let roster = roster.with_wrapped_keys(key, &*Env::real().entropy)?;
    let (dir, access) = (machine.paths.metadata_dir(), Access::State(Kind::Storage));
    files.write(&dir.join(TRUST_FILE), b"", access)?;
    files.write(&dir.join(FORCE_FILE), &roster.encode(), access)?;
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
    if machine.paths.is_server() {
        outcome.add_line("A running server now restarts its daemons. Start a stopped one.");
    } else {
        if !is_started {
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
