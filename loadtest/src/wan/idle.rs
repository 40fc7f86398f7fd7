//! Measures what a cluster without requests sends between its sites.

use super::session::Session;
use crate::load::Meter;
use crate::report::chart::short;
use crate::report::document::{Basis, TRAFFIC_QUESTION};
use crate::report::network::Idle;
use hayloft_common::config::size::human_size;
use hayloft_common::env::Env;
use std::time::Duration;

/// A second in which each host sends this much on average is not idle.
pub(super) const BUSY_BYTES_PER_HOST: u64 = 8_000;
const IDLE_SECONDS: usize = 5;
/// A cluster that is still busy then is measured as it is.
const MAX_SECONDS: usize = 20;
/// For this long after its start, a cluster sends about six times its idle traffic.
const START_UP: Duration = Duration::from_secs(35);
const MIN_QUIET_PERIOD: Duration = Duration::from_millis(250);
const SECONDS_PER_MONTH: f64 = 30.0 * 86_400.0;

impl Session {
    /// Waits until the start-up traffic has ended. Then adds the idle traffic to the report, and returns a meter that leaves it out.
    pub(super) async fn measure_settled_idle(&mut self, env: &Env) -> Meter {
        self.console
            .line(format_args!("waiting {} s for the new cluster to become idle", START_UP.as_secs()));
        tokio::time::sleep(START_UP).await;
        let meter = self.sample_idle(env, "Without requests").await;
        let month = human_size((meter.idle_bytes_per_second * SECONDS_PER_MONTH) as u64);
        let text = format!("That is {month} in 30 days, without periodic work such as repairs.");
        self.report.answer(TRAFFIC_QUESTION, Basis::Extrapolated, text);
        meter
    }

    /// As [`Self::measure_settled_idle`], without the wait.
    pub(super) async fn measure_idle(&mut self, env: &Env) -> Meter {
        self.sample_idle(env, "Without requests, but with its start-up traffic").await
    }

    /// New connections warm up with padding, which must end first.
    async fn sample_idle(&mut self, env: &Env, condition: &str) -> Meter {
        let emulator = &self.emulator;
        let busy = BUSY_BYTES_PER_HOST * emulator.topology().hosts.len() as u64;
        let (mut starts, mut quiet_seconds) = (Vec::new(), 0);
        while quiet_seconds < IDLE_SECONDS && starts.len() < MAX_SECONDS {
            starts.push((env.now(), emulator.counters()));
            let before = emulator.cross_zone_bytes();
            tokio::time::sleep(Duration::from_secs(1)).await;
            quiet_seconds = if emulator.cross_zone_bytes() - before < busy { quiet_seconds + 1 } else { 0 };
        }
        let (began, counters) = &starts[starts.len() - IDLE_SECONDS];
        let (seconds, lines) =
            (env.now().saturating_sub(*began).as_secs_f64(), emulator.lines_since(counters));
        let bytes_per_second = lines.iter().map(|line| line.bytes).sum::<u64>() as f64 / seconds;
        let subject = if self.stores.len() > 1 { "all stores together send" } else { "the cluster sends" };
        let text = format!("{condition}, {subject} {} kB/s between sites.", short(bytes_per_second / 1e3));
        self.report.answer(TRAFFIC_QUESTION, Basis::Measured, text);
        self.report.idle = Some(Idle { seconds, bytes_per_second, lines });
        Meter {
            env: env.clone(),
            sent: emulator.cross_zone_counter(),
            idle_bytes_per_second: bytes_per_second,
            quiet_period: MIN_QUIET_PERIOD
                .max(Duration::from_secs_f64(self.report.round_trip_ms.max(0.0) / 500.0)),
        }
    }
}
