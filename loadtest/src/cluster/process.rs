//! Killing and starting the daemons of a cluster as real processes.
//!
//! A process that this tool started is its child and is reaped here; one that `hayloft dev` started is reaped
//! there. Either way a zombie counts as dead.

use super::{Cluster, Enrolment, Member, Role, write_pids};
use anyhow::{Context as _, Result, bail};
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use rustix::process::{Pid, Signal};
use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Names one process of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Daemon {
    pub role: Role,
    pub index: usize,
}

impl Daemon {
    pub const fn storage(index: usize) -> Self {
        Self { role: Role::Storage, index }
    }

    pub const fn gateway(index: usize) -> Self {
        Self { role: Role::Gateway, index }
    }
}

/// A cluster and the means to kill and start its daemons.
pub struct Processes {
    pub cluster: Cluster,
    file: PathBuf,
    gateway_bin: PathBuf,
    storage_bin: PathBuf,
    children: Vec<Child>,
    /// Whether dropping this value kills the daemons that it started.
    owned: bool,
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("0 is not a process id")?;
    match rustix::process::kill_process(pid, signal) {
        Err(rustix::io::Errno::SRCH) | Ok(()) => Ok(()),
        Err(error) => Err(error).context("cannot signal the process"),
    }
}

/// Sends SIGKILL. Succeeds if the process has already exited.
pub fn kill_now(pid: u32) -> Result<()> {
    signal(pid, Signal::KILL)
}

/// Sends SIGTERM. Succeeds if the process has already exited.
pub fn terminate(pid: u32) -> Result<()> {
    signal(pid, Signal::TERM)
}

/// Whether any thread of the process runs. A killed process shows as a zombie while its other threads still hold its ports and locks.
pub fn is_running(pid: u32) -> bool {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { return false };
    let Some((_, after_name)) = stat.rsplit_once(')') else { return false };
    let mut fields = after_name.split_whitespace();
    let (state, threads) = (fields.next(), fields.nth(16));
    !matches!((state, threads), (Some("Z" | "X"), Some("0" | "1")))
}

impl Processes {
    /// Reads the cluster file. Binaries that are not given are searched in this executable's directory, then in PATH.
    pub fn new(file: &Path, gateway_bin: Option<PathBuf>, storage_bin: Option<PathBuf>) -> Result<Self> {
        Ok(Self {
            cluster: Cluster::read(file)?,
            file: file.to_owned(),
            gateway_bin: gateway_bin.unwrap_or_else(|| find_program("hayloft-gateway")),
            storage_bin: storage_bin.unwrap_or_else(|| find_program("hayloft-storage")),
            children: Vec::new(),
            owned: false,
        })
    }

    /// Makes dropping this value kill the daemons that it started.
    pub fn own(&mut self) {
        self.owned = true;
    }

    /// Every daemon, gateways first.
    pub fn all(&self) -> Vec<Daemon> {
        let list = |role, count| (0..count).map(move |index| Daemon { role, index });
        list(Role::Gateway, self.cluster.gateways.len())
            .chain(list(Role::Storage, self.cluster.storage.len()))
            .collect()
    }

    /// The daemon's entry in the cluster file.
    pub fn member(&self, daemon: Daemon) -> Result<&Member> {
        let list = match daemon.role {
            Role::Gateway => &self.cluster.gateways,
            Role::Storage => &self.cluster.storage,
        };
        list.get(daemon.index)
            .with_context(|| format!("the cluster has no {} number {}", daemon.role.name(), daemon.index + 1))
    }

    /// Sends SIGKILL to all the given daemons that are running, and waits until they have exited.
    pub async fn kill(&mut self, daemons: &[Daemon]) -> Result<()> {
        let pids = self.pids_of(daemons)?;
        for pid in &pids {
            kill_now(*pid)?;
        }
        self.wait_for_exit(&pids, Duration::from_secs(30)).await?;
        self.mark_stopped(daemons)
    }

    /// Sends SIGTERM to a daemon, if it is running, and waits until it has exited.
    pub async fn stop(&mut self, daemon: Daemon) -> Result<()> {
        let pids = self.pids_of(&[daemon])?;
        for pid in &pids {
            terminate(*pid)?;
        }
        self.wait_for_exit(&pids, Duration::from_mins(1)).await?;
        self.mark_stopped(&[daemon])
    }

    /// SIGSTOP or SIGCONT for a daemon, if it runs.
    pub fn pause(&self, daemon: Daemon, paused: bool) -> Result<()> {
        let kind = if paused { Signal::STOP } else { Signal::CONT };
        self.pids_of(&[daemon])?.into_iter().try_for_each(|pid| signal(pid, kind))
    }

    /// True unless this tool has stopped the daemon.
    pub fn is_up(&self, daemon: Daemon) -> bool {
        self.member(daemon).is_ok_and(|member| member.pid != 0)
    }

    fn pids_of(&self, daemons: &[Daemon]) -> Result<Vec<u32>> {
        let pids = daemons.iter().map(|daemon| Ok(self.member(*daemon)?.pid));
        // 0 marks a daemon that this tool has stopped, and must not signal: its old process id may have been reused.
        pids.filter(|pid| !matches!(pid, Ok(0))).collect()
    }

    fn mark_stopped(&mut self, daemons: &[Daemon]) -> Result<()> {
        for daemon in daemons {
            self.member(*daemon)?;
            self.members_mut(daemon.role)[daemon.index].pid = 0;
        }
        Ok(())
    }

    fn members_mut(&mut self, role: Role) -> &mut Vec<Member> {
        match role {
            Role::Gateway => &mut self.cluster.gateways,
            Role::Storage => &mut self.cluster.storage,
        }
    }

    async fn wait_for_exit(&mut self, pids: &[u32], limit: Duration) -> Result<()> {
        let step = Duration::from_millis(2);
        let mut waited = Duration::ZERO;
        loop {
            // Reaps our own children; the state of others is in /proc.
            self.children.retain_mut(|child| !matches!(child.try_wait(), Ok(Some(_))));
            match pids.iter().find(|pid| is_running(**pid)) {
                None => return Ok(()),
                Some(pid) if waited >= limit => bail!("process {pid} did not end within {limit:?}"),
                Some(_) => tokio::time::sleep(step).await,
            }
            waited += step;
        }
    }

    /// Every storage node.
    pub fn storage(&self) -> Vec<Daemon> {
        self.all().into_iter().filter(|daemon| daemon.role == Role::Storage).collect()
    }

    /// Returns the node id of a stopped storage node. A node that lost its key gets a new id, which is added to the cluster's roster
    /// (membership log), if there is one.
    pub fn identify(&mut self, env: &Env, daemon: Daemon) -> Result<String> {
        let text = self.run_storage(daemon, &["--print-node-id"])?.trim().to_owned();
        let node = self.cluster.storage.get_mut(daemon.index).context("no such storage node")?;
        if node.node_id.as_ref() != Some(&text) {
            let (roster, key) = (node.home().join("roster"), node.home().with_file_name("recovery_key"));
            if let Some(mut enrolment) = Enrolment::open(env, &roster, &key)? {
                let id: NodeId = text.parse()?;
                enrolment.add(&format!("{}-{}", node.name, id.short()), &node.zone, Role::Storage, id)?;
                enrolment.save(&roster)?;
            }
            node.node_id = Some(text.clone());
        }
        Ok(text)
    }

    /// Runs the storage binary with a node's configuration and `arguments`, and returns its output.
    pub fn run_storage(&self, daemon: Daemon, arguments: &[&str]) -> Result<String> {
        let config = &self.member(daemon)?.config;
        let mut command = Command::new(&self.storage_bin);
        command.arg("--config").arg(config).args(arguments).stdin(Stdio::null());
        let output =
            command.output().with_context(|| format!("cannot start {}", self.storage_bin.display()))?;
        let error = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            bail!("`hayloft-storage --config {} {}` failed: {error}", config.display(), arguments.join(" "));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The daemons that match a condition.
    pub fn select(&self, matches: impl Fn(&Member) -> bool) -> Vec<Daemon> {
        self.all().into_iter().filter(|daemon| self.member(*daemon).is_ok_and(&matches)).collect()
    }

    /// Starts a daemon from its configuration file, and records its process id. Its output is appended to its log.
    pub fn start(&mut self, daemon: Daemon, clock_offset_ms: Option<i64>) -> Result<()> {
        let binary = match daemon.role {
            Role::Gateway => self.gateway_bin.clone(),
            Role::Storage => self.storage_bin.clone(),
        };
        let child = spawn(&binary, self.member(daemon)?, clock_offset_ms)?;
        let member = &mut self.members_mut(daemon.role)[daemon.index];
        member.pid = child.id();
        member.has_clock_skew = clock_offset_ms.is_some();
        self.children.push(child);
        write_pids(&self.file, &self.cluster)
    }

    /// Fails if a daemon has exited that the test did not stop.
    pub fn check_running(&self) -> Result<()> {
        for Member { name, pid, log, .. } in self.cluster.gateways.iter().chain(&self.cluster.storage) {
            if *pid != 0 && !is_running(*pid) {
                bail!("{name} (process {pid}) is not running: it exited unexpectedly; see {}", log.display());
            }
        }
        Ok(())
    }
}

impl Drop for Processes {
    /// Kills the children of an owned cluster, so that none outlives an aborted test. [`Processes::stop`] stops a daemon gracefully.
    fn drop(&mut self) {
        if !self.owned {
            return;
        }
        for child in &mut self.children {
            // The child may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Finds a program in this executable's directory, falling back to PATH.
pub fn find_program(name: &str) -> PathBuf {
    let sibling = std::env::current_exe().ok().and_then(|path| Some(path.parent()?.join(name)));
    sibling.filter(|path| path.exists()).unwrap_or_else(|| name.into())
}

fn spawn(binary: &Path, member: &Member, clock_offset_ms: Option<i64>) -> Result<Child> {
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&member.log)
        .with_context(|| format!("cannot write {}", member.log.display()))?;
    let errors = log.try_clone()?;
    Command::new(binary)
        .arg("--config")
        .arg(&member.config)
        .args(clock_offset_ms.map(|ms| format!("--clock-offset-ms={ms}")))
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        // Use a separate process group, as `hayloft dev` does, so that Ctrl-C does not reach the daemon.
        .process_group(0)
        .spawn()
        .with_context(|| {
            format!("cannot start {}; name it with --gateway-bin or --storage-bin", binary.display())
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_killed_process_is_seen_as_gone_even_before_it_is_reaped() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        assert!(is_running(child.id()));
        kill_now(child.id()).unwrap();
        while is_running(child.id()) {
            std::thread::yield_now();
        }
        child.wait().unwrap();
        kill_now(child.id()).unwrap();
    }

    #[test]
    fn a_process_runs_until_its_last_thread_has_ended() {
        let script = "import ctypes, threading, time
threading.Thread(target=time.sleep, args=[60]).start()
ctypes.CDLL(None).pthread_exit(None)";
        let mut child = Command::new("python3").args(["-c", script]).spawn().unwrap();
        let stat = format!("/proc/{}/stat", child.id());
        while !std::fs::read_to_string(&stat).unwrap().contains(") Z ") {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(is_running(child.id()));
        kill_now(child.id()).unwrap();
        while is_running(child.id()) {
            std::thread::sleep(Duration::from_millis(1));
        }
        child.wait().unwrap();
    }
}
