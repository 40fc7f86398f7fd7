//! The CLI's administration commands. Each one parses its options and calls the admin API.
//!
//! Each command returns a [`Report`]: the gateway's unmodified response, and a human-readable version.

mod accept;
mod activity;
mod apply;
mod bucket;
mod bucket_key;
mod bucket_text;
mod consent;
mod document;
mod encryption;
mod events;
mod feed;
mod find;
mod import;
mod key;
mod layout;
mod layout_choose;
mod layout_export;
mod layout_init;
mod layout_routes;
mod layout_text;
pub(crate) mod machines;
pub(crate) mod member_token;
mod node;
mod operate;
mod origin;
pub mod plan;
mod pool;
mod progress;
mod protect;
mod provision;
mod recovery_points;
mod remove;
mod replica;
mod replicate;
pub(crate) mod report;
mod restore;
mod review;
mod setting;
mod sign_in;
mod signatures;
mod signer;
mod snapshot;
pub(crate) mod space;
mod status;
mod status_bandwidth;
pub mod table;
mod target;
mod token;
mod trust;

pub(crate) use apply::round_down_to_three_digits;
use hayloft_common::boxed;
pub(crate) use layout::set_capacity;
pub use report::Report;
pub(crate) use signer::Signer;
pub use status::ConfigLocation;
use table::printable;

use crate::client::{Client, ClientError};
use crate::cluster_file::ClusterFile;
use crate::instance::{self, Instance};
use crate::local;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use hayloft_common::config::{EnvVars, GatewayConfig, Secret, StorageConfig, read_secret_file};
use std::path::{Path, PathBuf};

/// The admin API's address if none is configured.
const DEFAULT_URL: &str = "http://127.0.0.1:3903";
/// Where the OS package stores the admin token of the gateway at [`DEFAULT_URL`].
const DEFAULT_TOKEN_FILE: &str = "/etc/hayloft/admin_token";

/// How to reach the cluster.
#[derive(Args, Debug, Default)]
pub struct Connection {
    /// On a machine that belongs to several clusters: which one to set up or use. Each has its own users, ports and files
    #[arg(long, global = true, value_name = "NAME", default_value = instance::DEFAULT, hide_default_value = true)]
    pub instance: Instance,
    /// Admin API of a gateway, as http://HOST:PORT or https://HOST [env: HAYLOFT_ADMIN_URL] [default:
    /// http://127.0.0.1:3903]
    #[arg(long, global = true, value_name = "URL")]
    pub admin_url: Option<String>,
    /// Admin token. Other users can see it in the process list, so prefer a file [env: HAYLOFT_ADMIN_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN", conflicts_with = "admin_token_file")]
    pub admin_token: Option<String>,
    /// File that holds the admin token; must not be readable by others [env: HAYLOFT_ADMIN_TOKEN_FILE] [default: /etc/hayloft/admin_token,
    /// for the default address only]
    #[arg(long, global = true, value_name = "FILE")]
    pub admin_token_file: Option<PathBuf>,
    /// PEM file with a private CA or a self-signed certificate that this command trusts for https://, in addition to the
    /// system's CAs [env: HAYLOFT_CA_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
    /// Read the address and token from a JSON file written by `hayloft dev`
    #[arg(long, global = true, value_name = "FILE")]
    pub cluster: Option<PathBuf>,
    /// Print JSON, in the format of the admin API
    // A string rather than a flag, because `dev` has an option of this name that takes a file.
    #[arg(long, global = true, num_args = 0, default_missing_value = "stdout")]
    pub json: Option<String>,
}

impl Connection {
    /// The file of additional trusted certificates, from the option or else the environment.
    pub fn ca_cert(&self) -> Option<PathBuf> {
        let variable = std::env::var_os("HAYLOFT_CA_CERT").filter(|value| !value.is_empty());
        self.ca_cert.clone().or(variable.map(PathBuf::from))
    }

    /// Creates a client. The options take precedence, then the cluster file, the environment, and this machine's server.
    pub fn client(&self) -> anyhow::Result<Client> {
        let mut client = self.find_client()?;
        client.instance = self.instance.clone();
        Ok(client)
    }

    fn find_client(&self) -> anyhow::Result<Client> {
        // With `--instance`, ignore the `HAYLOFT_ADMIN_*` environment variables, because they may refer to a different cluster.
        let uses_named_instance = self.instance.name().is_some() && self.admin_url.is_none();
        let variable =
            |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty() && !uses_named_instance);
        let (url, token) = self.resolve(&variable)?;
        let ca_cert = self.ca_cert();
        let is_local =
            self.admin_url.is_none() && self.cluster.is_none() && variable("HAYLOFT_ADMIN_URL").is_none();
        if is_local {
            let (root, files) = (local::root(None), local::config_files(None, &self.instance)?);
            // A user who cannot read the package's files may still have a token for the default address.
            let has_gateway = || {
                files[1].exists()
                    && GatewayConfig::load(&files[1]).is_ok_and(|config| config.admin.admin_token().is_some())
            };
            if root != Path::new("/") || uses_named_instance || has_gateway() {
                local::await_start(&root);
                return server_client(&root, files, token.as_ref());
            }
        }
        let local_token = || match self.instance.name() {
            Some(_) => Err("the token of --instance is not sent to --admin-url".to_owned()),
            None => default_token(&url, Path::new(DEFAULT_TOKEN_FILE)),
        };
        let mut client = match token.map_or_else(local_token, Ok) {
            Ok(token) => Client::new(&url, Some(&token), ca_cert.as_deref())?,
            // A missing token is not an error yet, because `hayloft health` needs none.
            Err(reason) => Client::new(&url, None, ca_cert.as_deref())?.without_token_because(reason),
        };
        client.s3_url = match &self.cluster {
            Some(file) => ClusterFile::read(file)?.s3.endpoints.into_iter().next(),
            None if is_local => GatewayConfig::open(&Path::new("/").join(local::GATEWAY_CONFIG))
                .ok()
                .map(|gateway| s3_url(&gateway.config)),
            None => None,
        };
        Ok(client)
    }

    /// Resolves the admin URL and token from the options, then the cluster file, then the environment.
    fn resolve(&self, env: EnvVars<'_>) -> anyhow::Result<(String, Option<Secret>)> {
        let cluster = self.cluster.as_deref().map(ClusterFile::read).transpose()?;
        let url = self
            .admin_url
            .clone()
            .or_else(|| cluster.as_ref().map(|cluster| cluster.admin.url.clone()))
            .or_else(|| env("HAYLOFT_ADMIN_URL"))
            .unwrap_or_else(|| DEFAULT_URL.to_owned());
        let token = if let Some(token) = &self.admin_token {
            Some(token.trim().to_owned())
        } else if let Some(path) = &self.admin_token_file {
            Some(read_secret_file(path, false)?)
        } else if let Some(cluster) = cluster {
            Some(cluster.admin.token)
        } else if let Some(token) = env("HAYLOFT_ADMIN_TOKEN") {
            Some(token.trim().to_owned())
        } else if let Some(path) = env("HAYLOFT_ADMIN_TOKEN_FILE") {
            Some(read_secret_file(Path::new(&path), false)?)
        } else {
            None
        };
        Ok((url, token.map(Secret::new)))
    }
}

/// Creates a client from the configuration files under `dir`. It connects to the local gateway, or to the storage node if the machine has
/// no gateway.
fn server_client(
    dir: &Path,
    [storage, gateway]: [PathBuf; 2],
    token: Option<&Secret>,
) -> anyhow::Result<Client> {
    let url = |bind: Option<&str>| {
        bind.map(|bind| format!("http://{}", local::local_dial_addr(bind)))
            .context("the server has no admin port: set admin.api_bind_addr")
    };
    let unreadable =
        || format!("cannot read {}: run this command as the server's user, or with sudo", gateway.display());
    if gateway.try_exists().with_context(unreadable)? {
        let config = GatewayConfig::load(&gateway)?;
        let token = token.or(config.admin.admin_token());
        let mut client = Client::new(&url(config.admin.api_bind_addr.as_deref())?, token, None)?;
        client.s3_url = Some(s3_url(&config));
        return Ok(client);
    }
    anyhow::ensure!(
        storage.exists(),
        "no server has been set up in {} yet. If it is joining, it waits until the inviting machine's port is reachable: see its log",
        dir.display()
    );
    let mut client =
        Client::new(&url(StorageConfig::open(&storage)?.config.admin.api_bind_addr.as_deref())?, None, None)?;
    client.is_storage_node = true;
    Ok(client)
}

fn s3_url(config: &GatewayConfig) -> String {
    let s3 = &config.s3_api;
    let address = local::local_dial_addr(&s3.api_bind_addr);
    let port = address.rsplit(':').next().unwrap_or_default();
    let acme_url = s3.acme_names.first().map(|name| format!("https://{name}:{port}"));
    let scheme = if s3.tls_cert.is_some() { "https" } else { "http" };
    s3.public_url.clone().or(acme_url).unwrap_or_else(|| format!("{scheme}://{address}"))
}

/// The token of this machine's gateway, or why there is none. It is never sent to another address.
fn default_token(url: &str, file: &Path) -> Result<Secret, String> {
    if ![DEFAULT_URL, "http://localhost:3903", "http://[::1]:3903"].contains(&url.trim_end_matches('/')) {
        return Err(format!("{} is used only for {DEFAULT_URL}", file.display()));
    }
    read_secret_file(file, false).map(Secret::new).map_err(|error| error.to_string())
}

/// Commands that use a cluster's admin API.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show what the data and the service survive, and what needs attention
    #[command(
        after_help = "On a machine without a gateway, or with --config or --dir, it shows this machine's storage node: its space, \
        traffic, disks and connections.",
        mut_arg("details", |flag| flag.hide(false))
    )]
    Status(ConfigLocation),
    /// Check one gateway or storage node. Fails if it cannot serve requests; with --strict, if anything needs attention
    #[command(
        after_help = "Without --strict, a degraded cluster that still serves every request is a success.\n\n\
        Examples:\n  hayloft health --strict || mail -s 'Hayloft has a problem' anna@example.org\n  \
        hayloft health --quiet    # a liveness check"
    )]
    Health(Health),
    /// Accept a standing risk, or acknowledge an incident such as a mass deletion. Its warning is hidden until it changes
    #[command(after_help = "Example:\n  hayloft accept 4f2a9c")]
    Accept(accept::Accept),
    /// Show what happened in the last 30 days, and who changed what
    Events(events::EventOptions),
    /// Invite a machine: print the command with which it joins the cluster
    #[command(
        after_help = "Examples:\n  hayloft invite lyon\n  hayloft invite lyon nantes --apply\n  hayloft invite nice --gateway\n  hayloft invite vps --bridge"
    )]
    Invite(machines::Invite),
    /// Cut a machine off from the cluster for good, or cancel an unused invitation. Removing a gateway rotates the keys and starts a review
    #[command(
        after_help = "Examples:\n  hayloft remove lyon --yes\n  hayloft remove lyon --force --yes --pause-clients    # a stolen gateway"
    )]
    Remove(remove::Remove),
    /// List and confirm what a removed gateway could have left behind: targets, rules, keys, tokens and machines
    #[command(
        after_help = "Examples:\n  hayloft review\n  hayloft review confirm target/offsite lifecycle/photos"
    )]
    Review {
        #[command(subcommand)]
        command: Option<review::ReviewCommand>,
    },
    /// After an upgrade from 0.3, accept only layouts that a gateway has signed; needs the recovery key, and cannot be undone
    #[command(
        after_help = "Without --yes, it shows the gateways and the layout that it makes final.\n\nExample:\n  hayloft require-signatures --yes"
    )]
    RequireSignatures(signatures::RequireSignatures),
    /// List the machines of the cluster and the open invitations
    Machines,
    /// Show whether the cluster is encrypted, the progress of a key change, and which nodes sent rejected rows
    Encryption(encryption::Encryption),
    /// Encrypt an existing cluster while it runs; needs the recovery key, and cannot be undone
    #[command(after_help = "It is safe to interrupt and to repeat.\n\nExample:\n  hayloft encrypt --yes")]
    Encrypt(encryption::KeyChange),
    /// Rotate the encryption keys; needs the recovery key. It re-encrypts the metadata, and rewrites no blocks
    #[command(
        after_help = "It is safe to interrupt: `hayloft encryption --wait` waits again. Repeating it starts another generation.\n\nExample:\n  hayloft rotate --yes"
    )]
    Rotate(encryption::KeyChange),
    /// Manage the cluster layout: zones, capacities and the replication factor
    #[command(
        subcommand,
        after_help = "Examples:\n  hayloft layout assign nas cellar -z home -c 2T\n  hayloft layout show\n  \
            hayloft layout apply --version 3\n  hayloft layout wait"
    )]
    Layout(layout::LayoutCommand),
    /// Replace or forget a storage node
    #[command(subcommand, after_help = "Example:\n  hayloft node replace old-nas new-nas --apply")]
    Node(node::NodeCommand),
    /// Start a repair on one node or on all
    Repair(operate::Repair),
    /// Inspect and tune background workers
    #[command(subcommand)]
    Worker(operate::WorkerCommand),
    /// Inspect, retry or purge blocks with resync errors
    #[command(subcommand)]
    Block(operate::BlockCommand),
    /// Snapshot or recover the metadata of storage nodes
    #[command(subcommand)]
    Meta(operate::MetaCommand),
    /// List, turn on, take or release the daily states that each node keeps against ransomware and mistakes
    #[command(after_help = "Examples:\n  hayloft recovery-points\n  hayloft recovery-points enable\n  \
            hayloft recovery-points release --older-than 3d --node lyon --yes")]
    RecoveryPoints {
        #[command(subcommand)]
        command: Option<recovery_points::RecoveryCommand>,
    },
    /// Check all stored data for missing or orphaned entries
    Verify(operate::Verify),
    /// Manage access keys
    #[command(
        subcommand,
        after_help = "Examples:\n  hayloft key create backup\n  hayloft key info backup --show-secret\n  \
            hayloft bucket allow photos --read --write --key backup"
    )]
    Key(key::KeyCommand),
    /// Make the cluster match a provision file of keys, trusts, buckets, rights and rules. It deletes no key, bucket or object
    #[command(
        after_help = "Examples:\n  hayloft apply hayloft.toml --dry-run\n  hayloft apply hayloft.toml --revoke"
    )]
    Apply(provision::Apply),
    /// Print the cluster's keys, trusts, buckets, rights and rules as a provision file, without secrets
    #[command(after_help = "Example:\n  hayloft dump > hayloft.toml")]
    Dump,
    /// Print a link that signs in to the console. It works once, for 15 minutes
    SignIn(sign_in::SignIn),
    /// Manage tokens for the admin API and the console
    #[command(
        subcommand,
        alias = "admin-token",
        after_help = "Examples:\n  hayloft token create prometheus --scope Metrics\n  \
            hayloft token create anna --expires-in 30d\n  hayloft token delete anna --yes"
    )]
    Token(token::TokenCommand),
    /// Manage buckets, their settings and access to them
    #[command(
        subcommand,
        after_help = "Examples:\n  hayloft bucket create photos --with-key\n  hayloft bucket allow photos --read --write --key phone\n  \
            hayloft bucket create backups --protect 30d\n  hayloft bucket set-quotas photos --max-size 500GB"
    )]
    Bucket(bucket::BucketCommand),
    /// Manage the webhooks and S3 stores that receive notifications, health alerts and replicas
    #[command(
        subcommand,
        after_help = "Examples:\n  hayloft target add thumbs --webhook https://app.example.org/hook --bucket photos\n  \
            hayloft target add phone --webhook https://ntfy.example.org/hayloft --format text --alerts\n  \
            hayloft target add offsite --url https://s3.example.net --key ID --secret-file secret --bucket photos"
    )]
    Target(target::TargetCommand),
    /// Import keys, permissions and buckets from another store; a dry run without --yes
    #[command(
        subcommand,
        after_help = "Examples:\n  hayloft import garage --token-file garage.token\n  \
            hayloft import garage --token-file garage.token --fill-from http://old:3900 --region garage --yes\n  \
            hayloft import minio exported/ --fill-from https://minio.example.org --yes"
    )]
    Import(import::ImportCommand),
}

#[boxed(?Send)]
pub async fn run(client: &Client, command: &Command) -> anyhow::Result<Report> {
    let report = dispatch(client, command).await;
    if let Ok(report) = &report {
        client.warnings.mark_shown_in(&report.text);
    }
    client.warnings.print_unshown();
    report
}

#[boxed(?Send)]
async fn dispatch(client: &Client, command: &Command) -> anyhow::Result<Report> {
    match command {
        _ if client.is_storage_node && !matches!(command, Command::Health(_)) => {
            anyhow::bail!("this machine runs only a storage node: run this command on a gateway's machine")
        }
        Command::Status(options) => status::run(client, options.details).await,
        Command::Accept(options) => accept::run(client, options).await,
        Command::Health(options) => health(client, options).await,
        Command::Events(options) => events::run(client, options).await,
        Command::Invite(options) => machines::invite(client, options).await,
        Command::Remove(options) => remove::remove(client, options).await,
        Command::Review { command } => review::run(client, command.as_ref()).await,
        Command::RequireSignatures(options) => signatures::run(client, options).await,
        Command::Machines => machines::list(client).await,
        Command::Encryption(options) => encryption::state(client, options).await,
        Command::Encrypt(options) => encryption::encrypt(client, options).await,
        Command::Rotate(options) => encryption::rotate(client, options).await,
        Command::Layout(command) => layout::run(client, command).await,
        Command::Node(command) => node::run(client, command).await,
        Command::Repair(repair) => operate::repair(client, repair).await,
        Command::Worker(command) => operate::worker(client, command).await,
        Command::Block(command) => operate::block(client, command).await,
        Command::Meta(command) => operate::meta(client, command).await,
        Command::RecoveryPoints { command } => recovery_points::run(client, command.as_ref()).await,
        Command::Verify(verify) => operate::verify(client, verify).await,
        Command::Key(command) => key::run(client, command).await,
        Command::Apply(options) => provision::apply(client, options).await,
        Command::Dump => provision::dump(client).await,
        Command::SignIn(options) => sign_in::run(client, options).await,
        Command::Token(command) => token::run(client, command).await,
        Command::Bucket(command) => bucket::run(client, command).await,
        Command::Target(command) => target::run(client, command).await,
        Command::Import(command) => import::run(client, command).await,
    }
}

/// Options of `hayloft health`.
#[derive(Args, Debug)]
pub struct Health {
    /// Print nothing; report only through the exit code
    #[arg(short, long)]
    quiet: bool,
    /// Also fail while anything needs attention, such as a node that is down or a mass deletion; needs a gateway and a token
    #[arg(long)]
    strict: bool,
}

async fn health(client: &Client, options: &Health) -> anyhow::Result<Report> {
    // Request the detailed health first, because that request refreshes the `/health` response. The request fails on a storage node or
    // without a token, which is an error only with `--strict`.
    let details = client.cluster_health().await;
    let (status, body) = client.health().await?;
    let details = match details {
        Err(error) if options.strict && !matches!(error, ClientError::InvalidJson { .. }) => {
            return Err(error.into());
        }
        details => details.ok(),
    };
    let healthy = status.is_success();
    let json = serde_json::json!({
        "healthy": healthy, "status": status.as_u16(), "says": body,
        "problems": details.as_ref().map(|health| &health.problems), "health": details,
    });
    let problems = details.as_ref().map_or_default(status::problems);
    let should_fail = !healthy || options.strict && details.as_ref().is_some_and(status::needs_attention);
    if options.quiet {
        return Ok(Report { json, text: String::new(), refusal: should_fail.then(String::new) });
    }
    let verdict = details.as_ref().map(status::verdict).or_else(|| healthy.then(|| body.clone()));
    let text = verdict.map_or_default(|verdict| format!("{}\n", printable(&verdict))) + &problems;
    let refusal = should_fail.then(|| match &details {
        Some(_) if healthy => "the cluster needs attention".to_owned(),
        _ => format!("{} answers {status}: {}", client.url(), printable(&body)),
    });
    Ok(Report { json, text, refusal })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_token_is_only_for_the_local_gateway() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("admin_token");
        assert!(default_token(DEFAULT_URL, &file).unwrap_err().contains("cannot read"));
        std::fs::write(&file, "secret\n").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(default_token(DEFAULT_URL, &file).unwrap().expose(), "secret");
        for url in ["http://gateway.example:3903", "http://127.0.0.1:4000", "http://127.0.0.1:3903@a.example"]
        {
            assert!(default_token(url, &file).is_err(), "{url}");
        }
    }

    #[test]
    fn precedence_is_options_then_cluster_file_then_environment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.json");
        let cluster = serde_json::json!({
            "s3": {"endpoints": [], "region": "r", "access_key": "k", "secret_key": "s", "bucket": "b"},
            "admin": {"url": "http://file:1", "token": "file"}, "processes": [], "config": {},
        });
        std::fs::write(&file, cluster.to_string()).unwrap();
        let env = |name: &str| match name {
            "HAYLOFT_ADMIN_URL" => Some("http://env:1".to_owned()),
            "HAYLOFT_ADMIN_TOKEN" => Some("env".to_owned()),
            _ => None,
        };
        let check = |connection: &Connection, env: EnvVars<'_>, url: &str, token: Option<&str>| {
            let (found_url, found) = connection.resolve(env).unwrap();
            assert_eq!((found_url.as_str(), found.as_ref().map(Secret::expose)), (url, token));
        };
        let mut connection = Connection::default();
        check(&connection, &|_| None, DEFAULT_URL, None);
        check(&connection, &env, "http://env:1", Some("env"));
        connection.cluster = Some(file);
        check(&connection, &env, "http://file:1", Some("file"));
        connection.admin_url = Some("http://option:1".into());
        connection.admin_token = Some("option".into());
        check(&connection, &env, "http://option:1", Some("option"));
    }
}
