//! Runs the keys of one batch of a restore, and counts their outcomes.

use crate::error::DomainResult;
use crate::objects::types::Restored;
use futures::stream::{FuturesOrdered, StreamExt as _};
use hayloft_common::env::Env;
use hayloft_proto::admin::RestoreAction;
use std::time::Duration;

/// Keys in flight. Each takes three round trips.
const PARALLEL: usize = 32;
/// A batch begins no further key after this time, so that its caller can show progress.
pub(crate) const BATCH_TIME: Duration = Duration::from_secs(5);
const MAX_EXAMPLES: usize = 10;

/// What a restore did to a key, or would do.
pub(crate) enum Outcome {
    Changed(Change),
    Unchanged,
    Kept,
    /// With the time of the delete marker, if there is one.
    Absent(Option<u64>),
    Failed(String),
}

pub(crate) struct Change {
    pub(crate) action: RestoreAction,
    pub(crate) bytes: u64,
    /// As [`Restored::growth`].
    pub(crate) growth: [i64; 2],
    pub(crate) lacks_acl: bool,
    pub(crate) has_acl: bool,
}

impl Change {
    /// From the sizes before and after. `None` means that there is nothing.
    pub(crate) fn of(before: Option<u64>, after: Option<u64>) -> Self {
        let action = match (before, after) {
            (_, None) => RestoreAction::Delete,
            (None, _) => RestoreAction::Create,
            _ => RestoreAction::Replace,
        };
        let size = |size: Option<u64>| i64::try_from(size.unwrap_or(0)).unwrap_or(i64::MAX);
        let growth = [i64::from(after.is_some()) - i64::from(before.is_some()), size(after) - size(before)];
        Self { action, bytes: after.unwrap_or(0), growth, lacks_acl: false, has_acl: false }
    }
}

impl Restored {
    pub(crate) fn record(&mut self, key: &str, outcome: Outcome) {
        match outcome {
            Outcome::Changed(Change { action, bytes, growth, lacks_acl, has_acl }) => {
                *if action == RestoreAction::Delete { &mut self.removed } else { &mut self.objects } += 1;
                self.replaced += u64::from(action == RestoreAction::Replace);
                self.bytes += bytes;
                self.growth = [0, 1].map(|n| self.growth[n].saturating_add(growth[n]));
                self.without_acl += u64::from(lacks_acl);
                self.with_acl += u64::from(has_acl);
                if self.examples.len() < MAX_EXAMPLES {
                    self.examples.push((key.to_owned(), action));
                }
            }
            Outcome::Unchanged => self.unchanged += 1,
            Outcome::Kept => self.kept += 1,
            Outcome::Absent(deleted_ms) => self.still_deleted_ms.extend(deleted_ms),
            Outcome::Failed(reason) => self.failed.push((key.to_owned(), reason)),
        }
    }
}

/// Runs `tasks` for at most [`BATCH_TIME`], and returns the index at which the next batch begins.
///
/// It fails only if nothing was changed, because an error would hide the changes. The next batch then reports the error if it lasts.
pub(crate) async fn run<F: Future<Output = DomainResult<Outcome>>>(
    env: &Env,
    is_dry_run: bool,
    tasks: Vec<F>,
    mut record: impl FnMut(usize, Outcome),
) -> DomainResult<usize> {
    let (mut tasks, mut running) = (tasks.into_iter(), FuturesOrdered::new());
    let (deadline, mut failure, mut has_changed, mut done) = (env.now() + BATCH_TIME, None, false, 0);
    for index in 0.. {
        while running.len() < PARALLEL
            && failure.is_none()
            && (done == 0 || env.now() < deadline)
            && let Some(task) = tasks.next()
        {
            running.push_back(task);
        }
        // Writes in flight finish after an error too, so that they leave no references behind.
        let Some(outcome) = running.next().await else { break };
        has_changed |= !is_dry_run && matches!(outcome, Ok(Outcome::Changed(_)));
        match outcome {
            Ok(outcome) if failure.is_none() => {
                record(index, outcome);
                done += 1;
            }
            Ok(outcome @ Outcome::Changed(_)) => record(index, outcome),
            Ok(_) => {}
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.filter(|_| !has_changed).map_or(Ok(done), Err)
}
