//! The GetActivity endpoint: merges what the storage nodes have recorded of the use of keys and buckets.

use super::activity_counter::DEADLINE;
use super::buckets::bucket_id;
use super::{Admin, AdminError, AdminResult, Call};
use futures::future::join_all;
use hayloft_gateway_http::date;
use hayloft_proto::admin::{ActivityEntry, ActivityReport, RefusedRequests};
use hayloft_proto::message::activity::{Activity, Counts, Party, ReadActivity, Refused};
use std::collections::BTreeMap;

/// How many nodes a read asks. Those beyond the replicas may have been replicas before a layout change.
const MAX_READ_NODES: usize = 12;

fn to_api(party: Party, activity: Activity) -> ActivityEntry {
    let Counts { requests, received_bytes, sent_bytes } =
        activity.days.values().fold(Counts::default(), |sum, day| sum.combine(*day, u64::saturating_add));
    let refusal = |Refused { reason, key, count, last_ms }| RefusedRequests {
        reason,
        access_key_id: key,
        count,
        last: date::iso(last_ms),
    };
    ActivityEntry {
        id: match party {
            Party::Key(id) => id,
            Party::Bucket(id) => id.to_string(),
        },
        last_used: activity.last_used_ms.map(date::iso),
        requests,
        received_bytes,
        sent_bytes,
        refusals: activity.refusals.into_iter().map(refusal).collect(),
    }
}

impl Admin {
    pub(super) async fn activity(&self, call: &Call) -> AdminResult<ActivityReport> {
        let party = match (call.query.get("accessKeyId"), call.query.get("bucketId")) {
            (None, None) => None,
            (Some(id), None) => Some(Party::Key(self.resolve_key(call, id).await?.id.0)),
            (None, Some(id)) => Some(Party::Bucket(self.resolve_bucket(call, bucket_id(id)?).await?.id())),
            _ => return Err(AdminError::bad_request("give at most one of `accessKeyId` and `bucketId`")),
        };
        let (counter, request) = (&self.announcer.activity, ReadActivity { party });
        counter.report(&self.gateway).await;
        let (replicas, others) = counter.nodes();
        let nodes = replicas.iter().chain(&others).take(MAX_READ_NODES);
        let replies =
            join_all(nodes.map(|node| self.membership.cluster().request(*node, &request, DEADLINE))).await;
        if !replies.iter().take(replicas.len()).any(Result::is_ok) {
            return Err(AdminError::unavailable(
                "no storage node that records the use of keys and buckets answers; those before 0.6 record none",
            ));
        }
        let (mut since_ms, mut merged) = (Vec::new(), BTreeMap::<Party, Activity>::new());
        for reply in replies.into_iter().flatten() {
            since_ms.extend(reply.since_ms);
            for (party, mut activity) in reply.entries {
                activity.expire(self.announcer.wall_millis());
                merged.entry(party).or_default().merge(activity, u64::max);
            }
        }
        let entries = merged.into_iter().map(|(party, activity)| to_api(party, activity)).collect();
        Ok(ActivityReport { since: since_ms.into_iter().min().map(date::iso), entries })
    }
}
