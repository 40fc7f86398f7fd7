//! The goal of the encryption pass, derived from the key state in the roster (the cluster's membership log), and the context needed to run
//! it.

use super::progress::{Progress, Stage};
use crate::lifecycle::RequestCount;
use hayloft_common::crypt::{Generation, PLAINTEXT};
use hayloft_common::env::Env;
use hayloft_common::worker::Report;
use hayloft_gateway_data::Gateway;
use hayloft_proto::admin::EventKind;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::roster::{Entry, Roster, Statement};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// One stage to complete.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    /// [`Stage::Rows`] or [`Stage::Blocks`].
    pub(super) stage: Stage,
    /// The key generation that identifies this run of the stage. For rows it is the newest generation. For blocks it is the last generation
    /// that accepted plaintext.
    pub(super) generation: Generation,
}

impl Goal {
    /// `None` if the cluster is not encrypted, or has been encrypted since its creation and is not rotating its keys.
    pub(super) fn of(roster: &Roster) -> Option<Self> {
        let keys = roster.key_state();
        if keys.is_changing() {
            return Some(Self { stage: Stage::Rows, generation: keys.newest });
        }
        let conversions =
            roster.entries().filter_map(Entry::statement).filter_map(|statement| match statement {
                Statement::NewKey(new) if new.state.oldest == PLAINTEXT => Some(new.state.newest),
                _ => None,
            });
        conversions.max().map(|generation| Self { stage: Stage::Blocks, generation })
    }
}

/// The work towards one goal. It is dropped when the keys change.
pub(super) struct Job<'a> {
    pub(super) env: &'a Env,
    pub(super) gateway: &'a Gateway,
    pub(super) cluster: &'a Cluster,
    pub(super) request_count: &'a RequestCount,
    pub(super) report: &'a Report,
    pub(super) progress: &'a Mutex<Progress>,
    /// Notified when an operator asks for the progress.
    pub(super) check_requested: &'a Notify,
    pub(super) goal: Goal,
    pub(super) newest: Generation,
}

impl Job<'_> {
    pub(super) fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    pub(super) fn log_event(&self, message: String) {
        self.gateway.events.record_observation(EventKind::News, message);
    }

    pub(super) fn stage(&self) -> Stage {
        self.progress.lock().stage
    }
}
