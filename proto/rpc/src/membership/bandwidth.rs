//! Applies the bandwidth file, in which a machine's owner schedules rate limits, to the flow control of this process, and reports rates and limits.

use crate::cluster::Cluster;
use crate::message::membership::{BandwidthReport, LimitedRate};
use crate::transport::flow_control::{MIN_LIMIT, RateLimits};
use hayloft_common::config::bandwidth::{MIN_RATE, Schedule, TimeOfDay, human_rate};
use hayloft_common::telemetry::bandwidth::BandwidthMetrics;
use hayloft_common::telemetry::metric::{MetricError, Metrics};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The interval between reads of the file. They are served from the page cache, so they wake no disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const _: () = assert!(MIN_RATE >= MIN_LIMIT, "flow control must hold every limit that the file can set");

/// The limits of one process. There are none until `follow` loads a bandwidth file.
pub struct Bandwidth {
    cluster: Arc<Cluster>,
    file: Mutex<FileState>,
}

#[derive(Default)]
struct FileState {
    /// The last valid content.
    schedule: Schedule,
    /// Why the present content is not valid.
    error: Option<String>,
}

impl Bandwidth {
    pub fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self { cluster, file: Mutex::default() })
    }

    /// Applies the file now, and then in the background for as long as the process runs.
    pub async fn follow(self: &Arc<Self>, path: PathBuf) {
        let (this, path) = (self.clone(), Arc::<Path>::from(path));
        this.refresh(path.clone()).await;
        self.cluster.env().spawn("bandwidth limits", async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                this.refresh(path.clone()).await;
            }
        });
    }

    async fn refresh(self: &Arc<Self>, path: Arc<Path>) {
        let this = self.clone();
        // `run_blocking` fails only during shutdown.
        let Ok(limits) = self.cluster.env().run_blocking(move || this.read(&path)).await else { return };
        let flow = self.cluster.pool().flow();
        if flow.limits() != limits {
            let format_limit = |limit: Option<u64>| limit.map_or("off".to_owned(), human_rate);
            tracing::info!(
                upload = format_limit(limits.upload),
                download = format_limit(limits.download),
                "bandwidth limits changed"
            );
            flow.set_limits(limits);
        }
    }

    /// The limits that apply now. If the file is invalid, the last valid schedule stays in effect. Blocks on file I/O.
    fn read(&self, path: &Path) -> RateLimits {
        let loaded = Schedule::load(path).map_err(|error| error.to_string());
        let now = TimeOfDay::local(self.cluster.env().wall_millis());
        let mut file = self.file.lock();
        match loaded {
            Ok(schedule) => *file = FileState { schedule, error: None },
            Err(error) if file.error.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::error!(
                    error,
                    "cannot apply the bandwidth file; keeping the limits that were last read since this daemon started, if any"
                );
                file.error = Some(error);
            }
        }
        let (upload, download) = file.schedule.at(now);
        RateLimits { upload: upload.bytes_per_sec(), download: download.bytes_per_sec() }
    }

    pub fn report(&self) -> BandwidthReport {
        let flow = self.cluster.pool().flow();
        let (rates, limits) = (flow.rates(), flow.limits());
        BandwidthReport {
            upload: LimitedRate { rate: rates.upload, limit: limits.upload },
            download: LimitedRate { rate: rates.download, limit: limits.download },
            is_file_invalid: self.file.lock().error.is_some(),
            is_counted_by_node: self.cluster.colocated_node().is_some(),
        }
    }

    /// Adds the rates and limits to a daemon's metrics.
    pub fn export(self: &Arc<Self>, metrics: &Metrics) -> Result<(), MetricError> {
        let (this, gauges) = (self.clone(), BandwidthMetrics::new(metrics)?);
        metrics.on_scrape(move || {
            let BandwidthReport { upload, download, is_file_invalid, .. } = this.report();
            gauges.set("upload", upload.rate, upload.limit);
            gauges.set("download", download.rate, download.limit);
            gauges.file_valid.set(i64::from(!is_file_invalid));
        });
        Ok(())
    }
}
