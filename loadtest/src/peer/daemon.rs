//! Starts, monitors and stops the daemon processes of a store.

use crate::client::{Payload, S3, Settings};
use crate::cluster::{is_running, kill_now, terminate};
use anyhow::{Context as _, Result, bail};
use hayloft_common::env::Env;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long a store may take to come up.
pub(crate) const START_LIMIT: Duration = Duration::from_mins(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The object that [`wait_until_usable`] leaves in the bucket.
pub(crate) const PROBE_KEY: &str = "usable";

/// A daemon: how to start it, and its process.
pub(crate) struct Daemon {
    /// Such as `gateway dc1a`.
    pub(crate) name: String,
    /// The index of the host that runs the daemon.
    pub(crate) host: usize,
    /// The command prefix that runs a program on that host.
    command_prefix: Vec<String>,
    pub(crate) program: PathBuf,
    arguments: Vec<String>,
    variables: Vec<(&'static str, String)>,
    log: PathBuf,
    child: Option<Child>,
}

impl Daemon {
    /// A daemon on host 0, this machine itself, that writes its output to `log`.
    pub(crate) fn new(name: impl Into<String>, program: &Path, arguments: Vec<String>, log: PathBuf) -> Self {
        Self {
            name: name.into(),
            host: 0,
            command_prefix: Vec::new(),
            program: program.to_owned(),
            arguments,
            variables: Vec::new(),
            log,
            child: None,
        }
    }

    /// Places the daemon on another host, whose command prefix is `command_prefix`.
    pub(crate) fn on(mut self, host: usize, command_prefix: Vec<String>) -> Self {
        (self.host, self.command_prefix) = (host, command_prefix);
        self
    }

    /// Sets the daemon's environment variables.
    pub(crate) fn with(mut self, variables: Vec<(&'static str, String)>) -> Self {
        self.variables = variables;
        self
    }

    /// Starts the daemon unless it is already running.
    pub(crate) fn start(&mut self) -> Result<()> {
        if self.pid().is_some_and(is_running) {
            return Ok(());
        }
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("cannot open {}", self.log.display()))?;
        let mut command = command(&self.command_prefix, &self.program);
        command.args(&self.arguments).envs(self.variables.iter().map(|(name, value)| (name, value)));
        let child = command.stdout(log.try_clone()?).stderr(log).spawn();
        self.child = Some(child.with_context(|| format!("cannot start {}", self.program.display()))?);
        Ok(())
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Fails if the daemon has exited unexpectedly.
    pub(crate) fn check(&mut self) -> Result<()> {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait()?
        {
            bail!("{} ended with {status}; see {}", self.name, self.log.display());
        }
        Ok(())
    }

    /// Stops the daemon gracefully, and waits until it has exited.
    pub(crate) async fn end(&mut self) -> Result<()> {
        let Some(child) = &mut self.child else { return Ok(()) };
        terminate(child.id())?;
        let ended = async {
            while child.try_wait()?.is_none() {
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
            Ok::<_, std::io::Error>(())
        };
        let ended = tokio::time::timeout(START_LIMIT, ended).await;
        ended.with_context(|| format!("{} did not exit after SIGTERM", self.name))??;
        self.child = None;
        Ok(())
    }

    pub(crate) fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            kill_now(child.id())?;
            child.wait()?;
        }
        Ok(())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // Ignore errors, because the process may have exited already. In `wan`, removing the network namespace kills any leftover
            // processes.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Sends SIGTERM to all daemons, and kills those that have not exited after 10 seconds.
pub(crate) async fn stop(mut daemons: Vec<Daemon>) -> Result<()> {
    for daemon in &daemons {
        if let Some(pid) = daemon.pid() {
            terminate(pid)?;
        }
    }
    let mut waited = Duration::ZERO;
    let running = |daemon: &mut Daemon| matches!(daemon.child.as_mut().map(Child::try_wait), Some(Ok(None)));
    while daemons.iter_mut().any(running) && waited < Duration::from_secs(10) {
        tokio::time::sleep(POLL_INTERVAL).await;
        waited += POLL_INTERVAL;
    }
    Ok(())
}

/// Retries `step` until it succeeds. Fails if a daemon exits, or with the step's last error after [`START_LIMIT`].
pub(crate) async fn wait(
    daemons: &mut [Daemon],
    what: &str,
    mut step: impl AsyncFnMut() -> Result<()>,
) -> Result<()> {
    let mut last = None;
    let attempts = async {
        loop {
            daemons.iter_mut().try_for_each(Daemon::check)?;
            match step().await {
                Ok(()) => return Ok(()),
                Err(error) => last = Some(error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if let Ok(result) = tokio::time::timeout(START_LIMIT, attempts).await {
        return result;
    }
    let error = last.unwrap_or_else(|| anyhow::anyhow!("no answer"));
    Err(error.context(format!("waited {START_LIMIT:?} for {what}")))
}

/// A command that runs `program` with the host's command prefix `command_prefix`.
pub(crate) fn command(command_prefix: &[String], program: &Path) -> Command {
    let mut command = match command_prefix {
        [] => Command::new(program),
        [first, rest @ ..] => {
            let mut command = Command::new(first);
            command.args(rest).arg(program);
            command
        }
    };
    command.stdin(Stdio::null());
    command
}

/// Waits until every endpoint of a store can write and read an object.
pub(crate) async fn wait_until_usable(env: &Env, daemons: &mut [Daemon], settings: &Settings) -> Result<()> {
    let s3 = S3::new(env.clone(), settings)?.with_timeout(Duration::from_secs(10));
    wait(daemons, "the store to be usable", async || {
        for endpoint in 0..s3.endpoints() {
            let s3 = s3.pinned(endpoint);
            s3.put(PROBE_KEY, Payload::Bytes("yes".into()), &[]).await?;
            s3.get(PROBE_KEY, |_| Ok(None)).await?;
        }
        Ok(())
    })
    .await
}

/// Runs a command to completion, and returns its standard output.
pub(crate) async fn output(command: Command) -> Result<String> {
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(Duration::from_mins(1), command.kill_on_drop(true).output());
    let output = output.await.with_context(|| format!("{command:?} did not end within a minute"))?;
    let output =
        output.with_context(|| format!("cannot start {}", command.as_std().get_program().display()))?;
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        bail!("{command:?} failed: {}", String::from_utf8_lossy(&text).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Writes a file that only its owner reads.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let mut file = file.with_context(|| format!("cannot write {}", path.display()))?;
    file.write_all(text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
}
