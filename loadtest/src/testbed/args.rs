//! The options that commands with a testbed share.

use crate::cluster::find_program;
use clap::Args;
use hayloft_common::env::Env;
use std::path::{Path, PathBuf};

/// The paths of Hayloft's programs.
#[derive(Clone, Debug, Default, Args)]
pub struct Programs {
    /// The `hayloft` binary; by default the one beside this program, else the one in PATH.
    #[arg(long)]
    dev_bin: Option<PathBuf>,
    /// The `hayloft-gateway` binary; by default the one beside this program, else the one in PATH.
    #[arg(long)]
    pub(super) gateway_bin: Option<PathBuf>,
    /// The `hayloft-storage` binary; by default the one beside this program, else the one in PATH.
    #[arg(long)]
    pub(super) storage_bin: Option<PathBuf>,
}

impl Programs {
    /// The programs in `dir`, or else the default ones.
    pub fn in_dir(dir: Option<&Path>) -> Self {
        let path = |name: &str| dir.map(|dir| dir.join(name));
        Self {
            dev_bin: path("hayloft"),
            gateway_bin: path("hayloft-gateway"),
            storage_bin: path("hayloft-storage"),
        }
    }

    pub(super) fn hayloft(&self) -> PathBuf {
        self.dev_bin.clone().unwrap_or_else(|| find_program("hayloft"))
    }
}

/// The programs, directory and seed of a fault test.
#[derive(Debug, Args)]
pub struct TestbedArgs {
    #[command(flatten)]
    pub programs: Programs,
    /// Directory for the cluster; by default a temporary one, which is removed if the run passes.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Seed of all random choices; by default a random one, which is printed. It does not reproduce process scheduling.
    #[arg(long)]
    seed: Option<u64>,
}

impl TestbedArgs {
    /// The given seed, or else a new random one.
    pub fn pick_seed(&self, env: &Env) -> u64 {
        self.seed.unwrap_or_else(|| env.random_u64() >> 16)
    }
}
