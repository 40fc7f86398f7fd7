//! How a pool's gateway, which remembers nothing, learns the roster and the layout epoch before it gossips (`common/docs/gateway-pools.md`).
//!
//! It asks each configured node in isolation, so that one node's answer cannot make it distrust the others.

use super::Membership;
use super::discovery::DIAL_BACKOFF;
use crate::error::{Refusal, RpcError};
use crate::message::membership::{ReadLayout, SyncRoster};
use crate::message::{self, Message};
use crate::roster::signed::Decision;
use crate::roster::trust::TrustError;
use crate::transport::body::Body;
use crate::transport::pool::{CallOptions, Pool};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{LayoutRegister, is_forced_since};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a majority after the first answer. A site that is cut off must still start, for offline reads.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(2);
const REFUSAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

struct Answer {
    roster: ByteBuf,
    register: LayoutRegister,
}

/// Whether a refusal lasts until the gateway gets another secret.
fn is_final(refusal: Refusal) -> bool {
    matches!(refusal, Refusal::Removed | Refusal::WrongCluster)
}

async fn call<M: Message>(pool: &Pool, node: NodeId, request: &M) -> Result<M::Reply, RpcError> {
    let options = CallOptions { class: M::CLASS, deadline: CALL_TIMEOUT, trace: None };
    let (head, _) =
        pool.call(node, options, M::METHOD, message::encode_request(0, request), Body::empty()).await?;
    Ok(message::decode(M::NAME, &head)?)
}

async fn query(pool: Pool, address: &str) -> Result<(NodeId, Answer), RpcError> {
    let node = pool.dial_unknown(address).await?;
    pool.set_addresses(node, vec![address.to_owned()]);
    let replies = futures::future::try_join(
        call(&pool, node, &SyncRoster { roster: None }),
        call(&pool, node, &ReadLayout {}),
    )
    .await;
    pool.remove(node);
    let (roster, register) = replies?;
    Ok((node, Answer { roster: roster.ok_or(TrustError::NoRoster)?, register }))
}

impl Membership {
    /// Completes when some node has answered.
    pub(super) async fn make_first_contact(&self) {
        for attempt in 1_u32.. {
            let (answers, errors) = self.query_configured_nodes().await;
            if !answers.is_empty() {
                return self.learn_from(&answers);
            }
            for (address, error) in errors {
                match error {
                    RpcError::Refused(refusal) if is_final(refusal) => _ = self.first_refusal.set(refusal),
                    _ if attempt.is_power_of_two() => tracing::warn!(
                        address, %error,
                        "cannot reach a storage node; retrying. If the nodes have moved, set HAYLOFT_STORAGE_PEERS"
                    ),
                    _ => {}
                }
            }
            sleep(self.jittered(DIAL_BACKOFF.wait(attempt))).await;
        }
    }

    async fn query_configured_nodes(&self) -> (BTreeMap<NodeId, Answer>, Vec<(String, RpcError)>) {
        let (sender, mut results) = mpsc::unbounded_channel();
        for peer in &self.bootstrap {
            let (pool, address, sender) = (self.cluster.pool().isolated(), peer.addr.clone(), sender.clone());
            // A task, so that a slow query still closes its connection.
            self.cluster.env().spawn("first contact", async move {
                let _ = sender.send((query(pool, &address).await, address));
            });
        }
        drop(sender);
        let (mut answers, mut errors, mut deadline) =
            (BTreeMap::new(), Vec::new(), Instant::now() + 2 * CALL_TIMEOUT);
        while 2 * answers.len() <= self.bootstrap.len()
            && let Ok(Some((result, address))) = timeout_at(deadline, results.recv()).await
        {
            match result {
                Ok((node, answer)) => {
                    answers.insert(node, answer);
                    deadline = deadline.min(Instant::now() + MAJORITY_TIMEOUT);
                }
                Err(error) => errors.push((address, error)),
            }
        }
        (answers, errors)
    }

    fn learn_from(&self, answers: &BTreeMap<NodeId, Answer>) {
        let trust = self.cluster.pool().trust();
        for (node, answer) in answers {
            if let Err(error) = trust.learn(&answer.roster) {
                tracing::warn!(node = %node.short(), %error, "ignoring a node's roster");
            }
        }
        let layouts = answers.values().map(|answer| answer.register.committed());
        let choices = trust.choices();
        let signed = layouts.filter(|layout| {
            !layout.is_empty()
                && !choices.abandons(layout.epoch)
                && !choices.are_in_conflict()
                && trust.requires_signatures()
                && trust.is_signed_layout(layout, Decision::Committed)
        });
        let epochs = signed.map(|layout| layout.epoch);
        // Gossip decides whether to follow a forced layout.
        let oldest = epochs.clone().min().unwrap_or(0);
        trust.record_epoch(epochs.filter(|epoch| !is_forced_since(oldest, *epoch)).max().unwrap_or(0));
    }

    /// Completes when no node accepts this gateway, and one has refused it for good.
    pub async fn refused(&self) -> Refusal {
        let pool = self.cluster.pool();
        loop {
            let refusals = pool.peers().into_iter().filter_map(|node| pool.refusal(node));
            let found = refusals.chain(self.first_refusal.get().copied()).find(|refusal| is_final(*refusal));
            if let Some(refusal) = found.filter(|_| self.connected_nodes().is_empty()) {
                return refusal;
            }
            sleep(REFUSAL_CHECK_INTERVAL).await;
        }
    }
}
