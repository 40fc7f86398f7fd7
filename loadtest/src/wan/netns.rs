//! Creates a network namespace for each emulated host, with a TUN device that this process reads and writes. Needs root, `/dev/net/tun` and `ip`.
//!
//! Each device is created here and then moved into its namespace. Its descriptor keeps working, so this program never enters a namespace. The
//! client's host is this machine, with its own device, so that this process can generate the load. All names begin with `hlw`. Leftovers of an
//! earlier run, including processes, are removed at the start. A lock prevents concurrent runs.

use super::isolation::is_isolated;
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
pub fn unsupported_reason() -> Option<String> {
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
    /// The namespace of each host. `None` for the client, which stays in this process's namespace.
    names: Vec<Option<String>>,
    /// Restores the kernel's list of allowed congestion controls on drop.
    _congestion_guard: CongestionControlGuard,
    /// Held while the namespaces exist.
    _lock: File,
}

impl Namespaces {
    /// Removes leftovers, and creates the namespaces and devices. The devices are returned in host order.
    pub(super) fn build(topology: &Topology) -> Result<(Self, Vec<SyncDevice>)> {
        if let Some(reason) = unsupported_reason() {
            bail!("packets cannot be emulated: {reason}");
        }
        let lock = OpenOptions::new().create(true).append(true).open(LOCK);
        let lock = lock.with_context(|| format!("cannot open {LOCK}"))?;
        if lock.try_lock().is_err() {
            bail!(
                "another emulated network is running on this machine ({LOCK} is locked): wait until it exits"
            );
        }
        remove_namespaces()?;
        let names = topology
            .hosts
            .iter()
            .enumerate()
            .map(|(index, host)| (index != topology.client()).then(|| format!("{PREFIX}{}", host.name)));
        let allowed = CongestionControlGuard::with(&topology.congestion)?;
        let namespaces = Self { names: names.collect(), _congestion_guard: allowed, _lock: lock };
        let devices = (0..topology.hosts.len())
            .map(|host| namespaces.device(topology, host))
            .collect::<Result<Vec<_>>>()?;
        Ok((namespaces, devices))
    }

    fn device(&self, topology: &Topology, host: usize) -> Result<SyncDevice> {
        let name = format!("hlw{host}");
        let device = DeviceBuilder::new().name(name.as_str()).offload(true).enable(false).build_sync();
        let device = device.with_context(|| format!("cannot create the TUN device {name}"))?;
        device.set_nonblocking(true).context("the TUN device cannot be made non-blocking")?;
        let (mtu, max_offload_segments) =
            (topology.mtu.to_string(), topology.max_offload_segments(host).to_string());
        let address = format!("{}/16", Topology::address(host));
        let mut netns_args: Vec<&str> = Vec::new();
        if let Some(namespace) = &self.names[host] {
            ip(&["netns", "add", namespace])?;
            ip(&["link", "set", &name, "netns", namespace])?;
            netns_args.extend(["-n", namespace.as_str()]);
            ip(&[&netns_args[..], &["link", "set", "lo", "up"]].concat())?;
            let mut settings = topology.sysctl.clone();
            // A new namespace has the machine's algorithm, and a container cannot write sysctls.
            if std::fs::read_to_string(CONGESTION_PATH)?.trim() != topology.congestion {
                settings.insert("net.ipv4.tcp_congestion_control".into(), topology.congestion.clone());
            }
            for (setting, value) in settings {
                let write = format!("echo {value} > /proc/sys/{}", setting.replace('.', "/"));
                ip(&["netns", "exec", namespace, "sh", "-c", &write])?;
            }
        }
        ip(&[&netns_args[..], &["link", "set", &name, "mtu", &mtu, "gso_max_segs", &max_offload_segments]]
            .concat())?;
        // Make the device's queue long, so that it never drops a burst before the emulated queue sees it.
        ip(&[&netns_args[..], &["link", "set", &name, "txqueuelen", "10000"]].concat())?;
        ip(&[&netns_args[..], &["address", "add", &address, "dev", &name]].concat())?;
        ip(&[&netns_args[..], &["link", "set", &name, "up"]].concat())?;
        Ok(device)
    }

    /// The command prefix that runs a program on `host`.
    pub(super) fn command_prefix(&self, host: usize) -> Vec<String> {
        let enter = |namespace: &String| ["ip", "netns", "exec", namespace].map(str::to_owned).to_vec();
        let mut prefix = self.names[host].as_ref().map_or_default(enter);
        if is_isolated() {
            // No later run could find the daemons of a killed one.
            prefix.extend(["setpriv", "--pdeathsig", "KILL"].map(str::to_owned));
        }
        prefix
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        if let Err(error) = remove_namespaces() {
            eprintln!("warning: namespaces are left behind, the next run removes them: {error:#}");
        }
    }
}

/// The kernel's list of congestion controls that a namespace may choose. It is restored on drop.
struct CongestionControlGuard {
    /// The original list, or `None` if it was not changed.
    before: Option<String>,
}

const ALLOWED_CONGESTION_PATH: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";

const CONGESTION_PATH: &str = "/proc/sys/net/ipv4/tcp_congestion_control";

/// An isolated run cannot allow another congestion control. It uses the machine's instead, and says so.
pub(super) fn with_usable_congestion(topology: &Topology) -> Result<Topology> {
    let (mut topology, own) = (topology.clone(), std::fs::read_to_string(CONGESTION_PATH)?);
    if is_isolated() && own.trim() != topology.congestion {
        if std::fs::write(CONGESTION_PATH, &topology.congestion).is_ok() {
            std::fs::write(CONGESTION_PATH, own)?;
        } else {
            eprintln!(
                "note: the hosts use the congestion control {}, because {} cannot be selected here",
                own.trim(),
                topology.congestion
            );
            own.trim().clone_into(&mut topology.congestion);
        }
    }
    Ok(topology)
}

impl CongestionControlGuard {
    fn with(name: &str) -> Result<Self> {
        let before = std::fs::read_to_string(ALLOWED_CONGESTION_PATH)
            .with_context(|| format!("cannot read {ALLOWED_CONGESTION_PATH}"))?;
        if before.split_whitespace().any(|allowed| allowed == name) {
            return Ok(Self { before: None });
        }
        std::fs::write(ALLOWED_CONGESTION_PATH, format!("{} {name}", before.trim()))
            .with_context(|| format!("this kernel has no TCP congestion control {name}"))?;
        Ok(Self { before: Some(before) })
    }
}

impl Drop for CongestionControlGuard {
    fn drop(&mut self) {
        if let Some(before) = &self.before
            && let Err(error) = std::fs::write(ALLOWED_CONGESTION_PATH, before)
        {
            eprintln!("warning: cannot restore {ALLOWED_CONGESTION_PATH}: {error}");
        }
    }
}

/// Kills all processes in the emulator's namespaces, and removes the namespaces.
fn remove_namespaces() -> Result<()> {
    let list = ip(&["netns", "list"])?;
    // A line is `NAME` or `NAME (id: 0)`.
    let listed = list.lines().filter_map(|line| line.split_whitespace().next());
    for namespace in listed.filter(|name| name.starts_with(PREFIX)) {
        for pid in ip(&["netns", "pids", namespace])?.split_whitespace() {
            if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
                // Ignore the error, because the process may have exited already.
                let _ = rustix::process::kill_process(pid, Signal::KILL);
            }
        }
        ip(&["netns", "delete", namespace])?;
    }
    Ok(())
}
