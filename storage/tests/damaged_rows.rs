//! A row whose detail belongs to another version is never served, and is replaced with another replica's copy.

use crate::support::{TestCluster, keys, object_of, read_request, short_delays, until, version};
use hayloft_common::codec;
use hayloft_common::schema::{ObjectData, ObjectRow};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::meta::{Batch, Space};
use std::time::Duration;

fn inline(micros: u64, text: &str) -> ObjectRow {
    let data = ObjectData::Inline(text.as_bytes().to_vec());
    object_of("k", micros, version(micros as u8), text.len() as u64, data)
}

#[tokio::test]
async fn a_row_with_the_data_of_another_version_is_replaced_by_a_copy() {
    let cluster = TestCluster::start(short_delays()).await;
    let victim = cluster.node(1);
    let detail = || {
        let key = keys(victim, Space::Detail).pop()?;
        let value = victim.rows.engine.get(Space::Detail, &key).unwrap()?;
        Some((key, value))
    };
    let (old, new) = (inline(1, "old"), inline(2, "new"));
    cluster.put(std::slice::from_ref(&old)).await;
    until("the victim has the old version", || detail().is_some()).await;
    let (key, of_old) = detail().unwrap();
    cluster.put(std::slice::from_ref(&new)).await;
    until("the victim has the new version", || detail().is_some_and(|(_, value)| value != of_old)).await;
    victim.rows.engine.commit(Batch::of_put(Space::Detail, key, of_old), true).unwrap();

    let client = cluster.node(0).control.cluster.clone();
    let request = read_request(&new);
    let read =
        || client.call_at(client.layout().epoch, victim.id, &request, Body::empty(), Duration::from_secs(9));
    let first = read().await.map(|(reply, _)| reply);
    assert!(matches!(first, Err(RpcError::Remote { code: RemoteCode::Corrupt, .. })), "{first:?}");
    loop {
        match read().await {
            Ok((reply, _)) => {
                assert_eq!(codec::decode::<ObjectRow>(&reply.row.unwrap()).unwrap(), new);
                break;
            }
            Err(RpcError::Remote { code: RemoteCode::Corrupt, .. }) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}
