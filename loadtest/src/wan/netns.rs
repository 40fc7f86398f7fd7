//! Hosts as network namespaces, each with one TUN device whose other end is ours. Needs root, `/dev/net/tun` and `ip`.
//!
//! Each device is created here and then moved into its namespace. Its descriptor keeps working, so this program never enters a namespace. The
//! client's host is this machine, with its own device, so that this process can generate the load. All names begin with `hlw`. Leftovers of an
//! earlier run, including processes, are removed at the start. A lock prevents concurrent runs.

use super::topology::Topology;
use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal};
use std::fs::{File, OpenOptions};
use std::path::Path;
use std::process::Command;
use tun_rs::{DeviceBuilder, SyncDevice};

const LOCK: &str = "/run/hayloft-wan.lock";
const PREFIX: &str = "hlw-";

/// Why packets cannot be emulated here, if so.
pub fn missing() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("this program does not run as root".into());
    }
    if !Path::new("/dev/net/tun").exists() {
        return Some("there is no /dev/net/tun".into());
    }
    match Command::new("ip").arg("-V").output() {
        Ok(output) if output.status.success() => None,
        _ => Some("the program `ip` (iproute2) is missing".into()),
    }
}

fn ip(arguments: &[&str]) -> Result<String> {
    let output = Command::new("ip").args(arguments).output().context("cannot start `ip`")?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`ip {}` failed: {}", arguments.join(" "), error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The namespaces of a topology. Dropping this value removes them and kills their processes.
pub(super) struct Namespaces {
    /// By host; none for the client.
    names: Vec<Option<String>>,
    /// Congestion controls allowed before.
    _allowed: Allowed,
    /// Held while the namespaces exist.
    _lock: File,
}

impl Namespaces {
    /// Removes leftovers, and creates the namespaces and devices. The devices are returned in host order.
    pub(super) fn build(topology: &Topology) -> Result<(Self, Vec<SyncDevice>)> {
        if let Some(why) = missing() {
            bail!("packets cannot be emulated: {why}");
        }
        let lock = OpenOptions::new().create(true).append(true).open(LOCK);
        let lock = lock.with_context(|| format!("cannot open {LOCK}"))?;
        if lock.try_lock().is_err() {
            bail!("another emulated network stands on this machine ({LOCK} is locked): wait for its end");
        }
        clear()?;
        let names = topology
            .hosts
            .iter()
            .enumerate()
            .map(|(index, host)| (index != topology.client()).then(|| format!("{PREFIX}{}", host.name)));
        let allowed = Allowed::with(&topology.congestion)?;
        let spaces = Self { names: names.collect(), _allowed: allowed, _lock: lock };
        let devices = (0..topology.hosts.len())
            .map(|host| spaces.device(topology, host))
            .collect::<Result<Vec<_>>>()?;
        Ok((spaces, devices))
    }

    fn device(&self, topology: &Topology, host: usize) -> Result<SyncDevice> {
        let name = format!("hlw{host}");
        let device = DeviceBuilder::new().name(name.as_str()).offload(true).enable(false).build_sync();
        let device = device.with_context(|| format!("cannot make the TUN device {name}"))?;
        device.set_nonblocking(true).context("the TUN device cannot be made non-blocking")?;
        let (mtu, train) = (topology.mtu.to_string(), topology.train(host).to_string());
        let address = format!("{}/16", Topology::address(host));
        let mut inside: Vec<&str> = Vec::new();
        if let Some(space) = &self.names[host] {
            ip(&["netns", "add", space])?;
            ip(&["link", "set", &name, "netns", space])?;
            inside.extend(["-n", space.as_str()]);
            ip(&[&inside[..], &["link", "set", "lo", "up"]].concat())?;
            let mut settings = topology.sysctl.clone();
            settings.insert("net.ipv4.tcp_congestion_control".into(), topology.congestion.clone());
            for (setting, value) in settings {
                let write = format!("echo {value} > /proc/sys/{}", setting.replace('.', "/"));
                ip(&["netns", "exec", space, "sh", "-c", &write])?;
            }
        }
        ip(&[&inside[..], &["link", "set", &name, "mtu", &mtu, "gso_max_segs", &train]].concat())?;
        // Long enough that a burst waits in the emulated queue and not in the device's.
        ip(&[&inside[..], &["link", "set", &name, "txqueuelen", "10000"]].concat())?;
        ip(&[&inside[..], &["address", "add", &address, "dev", &name]].concat())?;
        ip(&[&inside[..], &["link", "set", &name, "up"]].concat())?;
        Ok(device)
    }

    /// The command prefix that runs a program on `host`.
    pub(super) fn enter(&self, host: usize) -> Vec<String> {
        let enter = |space: &String| ["ip", "netns", "exec", space].map(str::to_owned).to_vec();
        self.names[host].as_ref().map(enter).unwrap_or_default()
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        if let Err(error) = clear() {
            eprintln!("warning: namespaces are left behind, the next run removes them: {error:#}");
        }
    }
}

/// The kernel's list of congestion controls that a namespace may choose. It is restored on drop.
struct Allowed {
    /// None: nothing was changed.
    before: Option<String>,
}

const ALLOWED: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";

impl Allowed {
    fn with(name: &str) -> Result<Self> {
        let before = std::fs::read_to_string(ALLOWED).with_context(|| format!("cannot read {ALLOWED}"))?;
        if before.split_whitespace().any(|allowed| allowed == name) {
            return Ok(Self { before: None });
        }
        std::fs::write(ALLOWED, format!("{} {name}", before.trim()))
            .with_context(|| format!("this kernel has no TCP congestion control {name}"))?;
        Ok(Self { before: Some(before) })
    }
}

impl Drop for Allowed {
    fn drop(&mut self) {
        if let Some(before) = &self.before
            && let Err(error) = std::fs::write(ALLOWED, before)
        {
            eprintln!("warning: {ALLOWED} keeps what was added to it: {error}");
        }
    }
}

/// Kills all processes in namespaces of ours and removes these.
fn clear() -> Result<()> {
    let list = ip(&["netns", "list"])?;
    // A line is `NAME` or `NAME (id: 0)`.
    let ours = list.lines().filter_map(|line| line.split_whitespace().next());
    for space in ours.filter(|name| name.starts_with(PREFIX)) {
        for pid in ip(&["netns", "pids", space])?.split_whitespace() {
            if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
                // It may have ended meanwhile.
                let _ = rustix::process::kill_process(pid, Signal::KILL);
            }
        }
        ip(&["netns", "delete", space])?;
    }
    Ok(())
}
