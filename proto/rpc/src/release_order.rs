//! Signs and verifies release orders: an operator's commands to delete a node's recovery points (snapshots) before they expire. An order is signed
//! with the recovery key, so that the gateway that relays it cannot forge one.

use crate::message::recovery::{RecoveryPoint, ReleasePoints};
use crate::roster::{Authority, RecoveryKey, key};
use hayloft_common::id::{ClusterId, NodeId};

/// Why a node refuses an order.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    #[error(
        "the order was not signed with this cluster's recovery key for this node: use `hayloft recovery-points release`"
    )]
    BadSignature,
    #[error(
        "the order has the wrong time for point {0:016x}: the gateway that listed it may be compromised, so use another"
    )]
    WrongTime(u64),
}

/// An order for `node` to release `points`, each given by its ID and time.
pub fn sign(key: &RecoveryKey, cluster: ClusterId, node: NodeId, points: Vec<(u64, u64)>) -> ReleasePoints {
    let mut order = ReleasePoints { points, signature: Vec::new() };
    order.signature = key.root_key().sign(&order.signed_bytes(cluster, node));
    order
}

/// The IDs of the `existing` points of `node` that the order releases. IDs are never reused, so a replayed order yields none.
pub fn verify(
    order: &ReleasePoints,
    authority: Authority,
    node: NodeId,
    existing: &[RecoveryPoint],
) -> Result<Vec<u64>, OrderError> {
    if !key::verify(authority.root, &order.signed_bytes(authority.cluster, node), &order.signature) {
        return Err(OrderError::BadSignature);
    }
    let check = |point: &RecoveryPoint| {
        let &(id, taken_ms) = order.points.iter().find(|(id, _)| *id == point.id)?;
        Some(if taken_ms == point.taken_ms { Ok(id) } else { Err(OrderError::WrongTime(id)) })
    };
    existing.iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_order_is_bound_to_its_key_cluster_node_and_points() {
        let (key, other_key) = (RecoveryKey::new([1; 20]), RecoveryKey::new([2; 20]));
        let (authority, node) = (key.authority(), NodeId([3; 32]));
        let point = |id, taken_ms| RecoveryPoint {
            id,
            taken_ms,
            is_daily: true,
            aged_ms: None,
            retained_bytes: 0,
            is_hourly: false,
        };
        let existing = [point(7, 100), point(8, 200)];
        let order = sign(&key, authority.cluster, node, vec![(7, 100)]);
        assert_eq!(verify(&order, authority, node, &existing), Ok(vec![7]));
        assert_eq!(verify(&order, authority, node, &existing[1..]), Ok(vec![]));
        for forged in [
            sign(&other_key, authority.cluster, node, vec![(7, 100)]),
            sign(&key, other_key.authority().cluster, node, vec![(7, 100)]),
            sign(&key, authority.cluster, NodeId([4; 32]), vec![(7, 100)]),
            ReleasePoints { points: vec![(8, 200)], ..order.clone() },
            ReleasePoints { points: vec![(7, 101)], ..order },
        ] {
            assert_eq!(verify(&forged, authority, node, &existing), Err(OrderError::BadSignature));
        }
        let misdescribed = sign(&key, authority.cluster, node, vec![(7, 100), (8, 50)]);
        assert_eq!(verify(&misdescribed, authority, node, &existing), Err(OrderError::WrongTime(8)));
    }
}
