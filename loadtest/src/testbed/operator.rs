//! Runs operator commands through the CLI, as `hayloft --cluster FILE`.

use super::retry::retry;
use crate::cluster::Cluster;
use anyhow::{Context as _, Result, bail, ensure};
use hayloft_common::env::Env;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The timeout of commands that do not wait for background work.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a command is retried while gateways are down.
pub const RETRY_TIMEOUT: Duration = Duration::from_mins(1);
/// The interval between two attempts of a command.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs commands against one cluster; cheap to clone.
#[derive(Clone)]
pub struct Operator {
    env: Env,
    program: PathBuf,
    file: PathBuf,
    /// Admin interfaces of the gateways.
    urls: Vec<String>,
    gateway_index: usize,
}

/// A layout change as `layout apply` reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    pub version: u64,
    /// Copies of partitions that nodes must fetch.
    pub moved_partitions: u64,
}

impl Operator {
    pub(super) fn new(env: &Env, program: &Path, file: &Path, cluster: &Cluster) -> Self {
        let urls = cluster.gateways.iter().map(|gateway| format!("http://{}", gateway.admin_addr)).collect();
        Self { env: env.clone(), program: program.into(), file: file.into(), urls, gateway_index: 0 }
    }

    async fn output(&self, arguments: &[&str], timeout: Duration) -> Result<std::process::Output> {
        let mut command = Command::new(&self.program);
        command.arg("--cluster").arg(&self.file);
        if let Some(url) = self.urls.get(self.gateway_index % self.urls.len().max(1)) {
            command.args(["--admin-url", url]);
        }
        command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        tokio::time::timeout(timeout, command.output())
            .await
            .with_context(|| format!("`hayloft {}` did not end within {timeout:?}", arguments.join(" ")))?
            .with_context(|| format!("cannot start {}", self.program.display()))
    }

    /// Runs `hayloft ARGUMENTS` and returns what it prints. `timeout` bounds it.
    pub async fn run_within(&self, arguments: &[&str], timeout: Duration) -> Result<String> {
        let output = self.output(arguments, timeout).await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(text);
        }
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("`hayloft {}` failed: {}\n{}", arguments.join(" "), error.trim(), text.trim())
    }

    /// The JSON that a command prints, even if the command fails.
    pub async fn printed_json(&self, arguments: &[&str], timeout: Duration) -> Result<Value> {
        let output = self.output(&[arguments, &["--json"]].concat(), timeout).await?;
        serde_json::from_slice(&output.stdout).with_context(|| {
            let error = String::from_utf8_lossy(&output.stderr);
            format!("`hayloft {}` did not print JSON: {}", arguments.join(" "), error.trim())
        })
    }

    /// As [`Operator::run_within`], with the default timeout.
    pub async fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_within(arguments, COMMAND_TIMEOUT).await
    }

    /// Runs a command with `--json` and reads what it prints.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value> {
        self.json_within(arguments, COMMAND_TIMEOUT).await
    }

    /// As [`Operator::json`], bounded by `timeout`.
    pub async fn json_within(&self, arguments: &[&str], timeout: Duration) -> Result<Value> {
        let text = self.run_within(&[arguments, &["--json"]].concat(), timeout).await?;
        serde_json::from_str(&text)
            .with_context(|| format!("`hayloft {}` did not print JSON", arguments.join(" ")))
    }

    /// Retries a command for up to `timeout`, because a gateway may be down. The command must be idempotent.
    pub async fn run_retrying(&self, arguments: &[&str], timeout: Duration) -> Result<Value> {
        retry(&self.env, timeout, RETRY_INTERVAL, async |gateway_index| {
            self.via_gateway(gateway_index).json(arguments).await
        })
        .await
    }

    /// An operator that uses the gateway at `gateway_index`, modulo the number of gateways.
    pub fn via_gateway(&self, gateway_index: usize) -> Self {
        Self { gateway_index, ..self.clone() }
    }

    /// Stages a change (command lines such as `layout remove NODE`) and applies it.
    pub async fn change_layout(&self, staging: &[String], timeout: Duration) -> Result<Applied> {
        for command in staging {
            self.run_retrying(&command.split(' ').collect::<Vec<_>>(), timeout).await?;
        }
        let layout = self.run_retrying(&["layout", "show"], timeout).await?;
        let version = number(&layout, "/version")? + 1;
        let apply = ["layout", "apply", "--version", &version.to_string()];
        let applied = match self.run_retrying(&apply, timeout).await {
            Ok(applied) => applied,
            // The response to an earlier attempt may have been lost.
            Err(error) => {
                let layout = self.run_retrying(&["layout", "show"], timeout).await?;
                if number(&layout, "/version")? != version {
                    return Err(error);
                }
                layout
            }
        };
        let moved_partitions = number(&applied, "/statistics/totalMovedPartitions").unwrap_or(0);
        Ok(Applied { version, moved_partitions })
    }

    /// Waits until no change of the layout is under way or queued, and version `min_version` or a later one is in force.
    /// After `timeout`, fails with what the change is still waiting for.
    pub async fn layout_settled(&self, min_version: u64, timeout: Duration) -> Result<()> {
        let settled = retry(&self.env, timeout, RETRY_INTERVAL, async |gateway_index| {
            let history = self.via_gateway(gateway_index).json(&["layout", "history"]).await?;
            let has_version = number(&history, "/currentVersion")? >= min_version;
            let none_queued = history["queued"].as_array().is_none_or(Vec::is_empty);
            ensure!(has_version && history["phase"] == "stable" && none_queued, "{history}");
            Ok(())
        });
        settled.await.with_context(|| format!("the layout did not stabilize within {timeout:?}; last state"))
    }
}

/// Extracts a number from a response by its JSON pointer.
pub fn number(json: &Value, pointer: &str) -> Result<u64> {
    let found = json.pointer(pointer).and_then(Value::as_u64);
    found.with_context(|| format!("the response has no number at {pointer}: {json}"))
}
