//! The ways out of a layout change: the operator cancels it, or a queued layout supersedes one that a full node blocks.

use super::MAX_REPORT_AGE;
use crate::health::{interrupted_replacement, relieved_by_queue};
use crate::layout_changes::{ApplyError, CancelRefusal};
use crate::{Admin, AdminError, AdminResult};
use hayloft_common::env::BackOff;
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::Gateway;
use hayloft_proto::admin::{AppliedLayout, AppliedState, CancelClusterLayoutChange, EventKind};
use std::sync::Arc;
use std::time::Duration;

/// How often the nodes' space is checked while a layout is queued.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Every new epoch wakes the job.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);

impl Admin {
    pub(crate) async fn cancel_layout_change(
        &self,
        request: CancelClusterLayoutChange,
    ) -> AdminResult<AppliedLayout> {
        self.layout.current().await?;
        let facts = self.monitor.facts();
        if let Some(lost) = interrupted_replacement(&facts) {
            return Err(
                ApplyError::from(CancelRefusal::ReplacesLostMachine { lost: self.name_of(lost) }).into()
            );
        }
        let active = self.layout.cancel(request.version).await?;
        let mut message = vec![format!(
            "The change to version {} is cancelled. Version {} has the former roles, and its nodes already have the data.",
            request.version, active.current.version
        )];
        let discarded = facts.layout.queued.iter();
        message
            .extend(discarded.map(|queued| format!("The queued version {} is discarded.", queued.version)));
        message.push(
            "The copies that the change made are deleted once those nodes have confirmed theirs.".to_owned(),
        );
        let layout = self.annotated(&active.current, &self.membership.staged());
        Ok(AppliedLayout { message, layout, state: AppliedState::Moving, statistics: None })
    }

    /// Moves straight to the newest queued layout, if it relieves a node that blocks the change in progress. Returns what was done.
    pub(super) async fn supersede_blocked_change(&self) -> Result<Option<String>, ApplyError> {
        let facts = self.monitor.facts();
        let Some(node) = relieved_by_queue(&facts) else { return Ok(None) };
        let (abandoned, newest) = (facts.layout.current.version, facts.layout.newest());
        match self.layout.supersede(&facts.layout).await {
            // The job of this or another gateway may have been faster.
            Err(error) if self.membership.cluster().layout().current.version == abandoned => {
                return Err(error);
            }
            Err(_) | Ok(_) => {}
        }
        Ok(Some(format!(
            "The change to layout version {abandoned} is abandoned for version {}, because {} lacks the space for it.",
            newest.version,
            self.name_of(node)
        )))
    }
}

/// The job that supersedes a change which becomes blocked after its remedy was queued.
pub struct BlockedChanges(pub Arc<Admin>);

impl Worker<Gateway> for BlockedChanges {
    type Error = AdminError;

    const BACK_OFF: BackOff = BackOff { first: POLL_INTERVAL, longest: Duration::from_secs(30) };

    fn name(&self) -> &'static str {
        "blocked layout changes"
    }

    fn wakeup(&self, _: &Gateway) -> impl Future<Output = ()> + Send {
        let mut epochs = self.0.membership.cluster().epochs();
        async move {
            // The sender lives as long as the gateway.
            let _ = epochs.changed().await;
        }
    }

    async fn step(&self, _: &Arc<Gateway>, _: &Report) -> AdminResult<Next> {
        let admin = &self.0;
        if admin.membership.cluster().layout().queued.is_empty() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        // Leave the first attempt to the request that queued the layout, so that it can report the outcome.
        tokio::time::sleep(MAX_REPORT_AGE).await;
        admin.monitor.poll_nodes_if_older(POLL_INTERVAL).await;
        if let Some(text) = Box::pin(admin.supersede_blocked_change()).await? {
            admin.gateway.events.record_observation(EventKind::Change, text);
        }
        Ok(Next::After(POLL_INTERVAL))
    }
}
