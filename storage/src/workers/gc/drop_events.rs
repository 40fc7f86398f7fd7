//! The "drop events" worker: deletes a change feed's old events, up to the timestamp in its `dropped` watermark (`common/docs/change-feed.md`,
//! "Trimming").
//!
//! Every replica does this for itself. No tombstones are needed, because a node ignores copies of the events that it has dropped.

use super::queue_reader::{BatchLimits, QueueReader, Schedule};
use crate::commit::Job;
use crate::node::Node;
use crate::tables::queue::{Kind, Work};
use crate::workers::support::pull;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

pub const NAME: &str = "drop events";

/// Events per job, so that client writes are committed in between.
const JOB_EVENTS: usize = 1000;
const ONE_FEED: BatchLimits = BatchLimits { entries: 1, bytes: 1 << 10 };

pub struct DropEvents(Mutex<QueueReader>);

impl Default for DropEvents {
    fn default() -> Self {
        Self(Mutex::new(QueueReader::new(Kind::DropEvents)))
    }
}

impl Worker<Background> for DropEvents {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let pause = Schedule { delay: background.settings.drop_delay, per_rank_delay: Duration::ZERO }
            .poll_interval();
        if node.control.cluster.layout().is_empty() {
            return Ok(Next::After(pause));
        }
        let no_delay = Schedule { delay: Duration::ZERO, per_rank_delay: Duration::ZERO };
        let eligible = self.0.lock().await.next(node, report, no_delay, ONE_FEED, |_| true).await?;
        for (key, entry) in eligible.entries {
            if let Work::DropEvents { partition_key, until } = &entry.work {
                drop_until(node, report, partition_key, *until).await?;
            }
            node.rows.plane()?.commit.submit(Job::done(vec![(key, entry)])).await?;
        }
        Ok(if eligible.is_last { Next::After(pause) } else { Next::Again })
    }
}

async fn drop_until(
    node: &Arc<Node>,
    report: &Report,
    partition_key: &[u8],
    until: u64,
) -> Result<(), WorkerError> {
    let plane = node.rows.plane()?;
    let (tables, mut from) = (plane.tables, None);
    loop {
        let partition_key = partition_key.to_vec();
        let read = move |node: &Node| {
            let view = node.rows.engine.snapshot();
            tables.events_until(&*view, &partition_key, until, from.as_ref(), JOB_EVENTS)
        };
        let keys = pull::read_blocking(node, read).await?;
        let count = keys.len();
        from = keys.last().cloned();
        plane.commit.submit(Job::drop_events(keys)).await?;
        report.count(count as u64, 0);
        if count < JOB_EVENTS {
            return Ok(());
        }
    }
}
