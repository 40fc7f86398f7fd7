//! Leases that decide which gateway delivers each shard of a change feed. They are kept in memory, so renewals cause no disk I/O.

use hayloft_proto_rpc::message::feed::{LEASE_TTL, LeaseAction, LeaseState, Shard, UseLease};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;
use std::time::Duration;

const MAX_LEASES: usize = 16_384;
/// How long a lease's status is kept after its last renewal.
const STATUS_TTL: Duration = Duration::from_mins(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node already holds {MAX_LEASES} leases of change feeds")]
pub(crate) struct TooManyLeases;

#[derive(Default)]
struct Lease {
    holder: Option<u64>,
    renewed_at: Duration,
    status: Option<ByteBuf>,
}

#[derive(Default)]
pub(crate) struct Leases(Mutex<BTreeMap<(Shard, String), Lease>>);

impl Leases {
    pub(crate) fn apply(&self, request: UseLease, now: Duration) -> Result<LeaseState, TooManyLeases> {
        let UseLease { shard, name, holder, action } = request;
        let (key, mut leases) = ((shard, name), self.0.lock());
        let age = |lease: &Lease| now.saturating_sub(lease.renewed_at);
        let mut state = LeaseState::default();
        match action {
            LeaseAction::Take { status } => {
                if !leases.contains_key(&key) {
                    leases.retain(|_, lease| age(lease) < STATUS_TTL);
                    if leases.len() >= MAX_LEASES {
                        return Err(TooManyLeases);
                    }
                }
                let lease = leases.entry(key).or_default();
                state.is_acquired =
                    lease.holder.is_none_or(|other| other == holder) || age(lease) >= LEASE_TTL;
                if state.is_acquired {
                    let status = if status.is_empty() { lease.status.take() } else { Some(status) };
                    *lease = Lease { holder: Some(holder), renewed_at: now, status };
                }
            }
            LeaseAction::Release => {
                if let Some(lease) = leases.get_mut(&key) {
                    lease.holder.take_if(|other| *other == holder);
                }
            }
            LeaseAction::Inspect => {
                let lease = leases.get(&key).filter(|lease| age(lease) < STATUS_TTL);
                state.status = lease.and_then(|lease| lease.status.clone());
            }
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::BucketId;

    #[test]
    fn a_lease_has_one_holder_until_it_expires_or_is_released() {
        let leases = Leases::default();
        let apply = |holder, action, seconds| {
            let shard = Shard { bucket: BucketId::default(), index: 0 };
            leases
                .apply(UseLease { shard, name: "n".into(), holder, action }, Duration::from_secs(seconds))
                .unwrap()
        };
        let take = |holder, status: &str, seconds| {
            apply(holder, LeaseAction::Take { status: status.as_bytes().to_vec().into() }, seconds)
                .is_acquired
        };
        assert!(take(1, "first", 0) && take(1, "", 5) && !take(2, "refused", 14));
        assert_eq!(apply(3, LeaseAction::Inspect, 14).status.unwrap(), b"first");
        assert!(take(2, "", 15) && !take(1, "", 16));
        apply(1, LeaseAction::Release, 16);
        assert!(!take(1, "", 16), "only the holder releases it");
        apply(2, LeaseAction::Release, 16);
        assert!(take(1, "", 16));
        assert_eq!(apply(3, LeaseAction::Inspect, 16 + 600).status, None);
    }
}
