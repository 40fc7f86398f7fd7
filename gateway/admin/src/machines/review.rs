//! The GetReview and ConfirmReview endpoints.
//!
//! Removing a gateway starts a review: settings that the gateway could have tampered with are paused until the operator confirms them.
//! `data::control::review` enforces the pause.

use super::FULL_SCOPE;
use super::inventory::InventoryEntry;
use crate::action::is_read_only;
use crate::health::removed_gateway_can_reach_quorum;
use crate::state::AdminCaller;
use crate::{Admin, AdminError, AdminResult, Call};
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_proto::admin::{ConfirmReview, Endpoint, NextStep, ReviewInfo};
use hayloft_proto::roster::Review;
use std::time::Duration;

/// How long the cluster status waits for the review's state. The status must still respond when there is no quorum.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The changes that an unconfirmed token may make, because they give nobody access and delete no data. Any other is refused rather than
/// listed: it could arrive between the operator's look at the list and the confirmation.
const HARMLESS: [Endpoint; 9] = [
    Endpoint::CreateBucketSnapshot,
    Endpoint::CreateMetadataSnapshot,
    Endpoint::CreateRecoveryPoint,
    Endpoint::DeleteAdminToken,
    Endpoint::DeleteKey,
    Endpoint::DenyBucketKey,
    Endpoint::RemoveKeyTrust,
    Endpoint::RetryBlockResync,
    Endpoint::TestTarget,
];
/// The endpoints that restore a quorum, without which the confirmations cannot be read.
const RESTORE_QUORUM: [Endpoint; 9] = [
    Endpoint::AcceptDisk,
    Endpoint::ApplyClusterLayout,
    Endpoint::CancelClusterLayoutChange,
    Endpoint::ClusterLayoutSkipDeadNodes,
    Endpoint::ImportRoster,
    Endpoint::LaunchRepairOperation,
    Endpoint::RemoveMachine,
    Endpoint::RevertClusterLayout,
    Endpoint::UpdateClusterLayout,
];

impl AdminError {
    pub(crate) fn unconfirmed_token() -> Self {
        Self::forbidden(
            "this token was refused, because a removed gateway could have created it: confirm it with `hayloft review`, using the \
             admin token of the gateway's configuration",
        )
    }
}

impl Admin {
    pub(crate) async fn check_token_review(&self, endpoint: Endpoint, call: &Call) -> AdminResult<()> {
        if (is_read_only(endpoint) || HARMLESS.contains(&endpoint)) && !call.flag("showSecretKey") {
            return Ok(());
        }
        match self.require_confirmed(&call.caller).await {
            Err(error) if error.is_transient() && RESTORE_QUORUM.contains(&endpoint) => Ok(()),
            result => result,
        }
    }

    pub(crate) async fn require_confirmed(&self, caller: &AdminCaller) -> AdminResult<()> {
        if let AdminCaller::Token(row) = caller
            && self.gateway.control.awaits_review(Item::Token(row.id.clone())).await?
        {
            return Err(AdminError::unconfirmed_token());
        }
        Ok(())
    }

    /// The open review, with its unconfirmed items.
    async fn unconfirmed(&self) -> AdminResult<Option<(Review, Vec<InventoryEntry>)>> {
        let Some((review, confirmed)) = self.gateway.control.unfinished_review().await? else {
            return Ok(None);
        };
        let mut all = Box::pin(self.inventory()).await?;
        all.retain(|entry| !confirmed.covers(&entry.item));
        Ok(Some((review, all)))
    }

    pub(crate) async fn review_info(&self, caller: &AdminCaller) -> AdminResult<ReviewInfo> {
        caller.require(FULL_SCOPE, "list all keys, tokens and settings for a review")?;
        let Some((review, all)) = self.unconfirmed().await? else { return Ok(ReviewInfo::default()) };
        Ok(ReviewInfo {
            is_open: true,
            pauses_clients: review.pauses_clients,
            items: all.iter().map(|entry| entry.to_api(review)).collect(),
            warnings: Vec::new(),
        })
    }

    pub(crate) async fn confirm_review(
        &self,
        caller: &AdminCaller,
        request: ConfirmReview,
    ) -> AdminResult<ReviewInfo> {
        caller.require(FULL_SCOPE, "confirm what a removed gateway could have left behind")?;
        let delivery = self.deliver_roster().await;
        let Some((review, all)) = self.unconfirmed().await? else { return Ok(ReviewInfo::default()) };
        if removed_gateway_can_reach_quorum(&self.monitor.facts(), &delivery.confirmed) {
            return Err(AdminError::unavailable(
                "nothing was confirmed, because the removed gateway may still write through nodes that are down: bring them back first",
            ));
        }
        if let Some(id) = request.items.iter().find(|id| !all.iter().any(|entry| entry.id() == **id)) {
            let text = format!(
                "nothing was confirmed, because no waiting item has the ID `{id}`: copy it from `hayloft review`"
            );
            return Err(AdminError::not_found("NoSuchReviewItem", text));
        }
        let (chosen, remaining): (Vec<InventoryEntry>, Vec<InventoryEntry>) =
            all.into_iter().partition(|entry| request.all || request.items.contains(&entry.id()));
        let items = (!remaining.is_empty()).then(|| chosen.into_iter().map(|entry| entry.item).collect());
        self.gateway.control.confirm(review, items).await?;
        self.review_info(caller).await
    }

    /// The review to include in a removal's response; errors are only logged. If `close_if_empty` is set, an empty review is closed.
    pub(super) async fn review_for_removal(
        &self,
        caller: &AdminCaller,
        close_if_empty: bool,
    ) -> Option<ReviewInfo> {
        let info = match self.review_info(caller).await {
            Ok(info) if close_if_empty && info.is_open && info.items.is_empty() => {
                self.confirm_review(caller, ConfirmReview::default()).await
            }
            info => info,
        };
        info.inspect_err(
            |error| tracing::warn!(%error, "cannot list what a removed gateway could have left behind"),
        )
        .ok()
    }

    pub(crate) async fn review_step(&self) -> Option<NextStep> {
        let open = tokio::time::timeout(STATUS_TIMEOUT, self.gateway.control.unfinished_review()).await;
        // Without a quorum nothing can be confirmed, and the status reports that problem instead.
        let Ok(Ok(Some((review, _)))) = open else { return None };
        let clients = if review.pauses_clients { "clients, " } else { "" };
        let text = format!(
            "A gateway was removed, so {clients}replication, notifications, alerts, migrations and lifecycle rules are paused until you \
             confirm them. `hayloft review` lists them."
        );
        Some(NextStep { text, commands: Vec::new() })
    }
}
