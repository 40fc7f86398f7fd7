//! Injects faults into a testbed, and heals them.

use crate::cluster::{Daemon, Rule};
use crate::testbed::{Testbed, data_dirs, delete_dir, metadata_dir};
use anyhow::{Context as _, Result};
use std::time::Duration;

pub(crate) const HOUR_MS: i64 = 3_600_000;
pub(crate) const TEN_YEARS_MS: i64 = 10 * 365 * 24 * HOUR_MS;

/// A fault and the daemons that it affects.
pub(crate) enum Fault {
    /// SIGKILL.
    Kill(Daemon),
    /// SIGKILL of all daemons at once, gateways first.
    KillAll,
    /// SIGTERM and an immediate start.
    Restart(Daemon),
    /// SIGSTOP, which leaves connections open.
    Pause(Daemon),
    /// SIGKILL and a start with a clock that is off by this many milliseconds.
    ClockSkew(Daemon, i64),
    /// Cuts all links between these daemons and the others.
    Partition(Vec<Daemon>),
    /// Cuts or slows these directions (from, to).
    Links(Vec<(Daemon, Daemon)>, Rule),
    /// Fills the testbed's small disk.
    FullDisk,
    /// Deletes a node's second data directory. The first may be the small disk's mount point.
    LoseDisk(Daemon),
    /// Kills storage nodes at once, and deletes their data and metadata.
    Destroy(Vec<Daemon>),
}

impl Fault {
    pub(crate) async fn inject(self, bed: &mut Testbed) -> Result<()> {
        let all = bed.processes.all();
        match self {
            Self::Kill(daemon) => bed.processes.kill(&[daemon]).await?,
            Self::KillAll => bed.processes.kill(&all).await?,
            Self::Restart(daemon) => {
                bed.processes.stop(daemon).await?;
                bed.processes.start(daemon, None)?;
            }
            Self::Pause(daemon) => bed.processes.pause(daemon, true)?,
            Self::ClockSkew(daemon, offset_ms) => {
                bed.processes.kill(&[daemon]).await?;
                bed.processes.start(daemon, Some(offset_ms))?;
            }
            Self::Partition(inside) => {
                for outside in all.iter().filter(|daemon| !inside.contains(daemon)) {
                    for daemon in &inside {
                        bed.links()?.cut(&bed.name(*daemon)?, &bed.name(*outside)?, true);
                    }
                }
            }
            Self::Links(directions, rule) => {
                for (from, to) in directions {
                    bed.links()?.set(&bed.name(from)?, &bed.name(to)?, rule);
                }
            }
            Self::FullDisk => bed.small_disk.as_ref().context("no small disk is mounted")?.fill()?,
            Self::LoseDisk(node) => {
                let dirs = data_dirs(&bed.processes.member(node)?.config)?;
                delete_dir(dirs.get(1).context("the node has only one disk")?)?;
            }
            Self::Destroy(nodes) => {
                bed.processes.kill(&nodes).await?;
                for node in nodes {
                    let config = &bed.processes.member(node)?.config;
                    for dir in data_dirs(config)?.into_iter().chain([metadata_dir(config)?]) {
                        delete_dir(&dir)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Undoes every fault except deletions, and waits until all daemons listen. Fails if a daemon has exited by itself.
pub(crate) async fn heal(bed: &mut Testbed) -> Result<()> {
    if let Ok(links) = bed.links() {
        links.heal();
    }
    if let Some(disk) = &bed.small_disk {
        disk.clear()?;
    }
    let all = bed.processes.all();
    all.iter().try_for_each(|daemon| bed.processes.pause(*daemon, false))?;
    bed.processes.check_running()?;
    let skewed = bed.processes.select(|member| member.has_clock_skew);
    bed.processes.kill(&skewed).await?;
    bed.ensure_started(&all).await
}

/// Heals all faults, and returns the time until every gateway serves requests.
pub(crate) async fn heal_until_serving(bed: &mut Testbed) -> Result<Duration> {
    let start = bed.env.now();
    heal(bed).await?;
    bed.healthy().await?;
    Ok(bed.env.now().saturating_sub(start))
}
