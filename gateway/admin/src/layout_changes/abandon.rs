//! Abandons a layout change that is still copying: back to the old layout, or on to the newest queued one.

use super::{ApplyError, CancelRefusal, LayoutManager, names};
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, InvalidLayout, Layout, Phase};
use hayloft_proto::message::membership::ReadStatus;
use std::collections::BTreeSet;

impl LayoutManager {
    /// Abandons the change to `version` and all queued layouts, and returns to the old layout.
    #[boxed]
    pub async fn cancel(&self, version: u64) -> Result<ActiveLayout, ApplyError> {
        let (before, _) = self.current().await?;
        check_abandon(&before, version)?;
        let is_old = |old: &Layout| {
            *old == Layout { version: old.version, applied_by: old.applied_by, ..before.newest().clone() }
        };
        if before.queued.is_empty()
            && before.follows_abandoned_change()
            && before.old.as_ref().is_some_and(is_old)
        {
            return Err(CancelRefusal::AlreadyCancelled.into());
        }
        let applied_by = self.env.random_u64();
        self.abandon(&before, |latest| latest.cancel(applied_by)).await
    }

    /// Abandons the change of `before`, and moves straight to its newest queued layout.
    #[boxed]
    pub async fn supersede(&self, before: &ActiveLayout) -> Result<ActiveLayout, ApplyError> {
        check_abandon(before, before.current.version)?;
        self.abandon(before, ActiveLayout::supersede).await
    }

    async fn abandon(
        &self,
        before: &ActiveLayout,
        next: impl Fn(&ActiveLayout) -> Result<ActiveLayout, InvalidLayout>,
    ) -> Result<ActiveLayout, ApplyError> {
        // Earlier releases cannot decode a change that leaves out a version.
        self.cluster().require(Capability::AbandonedChanges)?;
        let proposed = next(before)?;
        self.check_majority(proposed.storage_nodes()).await?;
        let agreed = self.agreement.change(|latest| {
            check_abandon(latest, before.current.version)?;
            if latest.newest() != before.newest() {
                return Err(ApplyError::Conflict { version: latest.newest().version });
            }
            Ok(next(latest)?)
        });
        agreed.await.or_else(|error| {
            // The epoch may have been decided before this gateway learned the outcome.
            let latest = self.cluster().layout();
            if latest.current == proposed.current { Ok((*latest).clone()) } else { Err(error) }
        })
    }

    /// The abandoned layout's nodes stop voting, so the others must be a majority by themselves.
    async fn check_majority(&self, voters: Vec<NodeId>) -> Result<(), CancelRefusal> {
        let replies = self.call_all(voters, &ReadStatus {}).await;
        let down: BTreeSet<NodeId> =
            replies.iter().filter(|(_, reply)| reply.is_err()).map(|(node, _)| *node).collect();
        if 2 * down.len() < replies.len() {
            Ok(())
        } else {
            Err(CancelRefusal::NoMajority { down: names(&down) })
        }
    }
}

fn check_abandon(layout: &ActiveLayout, version: u64) -> Result<(), ApplyError> {
    match layout.phase {
        Phase::Stable => Err(CancelRefusal::NoChange.into()),
        _ if layout.current.version != version => {
            Err(ApplyError::OtherChange { requested: version, in_progress: layout.current.version })
        }
        Phase::Synced => Err(CancelRefusal::AlreadyCopied.into()),
        Phase::Introduced if layout.may_abandon() => Ok(()),
        Phase::Introduced => Err(CancelRefusal::SourcesSkipped.into()),
    }
}
