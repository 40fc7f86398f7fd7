//! Counts the use of keys and buckets, and reports it to storage nodes (`common/docs/design.md`, "Activity").

use futures::future::join_all;
use hayloft_common::boxed;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::schema::{TableId, control_partition_key};
use hayloft_gateway_data::{Freshness, Gateway};
use hayloft_gateway_http::attribution::{Attribution, KeyStatus};
use hayloft_gateway_http::observe::Finished;
use hayloft_proto::membership::Membership;
use hayloft_proto::message::activity::{Activity, Counts, MAX_PARTIES, Party, RecordActivity, Refused};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of one call to a node.
pub(super) const DEADLINE: Duration = Duration::from_secs(2);
const ENTRIES_PER_MESSAGE: usize = 128;
/// How many IDs that may be no key's wait for a report. Callers can invent any number.
const MAX_CLAIMED: usize = 256;

#[derive(Default)]
struct Pending {
    known: BTreeMap<Party, Activity>,
    claimed: BTreeMap<Party, Activity>,
}

fn entry(map: &mut BTreeMap<Party, Activity>, limit: usize, party: Party) -> Option<&mut Activity> {
    (map.len() < limit || map.contains_key(&party)).then(|| map.entry(party).or_default())
}

impl Pending {
    fn add(&mut self, now_ms: u64, request: &Finished, attribution: Attribution) {
        let Attribution { key, bucket, refusal, is_partly_refused } = attribution;
        let reason = match request.status {
            403 | 507 => {
                refusal.or_else(|| Some(format!("{} got status {}", request.endpoint, request.status)))
            }
            400.. => refusal,
            _ => refusal.filter(|_| is_partly_refused),
        };
        let counts =
            Counts { requests: 1, received_bytes: request.bytes_received, sent_bytes: request.bytes_sent };
        let refused = |reason: &String, key: Option<&String>| Activity {
            refusals: vec![Refused { reason: reason.clone(), key: key.cloned(), count: 1, last_ms: now_ms }],
            ..Activity::default()
        };
        if let Some(activity) = bucket.and_then(|id| entry(&mut self.known, MAX_PARTIES, Party::Bucket(id))) {
            match &reason {
                Some(reason) => {
                    activity.merge(refused(reason, key.as_ref().map(|(id, _)| id)), u64::saturating_add);
                }
                None => activity.count(now_ms, counts),
            }
        }
        let Some((id, status)) =
            key.filter(|(_, status)| *status == KeyStatus::Authenticated || reason.is_some())
        else {
            return;
        };
        let (map, limit) = if status == KeyStatus::Claimed {
            (&mut self.claimed, MAX_CLAIMED)
        } else {
            (&mut self.known, MAX_PARTIES)
        };
        let Some(activity) = entry(map, limit, Party::Key(id)) else { return };
        if status == KeyStatus::Authenticated {
            activity.count(now_ms, counts);
        }
        if let Some(reason) = &reason {
            activity.merge(refused(reason, None), u64::saturating_add);
        }
    }
}

pub struct ActivityCounter {
    /// Has the cluster's time.
    env: Env,
    membership: Arc<Membership>,
    pending: Mutex<Pending>,
    has_pending: Notify,
    /// Held during a report, so that a read sees this gateway's own requests.
    reporting: tokio::sync::Mutex<()>,
}

impl ActivityCounter {
    pub fn new(env: Env, membership: Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            env,
            membership,
            pending: Mutex::default(),
            has_pending: Notify::new(),
            reporting: ().into(),
        })
    }

    pub fn count(&self, request: &Finished, attribution: Attribution) {
        if attribution.key.is_some() || attribution.bucket.is_some() {
            self.pending.lock().add(self.env.wall_millis(), request, attribution);
            self.has_pending.notify_one();
        }
    }

    /// Reports after requests, and sends nothing while there are none. Never returns.
    #[boxed]
    pub async fn run(self: Arc<Self>, gateway: Arc<Gateway>) {
        loop {
            self.has_pending.notified().await;
            tokio::time::sleep(REPORT_INTERVAL).await;
            // Its own task, so that a shutdown does not drop the counts that it has taken.
            let (this, gateway) = (self.clone(), gateway.clone());
            self.env.spawn("report activity", async move { this.report(&gateway).await });
            drop(self.reporting.lock().await);
        }
    }

    /// The connected nodes: those that hold the access keys, and the others.
    pub(super) fn nodes(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let layout = self.membership.cluster().layout();
        let partition = layout.partition_of_key(&control_partition_key(TableId::Key));
        self.membership.connected_nodes().into_iter().partition(|node| layout.holds(*node, partition))
    }

    /// A node that misses a report does not get it again, because it may only have failed to reply.
    #[boxed]
    pub async fn report(&self, gateway: &Gateway) {
        let _guard = self.reporting.lock().await;
        let (cluster, (replicas, _)) = (self.membership.cluster(), self.nodes());
        if replicas.is_empty() {
            self.has_pending.notify_one();
            return;
        }
        let Pending { known, claimed } = std::mem::take(&mut *self.pending.lock());
        let mut entries: Vec<_> = known.into_iter().collect();
        if !claimed.is_empty()
            && let Ok(Ok(keys)) =
                tokio::time::timeout(DEADLINE, gateway.control.key_listing(Freshness::Reported)).await
        {
            let exists = |party: &Party| matches!(party, Party::Key(id) if keys.contains_key(id.as_bytes()));
            entries.extend(claimed.into_iter().filter(|(party, _)| exists(party)));
        }
        let messages: Vec<_> = entries
            .chunks(ENTRIES_PER_MESSAGE)
            .map(|chunk| RecordActivity { entries: chunk.to_vec() })
            .collect();
        let send = async |node: NodeId| {
            for message in &messages {
                if let Err(error) = cluster.request(node, message, DEADLINE).await {
                    return tracing::debug!(%node, %error, "a node has missed some use of keys and buckets");
                }
            }
        };
        join_all(replicas.into_iter().map(send)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invented_keys_neither_grow_the_report_nor_displace_real_ones() {
        let (latency, duration) = (Duration::ZERO, Duration::ZERO);
        let request = Finished {
            api: "s3",
            endpoint: "GetObject",
            status: 403,
            latency,
            duration,
            bytes_sent: 9,
            bytes_received: 0,
        };
        let mut pending = Pending::default();
        let invented = (0..10_000).map(|number| (number.to_string(), KeyStatus::Claimed));
        for key in invented.chain([("real".to_owned(), KeyStatus::Exists)]) {
            pending.add(7, &request, Attribution { key: Some(key), ..Attribution::default() });
        }
        let real = &pending.known[&Party::Key("real".to_owned())];
        assert_eq!((pending.claimed.len(), real.last_used_ms, real.refusals.len()), (MAX_CLAIMED, None, 1));
    }
}
