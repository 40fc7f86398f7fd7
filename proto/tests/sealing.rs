//! A gateway's calls in an encrypted cluster, against nodes that forge rows or know another key generation.

use crate::support::{Plaintext, cluster_of, layout_on, memory_env, message_of, quick_limits, serve_at};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::cas::{Lineage, Prepared, Wanted};
use hayloft_common::codec;
use hayloft_common::crdt::{Lww, LwwMap};
use hayloft_common::crypt::{Generation, Keys, PLAINTEXT, Rejection, Ring};
use hayloft_common::env::RealEntropy;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, NodeId, UploadId};
use hayloft_common::schema::{
    KeyId, KeyRow, ObjectMetadata, Row, StorageClass, TableId, UploadRow, UploadState,
};
use hayloft_common::sealing::{Sealable, generation_of};
use hayloft_common::stamp::Stamp;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::RpcError;
use hayloft_proto::message::cas::{PrepareRow, PrepareRowReply};
use hayloft_proto::message::membership::SyncRoster;
use hayloft_proto::message::table::{
    ListEntry, ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply, RowBytes,
    RowOutcome, WriteMode, WriteRows, WriteRowsReply,
};
use hayloft_proto::message::{Message, decode_request, encode};
use hayloft_proto::quorum::{self, QuorumError, Verdict};
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::roster::{Grant, MachineKeys, RecoveryKey, Roster, SigningKey, Statement};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::{Member, Role};
use hayloft_proto::transport::pool::Pool;
use hayloft_proto::transport::server::{Handler, Incoming};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use std::sync::Arc;
use std::time::Duration;

const NODES: [u8; 3] = [1, 2, 3];
const GATEWAY: u8 = 9;
/// Plaintext that must never reach a node.
const MARK: &str = "MARKED";

/// A mock node that answers every read with its own rows, regardless of the request.
struct Node {
    id: NodeId,
    trust: Arc<Trust>,
    rows: Mutex<Vec<Vec<u8>>>,
    /// The heads of all requests.
    heads: Mutex<Vec<Bytes>>,
}

impl Node {
    fn hold(&self, rows: Vec<Vec<u8>>) {
        *self.rows.lock() = rows;
    }

    fn has_received_plaintext(&self) -> bool {
        self.heads.lock().iter().any(|head| head.windows(MARK.len()).any(|window| window == MARK.as_bytes()))
    }

    /// Like a storage node, it accepts only its newest generation.
    fn write(&self, write: WriteRows) -> Result<WriteRowsReply, RpcError> {
        let newest = Some(self.trust.key_state().newest);
        if write.rows.iter().any(|row| generation_of(row.table, &row.bytes).unwrap() != newest) {
            return Err(RpcError::StaleKeys { reason: "another generation".into() });
        }
        let outcomes = vec![RowOutcome::Written; write.rows.len()];
        self.hold(write.rows.into_iter().map(|row| row.bytes).collect());
        Ok(WriteRowsReply { outcomes, feed: hayloft_common::schema::feed::Watermarks::default() })
    }
}

#[async_trait]
impl Handler for Node {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        self.heads.lock().push(call.head.clone());
        let rows: Vec<ByteBuf> = self.rows.lock().iter().cloned().map(ByteBuf::from).collect();
        let row = rows.first().cloned();
        let reply = match call.method {
            SyncRoster::METHOD => {
                let theirs = message_of::<SyncRoster>(&call)?.roster.unwrap();
                encode(&Some(ByteBuf::from(self.trust.learn(&theirs)?.encode())))
            }
            WriteRows::METHOD => encode(&self.write(message_of::<WriteRows>(&call)?)?),
            ReadRow::METHOD => encode(&ReadRowReply { row, evidence: None }),
            ReadRange::METHOD => {
                encode(&ReadRangeReply { rows, next: None, omitted: Vec::new(), evidence: Vec::new() })
            }
            ListKeys::METHOD => {
                let witness = row.unwrap().into_vec();
                let entries = vec![ListEntry::Prefix { prefix: "dir/".into(), witness }];
                encode(&ListKeysReply { entries, next: None, omitted: Vec::new(), evidence: Vec::new() })
            }
            PrepareRow::METHOD => encode(&PrepareRowReply {
                reply: Prepared::Promised { settled: true },
                row,
                floor: Stamp::ZERO,
                lineage: Lineage::default(),
                companion_rows: Vec::new(),
            }),
            other => panic!("unexpected method {other}"),
        };
        Ok((reply, Body::empty()))
    }
}

fn recovery() -> RecoveryKey {
    RecoveryKey::new([1; 20])
}

fn key(n: u8) -> SigningKey {
    SigningKey::from_seed(&[n; 32])
}

fn add(roster: Roster, n: u8) -> Roster {
    let (id, gateway) = (key(n).id(), n == GATEWAY);
    let grant =
        Grant { name: format!("m{n}"), zone: format!("z{n}"), storage: !gateway, gateway, witness: false };
    let keys = MachineKeys { node: (!gateway).then_some(id), gateway: gateway.then_some(id) };
    roster.signed(&Statement::Add(grant, keys), &recovery().root_key()).unwrap()
}

fn only_nodes() -> Roster {
    NODES.into_iter().fold(Roster::new(recovery().authority()), add)
}

fn rotated(roster: &Roster, oldest: Generation) -> Roster {
    roster.with_new_key(&recovery(), oldest, &RealEntropy).unwrap()
}

fn encrypted() -> Roster {
    rotated(&add(only_nodes(), GATEWAY), 1)
}

/// A roster before and after a conversion begins, and the same for a rotation.
fn key_changes() -> [(Roster, Roster); 2] {
    [add(only_nodes(), GATEWAY), encrypted()].map(|before| {
        let after = rotated(&before, before.key_state().oldest);
        (before, after)
    })
}

fn member(n: u8, roster: &Roster, role: Role) -> Member {
    let saved = SavedRoster { roster: roster.clone(), addresses: [].into(), epoch: 0 };
    Member::with_trust(Trust::new(key(n), None, Some(saved), None).unwrap(), role)
}

/// A gateway and three nodes, in the order in which the gateway asks them. They do not gossip, so only calls spread a roster.
async fn start(of_gateway: &Roster, of_nodes: &Roster) -> (Arc<Cluster>, Vec<Arc<Node>>) {
    let env = memory_env();
    let (secure, gateway) = (Plaintext(key(GATEWAY).id()), member(GATEWAY, of_gateway, Role::Gateway));
    let pool = Pool::new(env.clone(), Arc::new(secure), gateway, quick_limits());
    let mut nodes = Vec::new();
    for n in NODES {
        let (id, address, member) = (key(n).id(), format!("n{n}"), member(n, of_nodes, Role::Storage));
        let trust = member.trust.clone();
        let node = Arc::new(Node { id, trust, rows: Mutex::default(), heads: Mutex::default() });
        serve_at(&env, &address, id, member, node.clone()).await;
        pool.set_addresses(id, vec![address]);
        nodes.push(node);
    }
    let cluster = cluster_of(&env, Arc::new(pool), layout_on(None, NODES.map(|n| (key(n).id(), n))));
    let mut order = NODES.map(|n| key(n).id());
    cluster.order(&mut order);
    nodes.sort_by_key(|node| order.iter().position(|id| *id == node.id));
    (cluster, nodes)
}

fn access_key(id: &str) -> KeyRow {
    KeyRow {
        id: KeyId(id.into()),
        secret: MARK.into(),
        created_ms: 1,
        deleted: false,
        name: Lww::default(),
        expires_ms: Lww::default(),
        create_bucket: Lww::default(),
        buckets: LwwMap::new(),
        local_aliases: LwwMap::new(),
        sealed: None,
    }
}

fn upload(key: &str) -> UploadRow {
    UploadRow {
        bucket: BucketId([1; 16]),
        shard: 0,
        key: key.into(),
        upload: UploadId([2; 16]),
        created_ms: 1,
        state: UploadState::Open {
            metadata: ObjectMetadata::default(),
            checksum: None,
            class: StorageClass::Standard,
        },
        completed: None,
        sealed: None,
    }
}

/// The row as a gateway with this roster stores it.
fn sealed<R: Sealable>(roster: &Roster, mut row: R) -> R {
    row.seal(&Keys::new(&roster.ring_for(&key(GATEWAY)).unwrap(), 1));
    row
}

fn request_for<R: Row>(row: &R) -> ReadRow {
    ReadRow { table: R::TABLE, partition_key: row.partition_key(), sort_key: row.sort_key() }
}

fn write_of(row: &KeyRow) -> WriteRows {
    WriteRows::new(WriteMode::Merge, vec![RowBytes { table: TableId::Key, bytes: codec::encode(row) }])
}

async fn call<M: Message>(cluster: &Cluster, node: &Node, request: M) -> Result<M::Reply, RpcError> {
    cluster.call(node.id, &request, Body::empty(), Duration::from_secs(5)).await.map(|(reply, _)| reply)
}

/// Also waits for the replica that the quorum did not need.
async fn write(cluster: &Arc<Cluster>, row: &KeyRow) {
    let accept = |_: &WriteRowsReply| Verdict::Accept;
    quorum::write(cluster, Hash([0; 32]), write_of(row), Bytes::new(), accept).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Reads `row` from a quorum, and checks every reply. Returns the nodes that were counted.
async fn read(cluster: &Arc<Cluster>, row: &KeyRow) -> Result<Vec<NodeId>, QuorumError> {
    let replies = quorum::read(cluster, Hash([0; 32]), request_for(row)).await?;
    for (_, reply) in &replies {
        assert_eq!(reply.row, Some(ByteBuf::from(codec::encode(row))));
    }
    Ok(replies.into_iter().map(|(node, _)| node).collect())
}

fn blamed(cluster: &Cluster) -> Vec<(NodeId, Rejection)> {
    cluster.rejections().into_iter().map(|(node, rejections)| (node, rejections.last.reason)).collect()
}

#[tokio::test(start_paused = true)]
async fn nodes_get_sealed_rows_and_the_caller_gets_open_ones() {
    let (roster, row) = (encrypted(), access_key("key"));
    let (cluster, nodes) = start(&roster, &roster).await;
    write(&cluster, &row).await;
    assert_eq!(read(&cluster, &row).await.unwrap().len(), 2);
    for node in nodes {
        assert_eq!(*node.rows.lock(), [codec::encode(&sealed(&roster, row.clone()))]);
        assert!(!node.has_received_plaintext());
    }
    assert!(blamed(&cluster).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_forged_reply_fails_over_to_another_node_and_names_its_sender() {
    let (roster, row) = (encrypted(), access_key("key"));
    let genuine = sealed(&roster, row.clone());
    let (mut promoted, mut invented) = (genuine.clone(), row.clone());
    promoted.create_bucket.value = true;
    invented.seal(&Keys::new(&Ring::new(7, [7; 32]), 7));
    for (forgery, reason) in [
        (codec::encode(&row), Rejection::Unauthenticated),
        (codec::encode(&promoted), Rejection::Altered),
        (b"not a row".to_vec(), Rejection::Altered),
        (codec::encode(&sealed(&roster, access_key("other"))), Rejection::Misplaced),
        (codec::encode(&invented), Rejection::UnknownGeneration(7)),
    ] {
        let (cluster, nodes) = start(&roster, &roster).await;
        nodes[0].hold(vec![forgery]);
        for honest in &nodes[1..] {
            honest.hold(vec![codec::encode(&genuine)]);
        }
        let counted = read(&cluster, &row).await.unwrap();
        assert!(counted.len() == 2 && !counted.contains(&nodes[0].id), "{reason}");
        assert_eq!(blamed(&cluster), [(nodes[0].id, reason)]);
        assert_eq!(cluster.rejections()[&nodes[0].id].last.name, "key");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_fails_if_the_forged_row_has_spread() {
    let (roster, row) = (encrypted(), access_key("key"));
    let (cluster, nodes) = start(&roster, &roster).await;
    for node in &nodes {
        node.hold(vec![codec::encode(&row)]);
    }
    let text = read(&cluster, &row).await.unwrap_err().to_string();
    assert!(text.contains(&nodes[0].id.short()) && text.contains("not authenticated"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_write_is_sealed_again_after_the_stale_side_has_learned_the_generation() {
    let row = access_key("key");
    for (before, after) in key_changes() {
        for (of_gateway, of_nodes) in [(&before, &after), (&after, &before)] {
            let (cluster, nodes) = start(of_gateway, of_nodes).await;
            write(&cluster, &row).await;
            assert_eq!(cluster.key_state(), after.key_state());
            let expected = [codec::encode(&sealed(&after, row.clone()))];
            let written = nodes.iter().filter(|node| *node.rows.lock() == expected).count();
            assert!(written >= 2, "{written}");
            let knew_no_key = of_gateway.key_state().newest == PLAINTEXT;
            assert!(knew_no_key || !nodes.iter().any(|node| node.has_received_plaintext()));
            assert!(blamed(&cluster).is_empty());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_gateway_learns_the_generation_of_a_row_and_blames_no_node() {
    let row = access_key("key");
    for (before, after) in key_changes() {
        let (cluster, nodes) = start(&before, &after).await;
        for node in &nodes {
            node.hold(vec![codec::encode(&sealed(&after, row.clone()))]);
        }
        assert_eq!(read(&cluster, &row).await.unwrap().len(), 2);
        assert_eq!(cluster.key_state(), after.key_state());
        assert!(blamed(&cluster).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_gateway_sends_no_row_until_it_has_the_key() {
    let (waiting, row) = (add(rotated(&only_nodes(), 1), GATEWAY), access_key("key"));
    let shared = waiting.with_wrapped_keys(&recovery(), &RealEntropy).unwrap();
    let (cluster, nodes) = start(&waiting, &shared).await;
    let refused = call(&cluster, &nodes[0], write_of(&row)).await;
    assert!(matches!(refused, Err(RpcError::StaleKeys { .. })), "{refused:?}");
    assert!(nodes[0].heads.lock().is_empty());
    cluster.sync_roster(nodes[0].id).await.unwrap();
    call(&cluster, &nodes[0], write_of(&row)).await.unwrap();
    assert!(!nodes[0].has_received_plaintext());
}

#[tokio::test(start_paused = true)]
async fn a_forged_row_is_left_out_of_a_list_of_keys_but_fails_a_list_of_data() {
    let roster = encrypted();
    let (cluster, nodes) = start(&roster, &roster).await;
    let range = |ReadRow { table, partition_key, .. }: ReadRow| ReadRange {
        table,
        partition_key,
        from: Vec::new(),
        to: None,
        limit: 10,
        omit: 0,
    };
    let row = access_key("key");
    nodes[0].hold(vec![codec::encode(&access_key("forged")), codec::encode(&sealed(&roster, row.clone()))]);
    let listed = call(&cluster, &nodes[0], range(request_for(&row))).await.unwrap();
    assert_eq!(listed.rows, [ByteBuf::from(codec::encode(&row))]);
    assert_eq!(blamed(&cluster), [(nodes[0].id, Rejection::Unauthenticated)]);
    nodes[0].hold(vec![codec::encode(&upload("forged")), codec::encode(&sealed(&roster, upload("key")))]);
    let listed = call(&cluster, &nodes[0], range(request_for(&upload("key")))).await;
    assert!(matches!(listed, Err(RpcError::RejectedRow { .. })), "{listed:?}");
    assert_eq!(cluster.rejections()[&nodes[0].id].count, 2);
}

#[tokio::test(start_paused = true)]
async fn a_common_prefix_needs_a_witness_below_it_and_must_be_below_the_requested_prefix() {
    let roster = encrypted();
    let (cluster, nodes) = start(&roster, &roster).await;
    for (prefix, witness, is_accepted) in [("", "dir/a", true), ("", "other/a", false), ("x", "dir/a", false)]
    {
        let row = upload(witness);
        let list = ListKeys {
            table: TableId::Upload,
            partition_key: row.partition_key(),
            prefix: prefix.into(),
            delimiter: Some("/".into()),
            from: Vec::new(),
            limit: 10,
            tombstones: false,
            omit: 0,
        };
        nodes[0].hold(vec![codec::encode(&sealed(&roster, row))]);
        assert_eq!(call(&cluster, &nodes[0], list).await.is_ok(), is_accepted, "{prefix} {witness}");
    }
    assert_eq!(blamed(&cluster), [(nodes[0].id, Rejection::Misplaced)]);
}

#[tokio::test(start_paused = true)]
async fn only_an_unencrypted_cluster_sends_the_etag_of_a_condition() {
    let etag = Wanted::Etag(MARK.into());
    for (roster, expected) in [(encrypted(), Wanted::Something), (add(only_nodes(), GATEWAY), etag.clone())] {
        let (cluster, nodes) = start(&roster, &roster).await;
        let row = ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: vec![2] };
        call(&cluster, &nodes[0], PrepareRow { row, ballot: Stamp::ZERO, wanted: etag.clone() })
            .await
            .unwrap();
        let sent = decode_request::<PrepareRow>(&nodes[0].heads.lock()[0]).unwrap();
        assert_eq!(sent.message.wanted, expected);
    }
}
