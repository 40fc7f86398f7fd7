//! K2V while the layout changes: nothing acknowledged is lost, and polls see each write, from before the change to after it.

use crate::k2v_cluster::query;
use crate::support::TestCluster;
use bytes::Bytes;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, KeyRange};
use hayloft_proto_rpc::quorum::k2v::{K2v, insert_of};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

const BUCKET: BucketId = BucketId([3; 16]);
const LONG: Duration = Duration::from_mins(2);

/// Polls until every number below `written` (once `done`) was seen.
async fn follow(k2v: &K2v, partition_key: &str, done: &AtomicBool, written: &AtomicU32) {
    let (mut marker, mut seen) = (None, BTreeSet::new());
    loop {
        let all = seen.len() >= written.load(Ordering::Relaxed) as usize;
        let over = done.load(Ordering::Relaxed);
        if over && all {
            return;
        }
        let timeout = if over { LONG } else { Duration::from_millis(500) };
        let changes =
            k2v.poll_range(BUCKET, partition_key, KeyRange::all(), marker.clone(), timeout, false).await;
        match changes.unwrap() {
            Some(changes) => {
                seen.extend(changes.items.into_iter().map(|(key, _)| key));
                marker = Some(changes.marker);
            }
            None => assert!(!over, "only {} items seen", seen.len()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn items_move_to_other_nodes_while_they_are_written_and_polled() {
    let nodes = TestCluster::with_three_members(4, 3).await;
    let k2v = K2v::new(nodes.node(1).control.cluster.clone(), 100);
    let (done, written) = (AtomicBool::new(false), AtomicU32::new(0));
    let writing = async {
        while !done.load(Ordering::Relaxed) || written.load(Ordering::Relaxed) < 30 {
            let n = written.load(Ordering::Relaxed);
            let value = Some(Bytes::from(n.to_string()));
            let write = |key| insert_of(key, &format!("{n:04}"), Context::new(), value.clone());
            k2v.insert(BUCKET, vec![write("p"), write("q")]).await.unwrap();
            written.store(n + 1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let moving = async {
        nodes.apply(&[1, 2, 3], 3).await;
        nodes.until_stable(2).await;
        nodes.apply(&[0, 2, 3], 3).await;
        nodes.until_stable(3).await;
        done.store(true, Ordering::Relaxed);
    };
    tokio::join!(biased; writing, moving, follow(&k2v, "p", &done, &written), follow(&k2v, "q", &done, &written));
    let count = written.load(Ordering::Relaxed) as usize;
    for key in ["p", "q"] {
        assert_eq!(k2v.range(BUCKET, &query(key, None), false).await.unwrap().items.len(), count);
    }
    nodes.until_converged().await;
    assert_eq!(k2v.totals(BUCKET).await.unwrap().entries, 2 * count as u64);
}
