//! Options of `crash`.

use crate::testbed::TestbedArgs;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// What to do to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Kill every daemon at once while clients write; restart; verify everything. Many rounds.
    Rounds,
    /// Kill one storage node after the other under load: no request may fail.
    KillOne,
    /// Kill a gateway in the middle of a large upload: the old object is intact, another gateway serves at once.
    KillGatewayMidUpload,
    /// Damage block files of one node: every read still returns the right bytes.
    Damage,
    /// Gateways whose clocks are off by an hour and by ten years overwrite and delete.
    Clock,
    /// Many large transfers through one gateway at once: its memory stays bounded.
    Memory,
    /// All of these, one after another.
    All,
}

/// Options of `crash`.
#[derive(Debug, Args)]
#[command(mut_arg("dev_bin", |arg| arg.help("The `hayloft` binary: start a cluster with it, and stop that at the end")))]
#[command(mut_arg("dir", |arg| arg.requires("dev_bin")))]
pub struct CrashArgs {
    /// Cluster file of a running `hayloft dev --json FILE`; process ids in it are updated when daemons restart.
    #[arg(long, required_unless_present = "dev_bin", conflicts_with = "dev_bin")]
    pub(super) cluster: Option<PathBuf>,
    #[command(flatten)]
    pub(super) testbed: TestbedArgs,
    /// The scenario to run.
    #[arg(long, value_enum, default_value = "rounds")]
    pub(super) scenario: Scenario,
    /// Rounds of the scenario `rounds`.
    #[arg(long, default_value_t = 50)]
    pub(super) rounds: u32,
    /// Concurrent clients.
    #[arg(long, default_value_t = 16)]
    pub(super) clients: u64,
    /// Keys that the clients share.
    #[arg(long, default_value_t = 200)]
    pub(super) keys: u32,
    /// Seconds that a restarted cluster has to become healthy.
    #[arg(long, default_value_t = 120)]
    pub(super) recovery_limit: u64,
    /// Seconds under load before and after each kill of `kill-one`.
    #[arg(long, default_value_t = 10)]
    pub(super) load_seconds: u64,
    /// Concurrent transfers in `memory`.
    #[arg(long, default_value_t = 16)]
    pub(super) transfers: u64,
    /// Size in MiB of each transfer in `memory` and of the upload in `kill-gateway-mid-upload`.
    #[arg(long, default_value_t = 1024)]
    pub(super) transfer_mib: u64,
    /// Limit on the gateway's peak memory in `memory`, in MiB (VmHWM).
    #[arg(long, default_value_t = 256)]
    pub(super) memory_limit_mib: u64,
    /// Also check that reads are monotonic (for buckets with monotonic reads).
    #[arg(long)]
    pub(super) monotonic: bool,
}
