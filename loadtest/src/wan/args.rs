//! Options of `wan`.

use super::hayloft::Setup;
use super::session::Stores;
use crate::load::{LatencyOptions, Shape};
use crate::report::files::{Console, Output};
use anyhow::Result;
use clap::{Args, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

/// Options of `wan`.
#[derive(Debug, Args)]
pub struct WanArgs {
    /// Ready-made topology (one-site, homes-fibre, homes-cable, homes-dsl, 3dc, europe, continents) or a topology file.
    #[arg(long, default_value = "3dc")]
    pub(super) topology: String,
    /// The workload to run.
    #[arg(long, value_enum, default_value = "latency")]
    pub(super) workload: Workload,
    /// Run a command on this host instead of a workload; the network stays up until it exits.
    #[arg(long, value_name = "HOST", requires = "command")]
    pub(super) exec: Option<String>,
    /// The command, after `--`.
    #[arg(last = true)]
    pub(super) command: Vec<String>,
    /// An event to inject during the load, such as "10s cut dc2" or "70s heal dc2"; may be repeated.
    #[arg(long = "event", value_name = "EVENT")]
    pub(super) events: Vec<String>,
    /// Directory of the programs that the event `upgrade` starts [default: the current programs].
    #[arg(long, value_name = "DIR")]
    pub(super) upgrade_to: Option<PathBuf>,
    /// A network sysctl for all hosts but the client's, such as net.ipv4.tcp_slow_start_after_idle=0.
    #[arg(long, value_name = "NAME=VALUE")]
    pub(super) sysctl: Vec<String>,
    /// Duration in seconds of each load or throughput measurement.
    #[arg(long, default_value_t = 20.0)]
    pub(super) seconds: f64,
    /// Seconds of warm-up before a load is measured.
    #[arg(long, default_value_t = 5.0)]
    pub(super) warm_up: f64,
    /// Concurrent clients, each with one request in flight.
    #[arg(long, default_value_t = 16)]
    pub(super) clients: usize,
    /// Send this many requests per second instead (open loop); latency counts from when a
    /// request was due.
    #[arg(long)]
    pub(super) rate: Option<f64>,
    /// Runs of a load.
    #[arg(long, default_value_t = 1)]
    pub(super) repeats: usize,
    /// Number of objects in `mixed` and `website`, or of items in `k2v`.
    #[arg(long, default_value_t = 1000)]
    pub(super) objects: u32,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// Number of keys in `listing`.
    #[arg(long, default_value_t = 100_000)]
    pub(super) keys: u32,
    /// Number of disks in `volumes`; 64 clients per disk approximate a virtual machine.
    #[arg(long, default_value_t = 4)]
    pub(super) volumes: u32,
    /// MiB that `transfers` uploads, restores and refills.
    #[arg(long, default_value_t = 96, value_parser = clap::value_parser!(u64).range(1..=80_000))]
    pub(super) mib: u64,
    /// Give every host this upstream rate in Mbit/s, instead of the topology's.
    #[arg(long, value_name = "MBIT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) uplink: Option<u32>,
    /// Seed of jitter, loss and workloads.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Directory for data and logs, which must hold none yet; by default a temporary one, which is removed if the run passes.
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Directory of the programs hayloft, hayloft-storage and hayloft-gateway [default: beside this one].
    #[arg(long)]
    pub(super) bin: Option<PathBuf>,
    /// Run Hayloft unencrypted, with a shared secret, as releases before 0.3 need.
    #[arg(long)]
    pub(super) no_encryption: bool,
    /// Another store in the same run, as garage=PATH or minio=PATH of its program.
    #[arg(long = "peer", value_name = "NAME=PATH", value_parser = name_and_path)]
    pub(super) peers: Vec<(String, PathBuf)>,
    /// Leave Hayloft out: peers only.
    #[arg(long, requires = "peers")]
    pub(super) without_hayloft: bool,
    /// Calls per operation in `latency` and `bytes`.
    #[arg(long, default_value_t = 100)]
    pub(super) calls: u64,
    /// Milliseconds to pause before each call of the latency chart. An idle connection may re-enter TCP slow start,
    /// as in interactive use or when several stores take turns.
    #[arg(long, default_value_t = 0)]
    pub(super) pause: u64,
    /// Leave out the objects of 100 MiB.
    #[arg(long)]
    pub(super) small: bool,
    /// Run only operations whose name contains one of these texts.
    #[arg(long, value_delimiter = ',')]
    pub(super) only: Vec<String>,
    /// Give all processes of the run real-time priority, for shared machines.
    #[arg(long)]
    pub(super) realtime: bool,
    /// Delay TCP streams between processes instead of packets: needs no namespaces, but is less accurate. Used automatically, with
    /// a notice, where packets cannot be emulated. For the latency chart of Hayloft only.
    #[arg(long)]
    pub(super) proxy: bool,
    #[command(flatten)]
    pub(super) output: Output,
}

impl WanArgs {
    pub(super) fn stores(&self) -> Stores<'_> {
        let setup = Setup {
            bin: self.bin.as_deref(),
            is_encrypted: !self.no_encryption,
            clients: self.clients,
            ..Setup::default()
        };
        Stores {
            dir: self.dir.as_deref(),
            seed: self.seed,
            console: Console::Stdout,
            hayloft: (!self.without_hayloft).then_some(setup),
            peers: &self.peers,
        }
    }

    /// The options of the latency chart.
    pub(super) fn latency_options(&self) -> LatencyOptions<'_> {
        let pause = Duration::from_millis(self.pause);
        LatencyOptions { calls: self.calls, large: !self.small, only: &self.only, pause }
    }
}

pub(super) fn name_and_path(text: &str) -> Result<(String, PathBuf), String> {
    let parts = text.split_once('=').map(|(name, path)| (name.to_owned(), PathBuf::from(path)));
    parts
        .filter(|(name, _)| !name.is_empty())
        .ok_or_else(|| "write NAME=PATH, such as garage=/usr/bin/garage".into())
}

/// What `wan` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// Measure the network itself: round trips, throughput.
    Accuracy,
    /// Call each S3 operation sequentially, for the chart of endpoint latencies.
    Latency,
    /// Bytes that operations send between sites, compared with the minimum required.
    Bytes,
    /// Concurrent multipart uploads, a restore without a local copy, and the refill of a returning node.
    Transfers,
    /// A load: popular and unpopular objects, 1 KiB to 1 MiB, read and written.
    Mixed,
    /// A load: packs of 4 MiB as backup programs write them, checks, restores.
    Backup,
    /// A load: reads only, some objects very popular.
    Website,
    /// A load: listings of very many keys.
    Listing,
    /// A load: objects of 64 MiB.
    Large,
    /// A load: disks of virtual machines.
    Volumes,
    /// A load: items of K2V, read, written, listed and polled.
    K2v,
    /// A load: mailboxes, messages as objects and their index in K2V.
    Mail,
}
