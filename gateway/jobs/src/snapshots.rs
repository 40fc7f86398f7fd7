//! Creates and deletes the buckets' scheduled snapshots.

use super::buckets::{self, JobError, Work};
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::{Setting as _, Snapshots};
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::Gateway;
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
        let visit = |row: SettingsRow| async move {
            gateway.control.apply_schedule(row.bucket).await.map(|()| Work::Done)
        };
        buckets::for_each(gateway, report, Snapshots::NUMBER, visit).await?;
        Ok(Next::After(INTERVAL))
    }
}
