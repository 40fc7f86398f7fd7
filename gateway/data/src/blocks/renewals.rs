//! Tracks when the references of an uncommitted version were renewed, and when they are due again. It does no I/O.

use crate::rows::dual_instant::DualInstant;
use hayloft_common::env::Env;
use hayloft_common::times::{COMMIT_MAX_AGE, HEARTBEAT, HEARTBEAT_RETRY, RENEWAL_MAX_AGE};
use std::time::Duration;

#[derive(Clone, Copy)]
pub(crate) struct Renewals {
    /// A lower bound on when each reference was last written or renewed.
    since: DualInstant,
    /// The next renewal, by `Env::now`.
    due: Duration,
    /// A renewal came too late. Nodes may have begun to collect the references, or the wall clock has only jumped. The commit finds out, under a
    /// new id.
    has_lapsed: bool,
}

impl Renewals {
    /// For references that are written from now on.
    pub(crate) fn begin(env: &Env) -> Self {
        let since = DualInstant::now(env);
        Self { since, due: since.monotonic() + HEARTBEAT, has_lapsed: false }
    }

    /// Whether no node can have begun to delete the references.
    pub(super) fn is_fresh(&self, env: &Env) -> bool {
        !self.has_lapsed && self.since.age(env) <= COMMIT_MAX_AGE
    }

    pub(super) fn time_until_due(&self, env: &Env) -> Duration {
        self.due.saturating_sub(env.now())
    }

    pub(super) fn is_due(&self, env: &Env) -> bool {
        self.time_until_due(env).is_zero()
    }

    /// Records that every reference was written or renewed at `since` or later.
    pub(super) fn succeeded(&mut self, env: &Env, since: DualInstant) {
        *self = Self { since, due: env.now() + HEARTBEAT, has_lapsed: !self.is_fresh(env) };
    }

    /// Schedules a retry. Returns false if renewals have failed for too long. The wall clock has no say in this, because a lapse is safe.
    pub(super) fn retry(&mut self, env: &Env) -> bool {
        let now = env.now();
        self.due = now + HEARTBEAT_RETRY;
        now.saturating_sub(self.since.monotonic()) <= RENEWAL_MAX_AGE
    }
}
