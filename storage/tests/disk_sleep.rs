//! How often an idle node wakes its data disks, in virtual time. Reads count as well as writes.

use crate::blocks_support::block;
use crate::blocks_support::on_node::put_on;
use crate::blocks_support::single::SingleNode;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::disk_changes;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::sleep;

const DAY: Duration = Duration::from_hours(24);
/// A disk spins down after this time without I/O.
const SPIN_DOWN: Duration = Duration::from_mins(20);
const SAMPLE: Duration = Duration::from_mins(1);
/// The time to read 8 TB at 150 MB/s.
const READ_TIME: Duration = Duration::from_secs(8_000_000 / 150);

struct Observed {
    /// The time of each spin-up.
    wakes: Vec<Duration>,
    awake: Duration,
}

/// Observes one scrub interval of a node whose only disk takes `read_time` to read.
async fn observe(interval: Duration, read_time: Duration, window: Option<&str>) -> Observed {
    let disks = [MemoryDisk::new("a")];
    let mut single = SingleNode::start(&disks, 1).await;
    // One step of the scrub reads a segment, which must take less than the time that marks a disk as hanging.
    let count = read_time.as_secs() / 4;
    single.machine.blocks.segment_size = 4096;
    for seed in 0..count {
        let (hash, envelope) = block(seed, 900);
        put_on(single.node(), hash, envelope).await;
    }
    single.background().recovery.enable().await.unwrap();
    let bytes = single.node().blocks.store.file_bytes();
    (single.machine.settings.scrub_interval, single.machine.settings.maintenance_window) =
        (interval, window.map(|window| window.parse().unwrap()));
    let is_reading = single.slow_down_reads(read_time / bytes as u32);
    single.crash(0).await;
    // The first scrub began with the node. The next one is due in the middle of the observation.
    sleep(interval / 2).await;
    let io = || (disks[0].read_bytes(), disks[0].mutations() + disks[0].syncs());
    let (began, first_read) = (single.node().env.wall_millis(), io().0);
    let (mut observed, mut last, mut idle) =
        (Observed { wakes: Vec::new(), awake: Duration::ZERO }, io(), SPIN_DOWN);
    for sample in 0..(interval.as_secs() / SAMPLE.as_secs()) as u32 {
        sleep(SAMPLE).await;
        if std::mem::replace(&mut last, io()) == last && !is_reading() {
            idle += SAMPLE;
        } else if std::mem::take(&mut idle) >= SPIN_DOWN {
            observed.wakes.push(SAMPLE * sample);
        }
        observed.awake += if idle < SPIN_DOWN { SAMPLE } else { Duration::ZERO };
    }
    let stats = single.node().blocks.store.stats().await.unwrap();
    assert!(disk_changes::detail(single.background(), &stats[0]).last_scrub_ms > Some(began));
    assert!(io().0 - first_read >= bytes && observed.awake >= read_time, "the scrub has not read everything");
    observed
}

#[tokio::test(start_paused = true)]
async fn a_scrub_is_one_stretch() {
    let observed = observe(DAY / 2, READ_TIME / 60, None).await;
    assert!(
        observed.wakes.len() == 1 && observed.awake < DAY / 20,
        "{:?}, awake for {:?}",
        observed.wakes,
        observed.awake
    );
}

async fn check_month(window: Option<&str>, expected_wakes: RangeInclusive<usize>) {
    let Observed { wakes, awake } = observe(30 * DAY, READ_TIME, window).await;
    eprintln!("window {window:?}: {} wakes, awake for {} h", wakes.len(), awake.as_secs() / 3600);
    assert!(expected_wakes.contains(&wakes.len()) && awake < 3 * DAY, "{wakes:?}, awake for {awake:?}");
    assert!(wakes.windows(2).all(|pair| pair[0] + DAY <= pair[1] + 2 * SAMPLE), "{wakes:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes"]
async fn an_idle_disk_of_8_tb_wakes_once_and_sleeps_nine_tenths_of_its_month() {
    check_month(None, 1..=1).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes"]
async fn with_a_maintenance_window_it_wakes_at_most_once_a_day() {
    check_month(Some("01:00-06:00"), 3..=5).await;
}
