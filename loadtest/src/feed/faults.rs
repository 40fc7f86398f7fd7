//! The faults of `feed`: one daemon at a time is killed and restarted, so that a quorum and a gateway always remain.

use crate::testbed::Testbed;
use anyhow::Result;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Kills every daemon in turn, in a random order, until `is_over`. Returns the number of kills by role, with all daemons running.
///
/// The pauses scale with `duration`, so that a short run has several kills too.
pub(super) async fn kill_in_turn(
    bed: &mut Testbed,
    duration: Duration,
    is_over: &AtomicBool,
) -> Result<BTreeMap<&'static str, u64>> {
    let mut random = SmallRng::seed_from_u64(bed.seed);
    let longest_pause = (duration / 8).min(Duration::from_secs(10));
    let (mut daemons, mut kills) = (bed.processes.all(), BTreeMap::new());
    loop {
        daemons.shuffle(&mut random);
        for daemon in &daemons {
            tokio::time::sleep(longest_pause.mul_f64(random.random_range(0.3..1.0))).await;
            if is_over.load(Ordering::Relaxed) {
                return Ok(kills);
            }
            bed.processes.kill(&[*daemon]).await?;
            *kills.entry(daemon.role.name()).or_default() += 1;
            tokio::time::sleep(longest_pause.mul_f64(random.random())).await;
            bed.restart(&[*daemon], &[])?;
            bed.listening(*daemon).await?;
        }
    }
}
