//! Creates and deletes the buckets' scheduled snapshots.

use super::buckets::{self, JobError, Work};
use hayloft_common::schema::setting::{Setting as _, Snapshots};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::Gateway;
use hayloft_gateway_data::control::cached_settings::Settings;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_mins(10);

pub struct ScheduledSnapshots;

impl Worker<Gateway> for ScheduledSnapshots {
    type Error = JobError;

    fn name(&self) -> &'static str {
        "bucket snapshots"
    }

    fn start_jitter(&self) -> Duration {
        INTERVAL
    }

    fn wakeup(&self, gateway: &Gateway) -> impl Future<Output = ()> + Send {
        gateway.control.job_setting_changed()
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let visit = |settings: Arc<Settings>| async move {
            let (mut snapshots, now_ms) =
                (settings.get::<Snapshots>()?.unwrap_or_default(), gateway.env().confirmed_wall_millis());
            if now_ms.is_some_and(|now_ms| snapshots.run_schedule(now_ms)) {
                gateway.control.apply_schedule(settings.row.bucket).await?;
            }
            Ok(Work::Done)
        };
        buckets::for_each(gateway, report, Snapshots::NUMBER, visit).await?;
        Ok(Next::After(INTERVAL))
    }
}
