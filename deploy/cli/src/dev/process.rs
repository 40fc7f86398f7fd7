//! Starts the daemon processes of a dev cluster.

use super::plan::{Node, Role};
use crate::supervisor::{self, Daemon, Fleet};
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;

/// The command that runs a daemon from its configuration file, without `HAYLOFT_*` overrides from the environment.
pub(super) fn daemon(role: Role, config: &Path) -> anyhow::Result<Command> {
    let mut command = supervisor::command(&format!("hayloft-{}", role.as_str()), config)?;
    // `HAYLOFT_*` variables would override the cluster's own configuration. It does not set the shutdown delay.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"HAYLOFT_"))
    {
        if name != "HAYLOFT_SHUTDOWN_DELAY" {
            command.env_remove(name);
        }
    }
    Ok(command)
}

/// Starts the daemon of `node`; its output is added to its log.
pub(super) fn start(
    fleet: &mut Fleet,
    node: &Node,
    dir: &Path,
    log_filter: Option<&str>,
    clock_offset_ms: Option<i64>,
) -> anyhow::Result<()> {
    let config = node.config(dir);
    let mut command = daemon(node.role, &config)?;
    command.stdin(Stdio::null()).envs(log_filter.map(|filter| ("RUST_LOG", filter)));
    command.args(clock_offset_ms.map(|ms| format!("--clock-offset-ms={ms}")));
    let is_gateway = node.role == Role::Gateway;
    let daemon = Daemon { name: node.name.clone(), config, log: Some(node.log(dir)), is_gateway };
    fleet.start(daemon, &mut command).map(drop)
}
