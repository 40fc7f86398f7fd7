//! What a storage node refuses because of the caller's role in the roster.

use crate::support::{TestCluster, deleted, isolated, row_bytes};
use hayloft_common::hash::Hash;
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::Message;
use hayloft_proto_rpc::message::block::{GetBlock, PutBlock};
use hayloft_proto_rpc::message::table::{ReadRow, WriteMode, WriteRows};
use hayloft_proto_rpc::roster::{Authority, Grant, MachineKeys, RecoveryKey, Roster, Statement};
use hayloft_proto_rpc::transport::body::Body;
use std::time::Duration;

async fn is_forbidden(cluster: &TestCluster, message: impl Message) -> bool {
    let call = cluster.client().call(cluster.node(1).id, &message, Body::empty(), Duration::from_secs(9));
    matches!(call.await, Err(RpcError::Remote { code: RemoteCode::Forbidden, .. }))
}

/// The caller keeps its role in the layout, so only the roster stops it.
#[tokio::test]
async fn a_bridge_neither_reads_nor_writes_rows_or_blocks() {
    let cluster = TestCluster::start(isolated()).await;
    let (row, block) = (row_bytes(&deleted("k", 10)), Hash::default());
    let refusals = async || {
        let read = ReadRow { table: TableId::Object, partition_key: vec![0; 32], sort_key: Vec::new() };
        [
            is_forbidden(&cluster, read).await,
            is_forbidden(&cluster, WriteRows::new(WriteMode::Merge, vec![row.clone()])).await,
            is_forbidden(&cluster, GetBlock { block }).await,
            is_forbidden(&cluster, PutBlock::new(block, row.clone())).await,
        ]
    };
    assert_eq!(refusals().await, [false; 4]);

    let (root, trust) =
        (RecoveryKey::new([1; 20]).root_key(), cluster.node(1).control.cluster.pool().trust());
    let grant =
        Grant { name: "bridge".into(), zone: "z".into(), storage: false, gateway: false, witness: false };
    let add = Statement::Add(grant, MachineKeys { node: Some(cluster.node(0).id), gateway: None });
    let roster = Roster::new(Authority { root: root.id(), cluster: trust.cluster() });
    trust.learn(&roster.signed(&add, &root).unwrap().encode()).unwrap();
    assert_eq!(refusals().await, [true; 4]);
}
