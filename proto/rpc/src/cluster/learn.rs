//! Verifies and adopts layouts received from peers, and sends the current layout to nodes that are behind.

use super::{Cluster, forced_layout};
use crate::error::RpcError;
use crate::message::Message;
use crate::message::membership::LearnLayout;
use crate::roster::signed::Decision;
use crate::transport::body::Body;
use crate::transport::handshake::hello::Role;
use hayloft_common::boxed;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, is_forced_since};
use hayloft_common::planted::PlantedBug;
use hayloft_common::{codec, watch};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The timeout of sending the layout to an outdated node, and the minimum interval between two such calls.
const SEND_LAYOUT_DEADLINE: Duration = Duration::from_secs(5);
const SEND_LAYOUT_INTERVAL: Duration = Duration::from_millis(500);

impl Cluster {
    /// Adopts `layout` if it is authentic, and is either newer than the current layout or the same with a renewed signature. Returns whether the
    /// current layout is now at least as new as `layout`.
    #[boxed]
    pub async fn learn(&self, layout: ActiveLayout) -> bool {
        self.leave_abandoned_layout();
        let current = self.layout();
        if layout.epoch <= current.epoch {
            if self.pool.trust().lacks_signature(&current) && layout == *current && self.verify(&layout) {
                self.adopt(layout).await;
            }
            return true;
        }
        self.verify(&layout) && self.adopt(layout).await
    }

    /// Makes a gateway drop a layout that the owner has abandoned. It then serves nothing until it has the chosen one, whose epoch may be lower.
    /// A storage node keeps its layout, because its rows belong to it.
    pub(crate) fn leave_abandoned_layout(&self) {
        let current = self.layout();
        if self.pool.role() != Role::Gateway || !self.pool.trust().is_abandoned(current.epoch) {
            return;
        }
        let empty = Arc::new(ActiveLayout::empty(current.current.parameters, current.current.bits));
        self.layout.rcu(|old| if old.epoch == current.epoch { empty.clone() } else { old.clone() });
        self.epochs.send_modify(|epoch| *epoch = self.layout().epoch);
        tracing::warn!(
            epoch = current.epoch,
            "leaving the layout, because another one was chosen with the recovery key"
        );
    }

    /// Whether a layout has the required signature. A gateway also rejects epochs below the one that it has saved, so that an old layout cannot be
    /// replayed to it after a restart.
    pub(crate) fn verify(&self, layout: &ActiveLayout) -> bool {
        let trust = self.pool.trust();
        let is_replay = self.pool.role() == Role::Gateway
            && layout.epoch < trust.saved_epoch()
            && !trust.has_bug(PlantedBug::LayoutReplayed);
        let is_valid = !is_replay && trust.is_signed_layout(layout, Decision::Committed);
        if !is_valid {
            tracing::debug!(epoch = layout.epoch, is_replay, "refusing a layout that cannot be verified");
            self.unverified.send_modify(|count| *count += 1);
        }
        is_valid
    }

    /// Subscribes to the count of layouts that failed verification. Such a layout is not always forged: its signer may be a gateway that was
    /// removed after the commit.
    pub fn unverified_layouts(&self) -> watch::Receiver<u64> {
        self.unverified.subscribe()
    }

    /// The reason to reject a layout even though it is authentic, if any.
    fn rejection_reason(&self, layout: &ActiveLayout) -> Option<&'static str> {
        let (trust, current) = (self.pool.trust(), self.layout());
        if layout
            .live()
            .chain(&layout.queued)
            .flat_map(|layout| &layout.nodes)
            .any(|node| trust.is_bridge(*node))
        {
            return Some("gives a role to a bridge");
        }
        if trust.is_abandoned(layout.epoch) {
            return Some("was abandoned with the recovery key");
        }
        if !forced_layout::is_own_side(&self.pool, current.epoch.max(trust.saved_epoch()), layout.epoch) {
            return Some("is one of several that were chosen with the recovery key");
        }
        let is_split_brain = is_forced_since(current.epoch, layout.epoch)
            && !trust.has_bug(PlantedBug::FollowsForcedLayout)
            && (self.store.has_partitions()
                || !trust.is_abandoned(current.epoch)
                    && forced_layout::is_contested(&self.pool, self.colocated_node(), &current, layout));
        is_split_brain.then_some("was forced with `force-new-cluster` on another machine")
    }

    /// Stores and uses a layout that the caller has verified. Returns false if it was refused.
    pub(crate) async fn adopt(&self, layout: ActiveLayout) -> bool {
        if let Some(rejection_reason) = self.rejection_reason(&layout) {
            if self.refused_epoch.swap(layout.epoch, Ordering::Relaxed) != layout.epoch {
                tracing::error!(
                    epoch = layout.epoch,
                    "refusing a layout that {rejection_reason}; no data is dropped here. See `hayloft status`"
                );
            }
            return false;
        }
        if let Err(error) = self.store.persist(&layout).await {
            tracing::error!(epoch = layout.epoch, %error, "cannot store a newer layout, so it is not used; check the metadata disk");
            return false;
        }
        let new = Arc::new(layout);
        self.layout.rcu(|old| if old.epoch < new.epoch || *old == new { new.clone() } else { old.clone() });
        self.update_zones();
        if self.pool.role() == Role::Gateway
            && self.pool.trust().requires_signatures()
            && self.layout() == new
        {
            self.pool.trust().record_epoch(new.epoch);
        }
        self.epochs.send_if_modified(|epoch| {
            let newer = *epoch < new.epoch;
            *epoch = new.epoch.max(*epoch);
            newer
        });
        tracing::info!(epoch = new.epoch, version = new.current.version, phase = ?new.phase, "layout adopted");
        // The choice may have arrived after the check above.
        self.leave_abandoned_layout();
        true
    }

    /// As [`Cluster::call_at`] without bodies, for calls outside the quorum driver. If the node refuses `epoch` as stale, this member adopts the
    /// node's layout, so that the caller's next attempt can succeed.
    pub async fn request_at<M: Message>(
        &self,
        epoch: u64,
        node: NodeId,
        request: &M,
        deadline: Duration,
    ) -> Result<M::Reply, RpcError> {
        let result =
            self.call_at(epoch, node, request, Body::empty(), deadline).await.map(|(reply, _)| reply);
        if let Err(RpcError::StaleEpoch { layout }) = &result {
            self.learn_encoded(layout).await;
        }
        result
    }

    /// As [`Cluster::learn`], for the encoded layout in a `StaleEpoch` error.
    pub async fn learn_encoded(&self, layout: &[u8]) -> bool {
        match codec::decode::<ActiveLayout>(layout) {
            Ok(layout) => self.learn(layout).await,
            Err(error) => {
                tracing::warn!(%error, "cannot decode a layout sent by a peer");
                false
            }
        }
    }

    /// Sends the current layout in the background to a node that seems outdated. Repeats for one epoch are rate-limited.
    pub fn send_layout(self: &Arc<Self>, node: NodeId) {
        let (layout, now) = (self.layout(), self.env.now());
        let mut layouts_sent = self.layouts_sent.lock();
        let is_recent = |(epoch, when): &(u64, Duration)| {
            *epoch == layout.epoch && now.saturating_sub(*when) < SEND_LAYOUT_INTERVAL
        };
        if layout.is_empty() || layouts_sent.get(&node).is_some_and(is_recent) {
            return;
        }
        layouts_sent.insert(node, (layout.epoch, now));
        drop(layouts_sent);
        let this = self.clone();
        self.env.spawn("send the layout", async move {
            let learn = LearnLayout { layout: (*layout).clone() };
            if let Err(error) = this.request(node, &learn, SEND_LAYOUT_DEADLINE).await {
                tracing::debug!(node = %node.short(), %error, "cannot send the layout to an outdated node");
            }
        });
    }
}
