//! `hayloft server`: sets up and runs one machine's daemons in the foreground (`deploy/docs/containers.md`).
//!
//! The first start runs `init` or `join` with the directory as their prefix. Every start then runs the daemons, and keeps the S3 port
//! closed until the declared keys and buckets exist.

mod applied;
mod declared;
mod directory;
pub mod key_file;
mod members;
mod options;
mod provision;
mod rules;
mod volume;
mod warnings;

pub use members::member_tokens;
pub use options::Options;

use crate::client::{Client, ClientError};
use crate::local;
use crate::setup::local_url;
use crate::setup::unattended::{Installed, Settings};
use crate::supervisor::{self, Daemon, Fleet, Stop};
use anyhow::{Context as _, bail};
use applied::Applied;
use declared::{Declared, KEY_VARIABLES};
use futures::future::{FutureExt as _, pending};
use hayloft_common::boxed;
use hayloft_common::config::variables::{self, SUPERVISED};
use hayloft_common::config::{GatewayConfig, StorageConfig};
use hayloft_common::env::{BackOff, Env};
use hayloft_common::errln;
use hayloft_common::installation::Installation;
use members::Members;
use provision::Provisioner;
use std::process::Stdio;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::process::ChildStdin;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use warnings::Warnings;

const STORAGE: &str = "hayloft-storage";
const GATEWAY: &str = "hayloft-gateway";
/// The default directory for certificates, which does not exist in a container.
const PACKAGE_GATEWAY_DIR: &str = "/var/lib/hayloft-gateway";
const JOIN_TOKEN: &str = "HAYLOFT_JOIN_TOKEN";
const RETRY: BackOff = BackOff { first: Duration::from_millis(10), longest: Duration::from_secs(1) };
/// A "Waiting" message is printed after every this many failed attempts.
const REPORT_EVERY: u32 = 20;
/// How long a restarted server waits for provisioning before it opens the S3 port anyway. A disconnected site cannot create keys or
/// buckets, but can still serve reads from its local replicas.
const MAX_S3_OPEN_DELAY: Duration = Duration::from_secs(10);
/// If a daemon exits within this time of its start, the server exits too, so that the container reports the failure.
const MIN_UPTIME: Duration = Duration::from_secs(10);
/// The default `shutdown_grace`. With the gateway's `shutdown_delay`, it leaves the node 4 of the 10 s that Docker allows.
const SHUTDOWN_GRACE: &str = "3s";
/// How often a warning is checked that a command can resolve.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
const RESTART_POLL_INTERVAL: Duration = Duration::from_secs(1);

struct Server<'a> {
    options: &'a Options,
    settings: Settings,
    declared: Declared,
    members: Option<Members>,
    warnings: Warnings,
}

/// Runs until SIGINT or SIGTERM.
#[boxed(?Send)]
pub async fn run(options: &Options) -> anyhow::Result<()> {
    hayloft_common::file::set_private_umask();
    // Install the handlers first, because PID 1 ignores signals that have no handler.
    let mut stop = Stop::new(&[SignalKind::interrupt(), SignalKind::terminate()])?;
    let mistakes = variables::server_warnings();
    warnings::log(&mistakes);
    let mut settings = options.settings()?;
    let members = Members::read(settings.address.as_ref(), options.default_public_port())?;
    settings.name = members.as_ref().map(|members| members.own_name().to_owned()).or(settings.name);
    let declared = Declared::read(options.provision_file().as_deref())?;
    options.console_address()?;
    let _lock = directory::lock(&settings.dir, &settings.data)?;
    volume::check_owners(&settings.dir)?;
    let warnings = Warnings::new(&settings.dir, mistakes);
    let server = Server { options, settings, declared, members, warnings };
    loop {
        let mut fleet = Fleet::new(&Env::real(), None);
        // Closing this pipe opens the gateway's S3 port. It outlives `serve`, so that the port stays closed during shutdown.
        let mut s3_gate = None;
        let outcome = stop.run(Box::pin(server.serve(&mut fleet, &mut s3_gate))).await;
        let stopped = fleet.stop().await;
        match outcome {
            Some(Ok(())) => errln!("Restarting the daemons, as a command has requested."),
            Some(failed) => return failed,
            None => return stopped,
        }
    }
}

/// Whether an error lasts until the operator changes something.
fn is_permanent(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(ClientError::Refused { status, code, .. }) => {
            code == "InvalidBucketName"
                || (*status == hyper::StatusCode::BAD_REQUEST && code == "InvalidRequest")
        }
        other => matches!(other, Some(ClientError::Forbidden { .. })),
    }
}

/// Repeats `attempt` until it succeeds, or fails permanently.
async fn retry<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut failures = 0;
    loop {
        match attempt().await {
            Err(error) if !is_permanent(&error) => {
                failures += 1;
                if failures % REPORT_EVERY == 0 {
                    errln!("Waiting: {error:#}");
                }
                sleep(RETRY.wait(failures.div_ceil(3))).await;
            }
            result => return result,
        }
    }
}

/// Another program on the S3 port would pass for the gateway in [`wait_until_listening`]. The gateway reports all other errors.
fn check_not_in_use(bind: &str) -> anyhow::Result<()> {
    match std::net::TcpListener::bind(bind) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => bail!(
            "cannot listen on {bind}: {error}. Stop the program that uses this port, or choose another with --address"
        ),
        _ => Ok(()),
    }
}

/// Whether a daemon listens on `bind` within [`MAX_S3_OPEN_DELAY`].
async fn wait_until_listening(bind: &str) -> bool {
    let is_open = async || Ok(TcpStream::connect(local::local_dial_addr(bind)).await?);
    tokio::time::timeout(MAX_S3_OPEN_DELAY, retry(is_open)).await.is_ok()
}

impl Server<'_> {
    /// Sets up the machine, then starts and supervises its daemons. Returns on failure, or if a restart is requested.
    async fn serve(&self, fleet: &mut Fleet, s3_gate: &mut Option<ChildStdin>) -> anyhow::Result<()> {
        let mut starting =
            Some(local::mark_starting(&self.settings.dir).context("cannot write to the directory")?);
        let restart_request = self.settings.dir.join(local::RESTART_REQUEST);
        if restart_request.exists() {
            std::fs::remove_file(&restart_request)
                .with_context(|| format!("cannot remove {}", restart_request.display()))?;
        }
        volume::follow_move(&self.settings.dir)?;
        let lost_gateway =
            volume::check_gateway(&self.settings.dir).context("cannot repair the gateway's files")?;
        let is_first_start = self.set_up().await?;
        let (installed, env) = (self.settings.installed()?, Env::real());
        self.warnings.set("gateway", Vec::from_iter(lost_gateway.filter(|_| !installed.has_gateway)));
        volume::record_location(&self.settings.dir);
        self.warnings.set("modes", Vec::from_iter(volume::restrict_modes(&self.settings.dir)));
        if installed.has_gateway {
            check_not_in_use(&self.s3_address()?)?;
        }
        if installed.has_node {
            self.start(fleet, STORAGE, false)?;
        }
        if installed.has_gateway {
            *s3_gate = self.start(fleet, GATEWAY, true)?;
        }
        let (mut hangups, mut started) = (signal(SignalKind::hangup())?, env.now());
        let mut preparing = Box::pin(self.prepare(&installed, is_first_start));
        let mut rechecking = pending().boxed_local();
        let mut gate_timeout = Box::pin(sleep(MAX_S3_OPEN_DELAY));
        let mut is_prepared = false;
        loop {
            tokio::select! { biased;
                (name, exit_message) = fleet.next_exit() => {
                    if s3_gate.is_some() || env.now().saturating_sub(started) < MIN_UPTIME {
                        bail!("{exit_message} Its messages above say why");
                    }
                    errln!("{exit_message} Starting it again.");
                    self.start(fleet, &name, false)?;
                    started = env.now();
                }
                prepared = &mut preparing, if !is_prepared => {
                    is_prepared = true;
                    match prepared {
                        Err(error) if s3_gate.is_some() => return Err(error),
                        Err(error) => self.warnings.set("provisioning", vec![format!("The declarations are not applied: {error:#}")]),
                        Ok(()) => {
                            rechecking = self.recheck(&installed).boxed_local();
                            *s3_gate = None;
                            self.announce(&installed).await?;
                            drop(starting.take());
                        }
                    }
                }
                () = &mut gate_timeout, if s3_gate.is_some() && !is_first_start && !installed.is_founding => {
                    let text = "The declared keys and buckets are not applied yet, but S3 is open. They follow when the cluster allows it: the server's log says why it waits.";
                    self.warnings.set("provisioning", vec![text.to_owned()]);
                    *s3_gate = None;
                    drop(starting.take());
                }
                () = &mut rechecking => rechecking = pending().boxed_local(),
                () = sleep(RESTART_POLL_INTERVAL) => if restart_request.exists() {
                    return Ok(());
                },
                _ = hangups.recv() => fleet.reload(),
            }
        }
    }

    /// Creates, joins or recovers a cluster, unless the machine is already set up. Returns whether this is the first start.
    async fn set_up(&self) -> anyhow::Result<bool> {
        let Installed { has_node, has_gateway, is_founding, .. } = self.settings.installed()?;
        let is_first_start = !has_node && !has_gateway;
        let join_token = options::secret(JOIN_TOKEN);
        if let Ok(Some(token)) = &join_token {
            self.settings.refuse_token_of_another_cluster(token)?;
        }
        if self.settings.no_storage && has_node {
            bail!(
                "--no-storage cannot be used, because this directory has a storage node. Remove the option, or use an empty directory"
            );
        }
        if self.settings.no_storage && is_first_start && matches!(join_token, Ok(None)) {
            bail!(
                "--no-storage needs a cluster to join: set {JOIN_TOKEN} to a token from `hayloft invite NAME --gateway`"
            );
        }
        if !is_first_start {
            self.settings.check_ignored_disks()?;
            self.warnings.set("recovery key", Vec::from_iter(self.settings.check_supplied_key()?));
        }
        if has_gateway {
            return Ok(false);
        }
        // A supplied recovery key never creates a cluster.
        let would_found = !is_founding && self.members.as_ref().is_none_or(Members::is_founder);
        if is_first_start
            && matches!(join_token, Ok(None))
            && (self.settings.can_recover_from_disks()? || would_found && self.settings.has_recovery_key())
        {
            Box::pin(self.settings.recover()).await?;
            return Ok(false);
        }
        let token = match (join_token, &self.members) {
            (Ok(None), Some(members)) if !is_founding && members.must_join(&self.settings).await => {
                let token = async || members.token(&self.settings).await;
                // A founder that has lost only its gateway has no invitation, and starts without one.
                if has_node && members.is_founder() { token().await.ok() } else { Some(retry(token).await?) }
            }
            // The node has already joined, so its token file may have been deleted.
            (Err(_), _) if has_node => None,
            (token, _) => token?,
        };
        match token {
            Some(token) if !(has_node && is_founding) => match self.settings.join(token).await {
                // A node that stores data must start, even if its token is no longer valid.
                Err(error) if has_node => {
                    self.warnings.set("token", vec![format!("{JOIN_TOKEN} is ignored: {error:#}")]);
                }
                joined => joined?,
            },
            _ if is_first_start || is_founding => self.settings.init()?,
            _ => {}
        }
        Ok(is_first_start)
    }

    fn s3_address(&self) -> anyhow::Result<String> {
        let configured = self.gateway_config()?.s3_api.api_bind_addr;
        Ok(self.options.s3_address()?.map_or(configured, |address| address.to_string()))
    }

    fn start(&self, fleet: &mut Fleet, program: &str, is_gated: bool) -> anyhow::Result<Option<ChildStdin>> {
        let (dir, is_gateway) = (&self.settings.dir, program == GATEWAY);
        let config = dir.join(if is_gateway { local::GATEWAY_CONFIG } else { local::STORAGE_CONFIG });
        let mut command = supervisor::command(program, &config)?;
        command
            .env(SUPERVISED, "1")
            .stdin(if is_gated { Stdio::piped() } else { Stdio::null() })
            .args(is_gated.then_some("--hold"));
        let secrets = KEY_VARIABLES.map(|(_, secret)| secret);
        for name in secrets.into_iter().chain([JOIN_TOKEN, crate::recovery_key::VARIABLE]) {
            command.env_remove(name);
        }
        // A node's warnings are visible to the other hosts, so it gets them only if there is no gateway.
        if is_gateway || !dir.join(local::GATEWAY_CONFIG).exists() {
            command.env(hayloft_common::warnings::FILE_VARIABLE, &self.warnings.file);
        }
        if is_gateway {
            let loaded = GatewayConfig::open(&config)?;
            if !loaded.is_set("shutdown_grace") {
                command.env("HAYLOFT_SHUTDOWN_GRACE", SHUTDOWN_GRACE);
            }
            if let Some(origins) = options::minio_cors_origins()
                && !loaded.is_set("s3_api.cors_allow_origins")
            {
                command.env("HAYLOFT_S3_API_CORS_ALLOW_ORIGINS", origins);
            }
            fleet.allow_draining(loaded.config.shutdown_delay + loaded.config.shutdown_grace);
            let addresses = [
                ("HAYLOFT_S3_API_API_BIND_ADDR", self.options.s3_address()?),
                ("HAYLOFT_CONSOLE_BIND_ADDR", self.options.console_address()?),
            ];
            command
                .envs(addresses.into_iter().filter_map(|(name, address)| Some((name, address?.to_string()))));
            let acme_state_dir = loaded.config.s3_api.acme_state_dir;
            if let Ok(relative) = acme_state_dir.strip_prefix(PACKAGE_GATEWAY_DIR) {
                command
                    .env("HAYLOFT_S3_API_ACME_STATE_DIR", dir.join(&PACKAGE_GATEWAY_DIR[1..]).join(relative));
            }
            command.env("HAYLOFT_RECOVERY_KEY_FILE", dir.join(local::RECOVERY_KEY));
        } else {
            if let Some(address) = &self.settings.address {
                let port = self.options.default_public_port();
                command.env("HAYLOFT_RPC_PUBLIC_ADDR", address.with_default_port(port));
            }
            // Pass this variable only to the gateway, because both daemons would otherwise try to bind the same admin port.
            if dir.join(local::GATEWAY_CONFIG).exists() {
                command.env_remove("HAYLOFT_ADMIN_API_BIND_ADDR");
            }
            command.envs(
                options::variable("HAYLOFT_NODE_ADMIN_ADDRESS")
                    .map(|bind| ("HAYLOFT_ADMIN_API_BIND_ADDR", bind)),
            );
        }
        fleet.start(Daemon { name: program.to_owned(), config, log: None, is_gateway }, &mut command)
    }

    fn gateway_config(&self) -> anyhow::Result<GatewayConfig> {
        Ok(GatewayConfig::open(&self.settings.dir.join(local::GATEWAY_CONFIG))?.config)
    }

    fn client(&self) -> anyhow::Result<Client> {
        let admin = self.gateway_config()?.admin;
        let bind = admin
            .api_bind_addr
            .as_deref()
            .context("the gateway has no admin port: set admin.api_bind_addr")?;
        Ok(Client::new(&local_url(bind), admin.admin_token(), None)?)
    }

    /// Applies the first layout, forms the cluster from the declared members, and applies the declared keys and buckets.
    async fn prepare(&self, installed: &Installed, is_first_start: bool) -> anyhow::Result<()> {
        if installed.has_gateway {
            self.warnings.set("declarations", self.declared.warnings());
            let client = self.client()?;
            retry(async || self.settings.take_over().await).await?;
            retry(async || self.settings.apply_first_layout(&client).await).await?;
            if let Some(members) = &self.members {
                retry(async || members.assemble(&client, &self.settings).await).await?;
            }
            self.provision(&client, installed, is_first_start).await?;
        } else if !(self.declared.keys.is_empty() && self.declared.buckets.is_empty()) {
            let text = "The declared keys and buckets are not created, because this machine has no gateway.";
            self.warnings.set("declarations", vec![text.to_owned()]);
        }
        // After a failure, `recheck` tries again.
        _ = self.check_settings(installed).await;
        Ok(())
    }

    async fn provision(
        &self,
        client: &Client,
        installed: &Installed,
        is_first_start: bool,
    ) -> anyhow::Result<()> {
        let (earlier, trusts_unrecorded) =
            (&Applied::load(&self.settings.dir)?, installed.is_only_gateway && !is_first_start);
        let (rules, mut warnings) = match &self.declared.rules {
            Some(declared) => {
                let earlier = (!is_first_start).then_some(&earlier.rules);
                let rules =
                    rules::Rules { client, declared, earlier, missing: std::cell::RefCell::default() };
                retry(async || rules.apply().await).await?
            }
            None => Default::default(),
        };
        let provisioner =
            Provisioner { client, earlier, trusts_unrecorded, warnings: std::cell::RefCell::default() };
        let applied = Applied { rules, ..retry(async || provisioner.apply(&self.declared).await).await? };
        warnings.extend(provisioner.warnings.into_inner());
        // A server on a full disk must start, so that data can be deleted.
        if applied != *earlier
            && let Err(error) = applied.save(&self.settings.dir)
        {
            warnings.push(format!("The declared secrets cannot be recorded, so the next start applies them again. The cause: {error}."));
        }
        self.warnings.set("provisioning", warnings);
        Ok(())
    }

    /// Updates the warnings that a command can resolve. Returns how many there are.
    async fn check_settings(&self, installed: &Installed) -> anyhow::Result<usize> {
        let mut found = warnings::without_effect(&self.settings, installed)?;
        if installed.has_gateway {
            found.extend(self.settings.check_lost_gateway()?);
            found.extend(
                provision::leftovers(&self.client()?, &self.declared, &Applied::load(&self.settings.dir)?)
                    .await?,
            );
        }
        let count = found.len();
        self.warnings.set("settings", found);
        Ok(count)
    }

    /// Runs until those warnings are resolved. After an error, they stay as they are.
    async fn recheck(&self, installed: &Installed) {
        while !matches!(self.check_settings(installed).await, Ok(0)) {
            sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn announce(&self, installed: &Installed) -> anyhow::Result<()> {
        let dir = &self.settings.dir;
        if !installed.has_gateway {
            let admin = StorageConfig::open(&dir.join(local::STORAGE_CONFIG))?.config.admin;
            if let Some(bind) = &admin.api_bind_addr
                && !wait_until_listening(bind).await
            {
                errln!("Warning: the storage node is not up yet: see its messages.");
                return Ok(());
            }
            errln!(
                "Hayloft runs as the storage node {}. Manage the cluster on a gateway's machine.",
                installed.name
            );
            return Ok(());
        }
        let (config, s3) = (self.gateway_config()?, self.s3_address()?);
        if !wait_until_listening(&s3).await {
            errln!("Warning: S3 is not open yet: see the gateway's messages.");
            return Ok(());
        }
        let console = self.options.console_address()?.map(|address| address.to_string());
        let console = console.or(config.console.bind_addr).or(config.admin.api_bind_addr).unwrap_or_default();
        errln!("Hayloft is ready as {}: S3 on {s3}, and the console on {console}.", installed.name);
        errln!("Sign in to the console with `{}hayloft sign-in`.", Installation::of(true).command_prefix());
        if installed.is_founding && self.declared.keys.is_empty() {
            errln!("Create a bucket and its key with `hayloft bucket create NAME --with-key`.");
        }
        if dir.join(local::RECOVERY_KEY).exists() {
            errln!("The data is encrypted. Save the recovery key elsewhere: `hayloft recovery-key export`.");
        }
        if std::process::id() != 1 {
            errln!("Commands find this server with {}={}.", local::VARIABLE, dir.display());
        }
        Ok(())
    }
}
