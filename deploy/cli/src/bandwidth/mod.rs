//! `hayloft bandwidth`: shows and changes this machine's limits for traffic to other zones.
//!
//! The command needs no gateway and no admin token, so that a person who hosts a node for someone else can use it. It writes the
//! bandwidth file, which the daemons watch, and then reads their metrics to confirm that they have applied the limits.

mod daemon;
mod show;

use crate::ctl::{ConfigLocation, Connection, Report};
use crate::host::local::edit_file;
use anyhow::{anyhow, bail, ensure};
use clap::Args;
use daemon::{Daemon, Machine, Usage};
use hayloft_common::boxed;
use hayloft_common::config::bandwidth::{Limit, Period, Schedule, TimeOfDay, TimeRange};
use hayloft_common::env::Env;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// How long the command waits for a running daemon to apply a change. Daemons read the file every second.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug, Default)]
pub struct Options {
    /// Limit for what this machine sends, such as 4Mbit or 500KB/s, or `off`
    #[arg(long, value_name = "RATE")]
    upload: Option<Limit>,
    /// Limit for what this machine receives, or `off`
    #[arg(long, value_name = "RATE")]
    download: Option<Limit>,
    /// Change the limits only for this part of every day, in local time, such as 08:00-23:00 or 23:00-07:00
    #[arg(long, value_name = "FROM-TO")]
    between: Option<TimeRange>,
    /// First remove all limits and the schedule; with --between, only that period
    #[arg(long)]
    clear: bool,
    #[command(flatten)]
    location: ConfigLocation,
}

impl Options {
    fn sets_a_limit(&self) -> bool {
        self.upload.or(self.download).is_some()
    }

    /// Returns the updated schedule. A full `--clear` does not call `current`, so it can replace an invalid file.
    fn apply(&self, current: impl FnOnce() -> anyhow::Result<Schedule>) -> anyhow::Result<Schedule> {
        let Self { upload, download, .. } = *self;
        let Some(between) = self.between else {
            let mut schedule = if self.clear { Schedule::default() } else { current()? };
            schedule.upload = upload.unwrap_or(schedule.upload);
            schedule.download = download.unwrap_or(schedule.download);
            return Ok(schedule);
        };
        let mut schedule = current()?;
        let was_removed = self.clear && schedule.remove_period(between);
        if self.sets_a_limit() {
            schedule.set_period(Period { between, upload, download }).map_err(|overlap| {
                anyhow!(
                    "{overlap}. Remove the first with `hayloft bandwidth --clear --between {}`",
                    overlap.existing
                )
            })?;
        } else if !was_removed {
            bail!("the schedule has no period {between}: run `hayloft bandwidth` to list its periods");
        }
        Ok(schedule)
    }
}

/// Runs the command. Fails if `connection` names an admin URL or a cluster, because limits can only be set locally.
#[boxed]
pub async fn run(options: &Options, connection: &Connection) -> anyhow::Result<Report> {
    ensure!(
        connection.admin_url.is_none() && connection.cluster.is_none(),
        "bandwidth limits are set on each machine, not through the admin API: run this command there, without --admin-url or \
         --cluster. For a daemon of `hayloft dev`, name its config.toml with --config"
    );
    let is_change = options.clear || options.sets_a_limit();
    ensure!(is_change || options.between.is_none(), "--between needs --upload, --download or --clear");
    let machine = Machine::find(&options.location, &connection.instance)?;
    let schedule = if is_change { change(&machine.file, options)? } else { load(&machine.file)? };
    let deadline = Instant::now() + if is_change { APPLY_TIMEOUT } else { Duration::ZERO };
    let env = Env::real();
    let usage = machine.daemons.iter().map(|daemon| usage_after_change(&env, daemon, &schedule, deadline));
    let usage = futures::future::join_all(usage).await;
    Ok(show::report(&machine, &schedule, &usage, TimeOfDay::local(env.wall_millis())))
}

fn load(file: &Path) -> anyhow::Result<Schedule> {
    Schedule::load(file).map_err(|error| {
        anyhow!("{error}\nCorrect the file, or replace it with `hayloft bandwidth --clear`.")
    })
}

fn change(file: &Path, options: &Options) -> anyhow::Result<Schedule> {
    edit_file(file, "bandwidth_file", || options.apply(|| load(file)))
}

/// Polls a daemon's usage until it has applied the schedule or the deadline passes.
async fn usage_after_change(
    env: &Env,
    daemon: &Daemon,
    schedule: &Schedule,
    deadline: Instant,
) -> anyhow::Result<Usage> {
    loop {
        let usage = daemon.usage(env).await?;
        if usage.has_applied(schedule, TimeOfDay::local(env.wall_millis())) || Instant::now() >= deadline {
            return Ok(usage);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::os::unix::fs::PermissionsExt as _;

    fn run(file: &Path, line: &str) -> anyhow::Result<Schedule> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        change(file, &Line::try_parse_from(std::iter::once("bandwidth").chain(line.split(' ')))?.options)
    }

    #[test]
    fn change_preserves_unspecified_limits() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("bandwidth.toml");
        run(&file, "--upload 4Mbit").unwrap();
        run(&file, "--upload off --between 23:00-07:00").unwrap();
        let schedule = run(&file, "--download 1MB/s").unwrap();
        assert_eq!((schedule.upload.bytes_per_sec(), schedule.periods().len()), (Some(500_000), 1));
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o644);

        let error = run(&file, "--upload 1Mbit --between 6-8").unwrap_err().to_string();
        assert!(error.contains("--clear --between 23:00-07:00"), "{error}");
        assert!(
            run(&file, "--clear --between 6-8").unwrap_err().to_string().contains("no period 06:00-08:00")
        );
        assert_eq!(load(&file).unwrap(), schedule);

        let without_night = run(&file, "--clear --between 23-7").unwrap();
        assert!(without_night.periods().is_empty() && without_night.download == schedule.download);
    }

    #[test]
    fn only_clear_replaces_an_invalid_file_and_symlinks_are_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("shared.toml"), dir.path().join("bandwidth.toml"));
        std::fs::write(&file, "upload = fast").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(run(&link, "--download 8Mbit").unwrap_err().to_string().contains("bandwidth.toml:1"));
        let schedule = run(&link, "--clear --download 8Mbit").unwrap();
        assert!(link.is_symlink() && load(&file).unwrap() == schedule);
    }
}
