//! Commands for the person who hosts a node: `hayloft capacity`, `hayloft disk`, `hayloft leave`, and `hayloft status` on a machine without a gateway.
//!
//! They need no gateway and no admin token. They write the host settings file, which the storage daemon watches, and read the daemon's `/status`.

pub mod disk;
pub(crate) mod local;
mod show;

pub(crate) use show::rate_and_limit;

use crate::client::ClientError;
use crate::ctl::{self, ConfigLocation, Connection, Report};
use crate::instance::{Instance, PACKAGED_GATEWAY};
use crate::setup::{local_url, parse_capacity};
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Subcommand;
use hayloft_common::boxed;
use hayloft_common::config::hosting::{self, HostSettings};
use hayloft_common::config::{GatewayConfig, Secret, StorageConfig};
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_storage::hosting::status::HostStatus;
use hyper::StatusCode;
use local::{FetchError, config_files, edit_file, fetch};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show or limit the space that this machine offers, without a restart; needs no admin token
    #[command(
        after_help = "The limit covers all data disks and the metadata. Lowering it deletes nothing.\n\n\
        Examples:\n  sudo hayloft capacity 500G\n  sudo hayloft capacity off"
    )]
    Capacity {
        /// The new limit, such as 500G or 2TiB, or `off`
        #[arg(value_parser = parse_limit)]
        size: Option<Limit>,
        #[command(flatten)]
        location: ConfigLocation,
    },
    /// Ask the cluster's owner to move the data off this machine, and show when its disks can be wiped
    #[command(
        after_help = "It deletes nothing, and is safe to repeat. Keep the node running until it says that the disks can be wiped."
    )]
    Leave {
        /// Withdraw the request
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        location: ConfigLocation,
    },
}

/// A number of bytes, or no limit.
#[derive(Clone, Copy, Debug)]
pub struct Limit(Option<u64>);

fn parse_limit(text: &str) -> Result<Limit, String> {
    Ok(Limit(if text.eq_ignore_ascii_case("off") { None } else { Some(parse_capacity(text)?) }))
}

/// This machine's storage daemon.
struct LocalNode {
    config: StorageConfig,
    config_file: PathBuf,
    /// The host settings.
    file: PathBuf,
}

impl LocalNode {
    fn find(location: &ConfigLocation, connection: &Connection) -> anyhow::Result<Self> {
        ensure!(
            connection.admin_url.is_none() && connection.cluster.is_none(),
            "this command acts on one machine, not through the admin API: run it there, without --admin-url or --cluster"
        );
        let [path, _] = config_files(location, &connection.instance)?;
        let config = StorageConfig::load(&path).map_err(|error| match hayloft_common::text::read_file(&path).map_err(|error| error.kind()) {
            Err(ErrorKind::PermissionDenied) => anyhow!("cannot read {}: permission denied. Run this command with sudo", path.display()),
            Err(ErrorKind::NotFound) => anyhow!(
                "cannot find {}. Run this command on a storage node's machine; if its configuration is elsewhere, add --config or --dir",
                path.display()
            ),
            _ => error.into(),
        })?;
        Ok(Self { file: hosting::path(config.hosting_file.as_deref(), &path), config, config_file: path })
    }

    fn settings(&self) -> anyhow::Result<HostSettings> {
        HostSettings::load(&self.file)
            .map_err(|error| anyhow!("{error}\nCorrect the file, or delete it and set the limit again."))
    }

    fn change(&self, change: impl FnOnce(HostSettings) -> HostSettings) -> anyhow::Result<()> {
        edit_file(&self.file, "hosting_file", || self.settings().map(change)).map(drop)
    }

    /// The daemon's status; `None` if it is not running. The daemon reloads the host settings file before it responds.
    async fn status(&self) -> anyhow::Result<Option<HostStatus>> {
        let admin = &self.config.admin;
        let addr = admin
            .api_bind_addr
            .as_deref()
            .context("the storage node has no port to ask: set admin.api_bind_addr")?;
        let error = match fetch_status(&local_url(addr), admin.metrics_token()).await {
            Ok(status) => return Ok(Some(status)),
            Err(error) => error,
        };
        match error.downcast_ref() {
            Some(FetchError::NotRunning(_)) => Ok(None),
            Some(FetchError::Refused(_, StatusCode::NOT_FOUND)) => {
                bail!("the storage node still runs an older release: restart it to run the installed one")
            }
            _ => Err(error),
        }
    }

    /// Fetches the daemon's status and formats it with `text`.
    async fn report(
        &self,
        instance: &Instance,
        text: fn(&HostStatus) -> String,
    ) -> anyhow::Result<NodeReport> {
        Ok(match self.status().await? {
            Some(status) => NodeReport::Running(show::report(&status, text(&status))),
            None => NodeReport::Stopped(show::stopped(self.settings()?, instance)),
        })
    }
}

enum NodeReport {
    Running(Report),
    Stopped(Report),
}

async fn fetch_status(url: &str, token: Option<&Secret>) -> anyhow::Result<HostStatus> {
    serde_json::from_slice(&fetch(&Env::real(), url, "/status", token).await?).with_context(|| {
        format!("cannot parse {url}/status: check that the node and this command are the same version")
    })
}

#[boxed]
pub async fn run(command: &Command, connection: &Connection) -> anyhow::Result<Report> {
    let (Command::Capacity { location, .. } | Command::Leave { location, .. }) = command;
    let (node, instance) = (LocalNode::find(location, connection)?, &connection.instance);
    let saved = || format!("the change is saved in {}, but is not confirmed", node.file.display());
    let (NodeReport::Running(report) | NodeReport::Stopped(report)) = match *command {
        Command::Capacity { size: None, .. } => node.report(instance, show::space).await?,
        Command::Capacity { size: Some(Limit(capacity)), .. } => {
            node.change(|settings| HostSettings { capacity, ..settings })?;
            node.report(instance, show::changed_space).await.with_context(saved)?
        }
        Command::Leave { cancel, .. } => {
            if cancel && !node.settings()?.leaving {
                errln!(
                    "There was no request to withdraw. For another cluster on this machine, add --instance NAME."
                );
            }
            node.change(|settings| HostSettings { leaving: !cancel, ..settings })?;
            node.report(instance, show::leave).await.with_context(saved)?
        }
    };
    Ok(report)
}

/// Shows the cluster's status, or a single storage node's if the options select a node or this machine has no gateway.
#[boxed(?Send)]
pub async fn status(location: &ConfigLocation, connection: &Connection) -> anyhow::Result<Report> {
    let node = if location.config.is_some() || location.prefix.is_some() {
        LocalNode::find(location, connection)?
    } else {
        let cluster =
            async { ctl::run(&connection.client()?, &ctl::Command::Status(location.clone())).await };
        let error = match cluster.await {
            Ok(report) => return Ok(report),
            Err(error) => error,
        };
        if let Some(ClientError::NotAdmin { url, .. }) = error.downcast_ref()
            && let Ok(status) = fetch_status(url, None).await
        {
            return Ok(show::report(&status, show::status(&status)));
        }
        node_without_gateway(location, connection).ok_or(error)?
    };
    Ok(match node.report(&connection.instance, show::status).await? {
        NodeReport::Running(report) => report,
        NodeReport::Stopped(report) => Report { refusal: Some(String::new()), ..report },
    })
}

fn node_without_gateway(location: &ConfigLocation, connection: &Connection) -> Option<LocalNode> {
    let [_, gateway] = config_files(location, &connection.instance).ok()?;
    let is_remote = connection.instance.name().is_none()
        && std::env::var_os("HAYLOFT_ADMIN_URL").is_some_and(|url| !url.is_empty());
    LocalNode::find(location, connection)
        .ok()
        .filter(|node| !is_remote && !is_gateway_set_up(&gateway, &node.config))
}

/// The package installs a default gateway configuration on every machine, so an unedited file counts only if it loads and `node` uses `rpc_secret`.
fn is_gateway_set_up(config: &Path, node: &StorageConfig) -> bool {
    match hayloft_common::text::read_file(config) {
        Ok(text) => {
            text != PACKAGED_GATEWAY || node.rpc_secret().is_some() && GatewayConfig::load(config).is_ok()
        }
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}
