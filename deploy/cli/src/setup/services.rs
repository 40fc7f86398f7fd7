//! Starts the daemons under systemd, or says how to start them.

use super::files::{Access, Files};
use super::outcome::Outcome;
use super::paths::{Kind, Paths};
use anyhow::Context as _;
use hayloft_common::text::shell_word;
use std::process::{Output, Stdio};
use tokio::process::Command;

/// The same check as sd_booted(3). It is normally false under `--dir`, as intended: the units would not find the files there.
pub(super) fn is_systemd_running(paths: &Paths) -> bool {
    paths.at("run/systemd/system").is_dir()
}

/// Makes the storage unit wait at boot for the disk of `--meta`.
pub(super) fn require_metadata_mount(paths: &Paths, files: &mut Files) -> anyhow::Result<()> {
    let Some(dir) = paths.meta.as_ref().filter(|_| is_systemd_running(paths)) else { return Ok(()) };
    let dir = dir.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    anyhow::ensure!(
        !dir.contains(char::is_control),
        "--meta has a control character, which systemd cannot read: choose another directory"
    );
    let file = paths.drop_in(Kind::Storage, "metadata.conf");
    files.create_parents(&file)?;
    Ok(files.write(
        &file,
        format!("[Unit]\nRequiresMountsFor=\"{dir}\"\n").as_bytes(),
        Access::Config(Kind::Storage),
    )?)
}

/// Whether the daemons are running under systemd, or the operator must start them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Started {
    Yes,
    Manual,
}

/// Enables and starts the daemons' systemd units. Without systemd, or with `no_start`, records the start commands in `outcome` instead.
pub(super) async fn start(
    paths: &Paths,
    files: &Files,
    daemons: &[Kind],
    no_start: bool,
    outcome: &mut Outcome,
) -> anyhow::Result<Started> {
    if paths.is_server() {
        outcome.start_commands = vec![format!("hayloft server {}", shell_word(paths.prefix()))];
        return Ok(Started::Manual);
    }
    if !is_systemd_running(paths) {
        let command = |kind: &Kind| {
            let user = files.users.of(*kind).map_or_default(|user| format!("runuser -u {} -- ", user.name));
            format!("{user}hayloft {} --config {}", kind.name(), shell_word(paths.config(*kind)))
        };
        outcome.start_commands = daemons.iter().map(command).collect();
        return Ok(Started::Manual);
    }
    let units: Vec<String> = daemons.iter().map(|kind| paths.unit(*kind)).collect();
    if no_start {
        outcome.start_commands = vec![format!("systemctl enable --now {}", units.join(" "))];
        return Ok(Started::Manual);
    }
    for unit in &units {
        for (check, action, done) in [("is-enabled", "enable", "enabled"), ("is-active", "start", "started")]
        {
            if !query(check, unit).await? {
                execute(action, unit).await?;
                outcome.changes.push(format!("{done} {unit}"));
            }
        }
    }
    Ok(Started::Yes)
}

/// Says which daemons run, or how to start them.
pub(super) fn describe(daemons: &[Kind], outcome: &mut Outcome) {
    let commands = outcome.start_commands.clone();
    if commands.is_empty() {
        let units: Vec<String> = daemons.iter().map(|kind| outcome.instance.unit(kind.name())).collect();
        outcome.add_line(format!("Running, and enabled at boot: {}.", units.join(", ")));
    } else if commands[0].starts_with("hayloft server") {
        outcome.add_line("Start or restart the server, or its container, to apply this.");
    } else {
        outcome
            .show_commands("Start these, unless they are running already, and keep them running:", &commands);
    }
}

/// Restarts a daemon if systemd runs it.
pub(super) async fn restart(paths: &Paths, kind: Kind, outcome: &mut Outcome) -> anyhow::Result<Started> {
    let unit = paths.unit(kind);
    if !is_systemd_running(paths) || !query("is-active", &unit).await? {
        return Ok(Started::Manual);
    }
    execute("restart", &unit).await?;
    outcome.changes.push(format!("restarted {unit}"));
    Ok(Started::Yes)
}

async fn systemctl(arguments: &[&str]) -> anyhow::Result<Output> {
    let output = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output().await;
    output.context(
        "the files are written, but systemctl cannot be run; use --no-start to start the daemons yourself",
    )
}

async fn query(check: &str, unit: &str) -> anyhow::Result<bool> {
    Ok(systemctl(&[check, "--quiet", unit]).await?.status.success())
}

async fn execute(action: &str, unit: &str) -> anyhow::Result<()> {
    let output = systemctl(&[action, unit]).await?;
    anyhow::ensure!(
        output.status.success(),
        "the files are written, but `systemctl {action} {unit}` failed: {}\nCheck that the unit is installed, and its log with \
         `journalctl -u {unit}`. Then repeat this command",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
