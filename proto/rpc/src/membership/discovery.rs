//! Peer discovery at startup, from the configured addresses and those saved with the roster.

use super::{EAGER_INTERVAL, INTERVAL, Membership};
use hayloft_common::boxed;
use hayloft_common::config::Peer;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// Backoff between attempts at an address where no node answers.
pub(super) const DIAL_BACKOFF: BackOff = BackOff { first: EAGER_INTERVAL, longest: INTERVAL };
/// The interval between checks for a replacement node at a configured address whose node is down.
const REPLACEMENT_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// In a large cluster, a node dials its saved peers one at a time at this interval, starting after its own ID.
const SAVED_PEER_STAGGER: Duration = Duration::from_millis(500);

impl Membership {
    pub(super) fn start_discovery(self: &Arc<Self>) {
        let (env, pool) = (self.cluster.env(), self.cluster.pool());
        for bootstrap in self.bootstrap.clone() {
            env.spawn("bootstrap", self.clone().watch_bootstrap(bootstrap));
        }
        let (own, saved) = (pool.local_id(), pool.trust().addresses());
        let count = saved.iter().filter(|(node, _)| **node != own).count();
        let own_index = saved.iter().filter(|(node, _)| **node < own).count();
        let is_staggered = self.local_state.is_some() && count > pool.sparse().above;
        for (index, (node, addresses)) in saved.iter().filter(|(node, _)| **node != own).enumerate() {
            let position = if is_staggered { (index + count - own_index) % count } else { 0 };
            let delay = SAVED_PEER_STAGGER * position as u32;
            env.spawn("remembered peer", self.clone().dial_saved_peer(*node, addresses.clone(), delay));
        }
    }

    /// Connects to a bootstrap peer. With a roster, it redials the address whenever that peer is down, because a replacement node with a new ID may
    /// appear there. The replacement cannot dial nodes behind NAT, so they must dial it.
    async fn watch_bootstrap(self: Arc<Self>, bootstrap: Peer) {
        let pool = self.cluster.pool();
        let mut node = self.find(&bootstrap).await;
        while bootstrap.id.is_none() && pool.trust().roster().is_some() {
            tokio::time::sleep(self.jittered(REPLACEMENT_CHECK_INTERVAL)).await;
            if !pool.peer_stats(node).connected
                && let Ok(found) = pool.dial_unknown(&bootstrap.addr).await
                && self.gossip_at(found, &bootstrap.addr).await
            {
                node = found;
            }
        }
    }

    /// Dials a configured address until the node there is known.
    async fn find(&self, bootstrap: &Peer) -> NodeId {
        let mut attempts = 0_u32;
        loop {
            attempts += 1;
            match self.cluster.pool().dial_unknown(&bootstrap.addr).await {
                Ok(id) if bootstrap.id.is_none_or(|wanted| wanted == id) => {
                    if self.gossip_at(id, &bootstrap.addr).await {
                        return id;
                    }
                }
                // A pool's secret keeps the address of a node that has moved, which must not fill the log.
                _ if !attempts.is_power_of_two() => {}
                Ok(id) => tracing::warn!(
                    addr = bootstrap.addr, found = %id,
                    "a different node than the configured one responds at this address; correct the peer's ID or address"
                ),
                Err(error) => tracing::warn!(addr = bootstrap.addr, %error, "cannot reach a peer; retrying"),
            }
            tokio::time::sleep(self.jittered(DIAL_BACKOFF.wait(attempts))).await;
        }
    }

    /// Gossips with the node that was found at a configured address. True if it answered, or is this node.
    #[boxed]
    pub async fn gossip_at(&self, id: NodeId, address: &str) -> bool {
        if self.cluster.pool().local_id() == id {
            return true;
        }
        self.configured.lock().insert(id, address.to_owned());
        let reported = self.peers.lock().get(&id).map(|info| info.addresses.clone());
        self.cluster.pool().set_addresses(id, self.addresses(id, &reported.unwrap_or_default()));
        self.exchange_with(id).await
    }

    /// Dials a node at its saved addresses, until gossip supplies its current ones.
    async fn dial_saved_peer(self: Arc<Self>, node: NodeId, addresses: Vec<String>, delay: Duration) {
        let (pool, mut attempts) = (self.cluster.pool(), 0);
        while !self.peers.lock().contains_key(&node) && pool.trust().role_of(node).is_ok() {
            pool.set_addresses(node, self.addresses(node, &addresses));
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
                if self.peers.lock().contains_key(&node) {
                    return;
                }
            }
            self.exchange_with(node).await;
            attempts += 1;
            tokio::time::sleep(self.jittered(DIAL_BACKOFF.wait(attempts))).await;
        }
    }
}
