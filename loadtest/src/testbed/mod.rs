//! A cluster of real processes for fault tests, with clients, operator commands, links that can be cut, and verification of the stored data.

mod args;
mod coded;
mod converge;
mod dev;
mod disks;
mod load;
mod operator;
mod retry;
mod small_disk;
mod verify;

pub use args::{Programs, TestbedArgs};
pub(crate) use coded::{Objects, SHORT_DELAYS};
pub use converge::{Findings, findings};
pub(crate) use dev::Dev;
pub use dev::Shape;
pub use disks::{collect_files, data_dirs, delete_dir, metadata_dir, verify_from_node};
pub use load::{Load, delete_keys, fill, fill_mib, no_failures, read_keys, write_keys};
pub use operator::{Applied, Operator, RETRY_TIMEOUT, number};
pub(crate) use retry::retry;
pub use verify::{Verified, check_history, check_listing, ensure_only_connection_errors, verify};

use crate::client::{Payload, S3, Settings};
use crate::cluster::{Daemon, Links, Processes};
use crate::workload::WorkloadContext;
use anyhow::{Context as _, Result, bail};
use dev::POLL_INTERVAL;
use hayloft_common::env::Env;
use small_disk::SmallDisk;
use std::path::Path;
use std::time::Duration;

/// Everything that a test on real processes works with.
pub struct Testbed {
    pub env: Env,
    pub processes: Processes,
    /// Uses all gateways round-robin.
    pub s3: S3,
    pub seed: u64,
    pub operator: Operator,
    recovery_timeout: Duration,
    dev: Option<Dev>,
    /// Declared last, so that it is unmounted after the daemons are dropped.
    pub(crate) small_disk: Option<SmallDisk>,
}

impl Testbed {
    /// Attaches to the running cluster that `file` describes.
    pub fn adopt(env: &Env, file: &Path, programs: &Programs, seed: u64, timeout: Duration) -> Result<Self> {
        let processes = Processes::new(file, programs.gateway_bin.clone(), programs.storage_bin.clone())?;
        let s3 = S3::new(env.clone(), &processes.cluster.settings(Duration::from_mins(1)))?;
        let operator = Operator::new(env, &programs.hayloft(), file, &processes.cluster);
        let env = env.clone();
        Ok(Self {
            env,
            processes,
            s3,
            seed,
            operator,
            recovery_timeout: timeout,
            dev: None,
            small_disk: None,
        })
    }

    /// Starts a new cluster, in `dir` or in a temporary directory, and waits until it serves requests.
    pub async fn start(
        env: &Env,
        programs: &Programs,
        dir: Option<&Path>,
        shape: &Shape,
        seed: u64,
        timeout: Duration,
    ) -> Result<Self> {
        let dev = Dev::start(env, &programs.hayloft(), dir, shape).await?;
        let mut bed = Self::adopt(env, &dev.file, programs, seed, timeout)?;
        bed.processes.own();
        bed.dev = Some(dev);
        bed.healthy().await?;
        Ok(bed)
    }

    /// The proxies that can cut or delay connections between daemons. Fails if the cluster was started without them.
    pub fn links(&self) -> Result<Links> {
        self.dev.as_ref().and_then(|dev| dev.links.clone()).context("the cluster was started without links")
    }

    /// The directory of the cluster that we started.
    pub fn dir(&self) -> Option<&Path> {
        Some(&self.dev.as_ref()?.dir)
    }

    /// Creates a workload context with an empty history, and a unique key prefix.
    pub fn workload_context(&self, name: &str) -> (WorkloadContext, String) {
        let prefix = format!("test-{name}-{:x}/", self.env.random_u64());
        (WorkloadContext::new(self.env.clone(), self.s3.clone()), prefix)
    }

    /// Creates a bucket, and returns a client for it.
    pub async fn create_bucket(&self, name: &str, timeout: Duration) -> Result<S3> {
        let settings = Settings { bucket: name.to_owned(), ..self.processes.cluster.settings(timeout) };
        let s3 = S3::new(self.env.clone(), &settings)?;
        s3.create_bucket().await?;
        Ok(s3)
    }

    /// Starts those of the daemons that were stopped, and waits until all of them listen.
    pub async fn ensure_started(&mut self, daemons: &[Daemon]) -> Result<()> {
        for daemon in daemons {
            if !self.processes.is_up(*daemon) {
                self.processes.start(*daemon, None)?;
            }
        }
        for daemon in daemons {
            self.wait_until_listening(*daemon).await?;
        }
        Ok(())
    }

    /// Waits until every gateway writes, reads and lists; returns how long that took.
    pub async fn healthy(&self) -> Result<Duration> {
        let start = self.env.now();
        for gateway in 0..self.s3.endpoints() {
            self.healthy_through(&self.s3.pinned(gateway)).await?;
        }
        Ok(self.env.now().saturating_sub(start))
    }

    /// Waits until this client can write, read and list.
    pub async fn healthy_through(&self, s3: &S3) -> Result<()> {
        let start = self.env.now();
        let s3 = s3.with_timeout(Duration::from_secs(10));
        loop {
            let probe = async {
                s3.put("crash-probe", Payload::Bytes("probe".into()), &[]).await?;
                s3.get("crash-probe", |_| Ok(None)).await?;
                s3.list_page("crash-probe", None, None, 1).await
            };
            let Err(error) = probe.await else { return Ok(()) };
            self.processes.check_running()?;
            if self.env.now().saturating_sub(start) > self.recovery_timeout {
                bail!("not healthy after {:?}: {error}", self.recovery_timeout);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a daemon accepts connections again.
    async fn wait_until_listening(&self, daemon: Daemon) -> Result<()> {
        let member = self.processes.member(daemon)?;
        let start = self.env.now();
        while self.env.net.dial(&member.addr).await.is_err() {
            if !crate::cluster::is_running(member.pid) {
                bail!("{} exited during startup; see {}", member.name, member.log.display());
            }
            if self.env.now().saturating_sub(start) > self.recovery_timeout {
                bail!("nothing listens on {} after {:?}", member.addr, self.recovery_timeout);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails if there are fewer than `count` gateways. Otherwise waits until they serve requests.
    pub async fn require_gateways(&self, count: usize) -> Result<()> {
        let available = self.processes.cluster.gateways.len();
        if available < count {
            bail!("needs {count} gateways, there are {available}: run `hayloft dev --gateways {count}`");
        }
        self.healthy().await.map(|_| ())
    }

    /// The name of a daemon, such as `storage1`.
    pub fn name(&self, daemon: Daemon) -> Result<String> {
        Ok(self.processes.member(daemon)?.name.clone())
    }

    /// The id of a storage node in the layout.
    pub fn node_id(&self, daemon: Daemon) -> Result<String> {
        let member = self.processes.member(daemon)?;
        member.node_id.clone().with_context(|| format!("{} has no id", member.name))
    }

    /// Finishes with a test's result. The test's error takes precedence over a failure to stop.
    pub async fn finish_with<T>(self, result: Result<T>) -> Result<T> {
        let stopped = self.finish(result.is_ok()).await;
        let value = result?;
        stopped.context("the cluster did not stop")?;
        Ok(value)
    }

    /// Stops a cluster that this testbed started. Removes its temporary directory if the test passed.
    pub async fn finish(mut self, passed: bool) -> Result<()> {
        // An adopted cluster keeps running.
        let Some(dev) = self.dev.take() else { return Ok(()) };
        if let Some(links) = &dev.links {
            links.heal();
        }
        for daemon in self.processes.all() {
            self.processes.pause(daemon, false)?;
            self.processes.stop(daemon).await?;
        }
        let (dir, temporary) = (dev.dir.clone(), dev.temporary);
        dev.stop().await?;
        // Unmount first, because a directory that contains a mount point cannot be removed.
        drop(self.small_disk.take());
        if temporary && passed {
            std::fs::remove_dir_all(&dir)?;
        } else {
            println!("the cluster's data stays in {}", dir.display());
        }
        Ok(())
    }
}
