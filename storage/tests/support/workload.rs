//! Quorum writes to a [`TestCluster`], as a gateway sends them, and checks that they reached every replica.

use super::{BITS, TestCluster, deleted, live_state, reference, retry, row_bytes};
use bytes::Bytes;
use hayloft_common::block;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::layout::Partition;
use hayloft_common::schema::{BlockEntry, BlockOwner, ObjectData, ObjectRow, Row};
use hayloft_proto_rpc::cluster::Cluster;
use hayloft_proto_rpc::message::block::{PutBlock, ReferBlocks};
use hayloft_proto_rpc::message::table::{RowOutcome, WriteMode, WriteRows, WriteRowsReply};
use hayloft_proto_rpc::quorum::{self, QuorumError, Verdict};
use hayloft_storage::commit::Job;
use hayloft_storage::node::Node;
use hayloft_storage::tables::compare;
use hayloft_storage::workers::repair::missing_blocks;
use std::ops::Range;
use std::sync::Arc;

async fn put_rows<R: Row>(client: &Arc<Cluster>, rows: &[R]) -> Result<(), QuorumError<WriteRowsReply>> {
    let place = Hash::of(&rows[0].partition_key());
    let write = WriteRows::new(WriteMode::Put, rows.iter().map(row_bytes).collect());
    let evaluate = |reply: &WriteRowsReply| {
        let written = reply.outcomes.iter().all(|o| *o == RowOutcome::Written);
        if written { Verdict::Accept } else { Verdict::Reject }
    };
    quorum::write(client, place, write, Bytes::new(), evaluate).await.map(drop)
}

pub(crate) async fn put_block(
    client: &Arc<Cluster>,
    version: VersionId,
    owner: &BlockOwner,
    plain: &[u8],
) -> Result<BlockEntry, QuorumError<()>> {
    let hash = Hash::of(plain);
    let put = PutBlock::new(hash, row_bytes(&reference(hash, version, owner)));
    let envelope = block::encode(&Bytes::copy_from_slice(plain), None);
    quorum::write(client, Hash::of(hash.as_bytes()), put, envelope, |()| Verdict::Accept).await?;
    Ok(BlockEntry { hash, len: plain.len() as u32, key: None })
}

fn numbered_object(n: u32) -> ObjectRow {
    let id = VersionId(u128::from(n).to_le_bytes());
    let state = live_state(id, 4, "e", ObjectData::Inline(n.to_le_bytes().to_vec()));
    ObjectRow { bucket: BucketId([(n % 40) as u8; 16]), state, ..deleted(&n.to_string(), 1) }
}

fn numbered_block(n: u32) -> Vec<u8> {
    n.to_le_bytes().repeat(100)
}

fn count_missing(node: &Arc<Node>, partition: Partition) -> usize {
    missing_blocks::missing(node, partition, None).unwrap().missing.len()
}

impl TestCluster {
    /// Writes rows of one partition. The first attempt must succeed.
    pub(crate) async fn put<R: Row>(&self, rows: &[R]) {
        put_rows(self.client(), rows).await.unwrap();
    }

    /// Stores the blocks of a version. The first attempt must succeed.
    pub(crate) async fn put_blocks(
        &self,
        version: VersionId,
        owner: &BlockOwner,
        plain: &[&[u8]],
    ) -> Vec<BlockEntry> {
        let mut entries = Vec::new();
        for plain in plain {
            entries.push(put_block(self.client(), version, owner, plain).await.unwrap());
        }
        entries
    }

    /// Renews references.
    pub(crate) async fn renew(&self, version: VersionId, owner: &BlockOwner, blocks: &[BlockEntry]) {
        for entry in blocks {
            let refer = ReferBlocks { references: vec![row_bytes(&reference(entry.hash, version, owner))] };
            let place = Hash::of(entry.hash.as_bytes());
            quorum::write(self.client(), place, refer, Bytes::new(), |_| Verdict::Accept).await.unwrap();
        }
    }

    /// Writes a block and an object row for each number, and retries until both are acknowledged.
    pub(crate) async fn write(&self, through: usize, numbers: impl IntoIterator<Item = u32>) {
        let client = &self.node(through).control.cluster;
        for n in numbers {
            let row = numbered_object(n);
            let owner = BlockOwner::Object { bucket: row.bucket, shard: 0, key: n.to_string() };
            retry("a write is acknowledged", async || {
                if let Err(error) =
                    put_block(client, row.live().unwrap().id, &owner, &numbered_block(n)).await
                {
                    eprintln!("block {n}: {error}");
                    return false;
                }
                let written = put_rows(client, std::slice::from_ref(&row)).await;
                written.inspect_err(|error| eprintln!("row {n}: {error}")).is_ok()
            })
            .await;
        }
    }

    /// Waits until the replicas of every partition have equal rows, and all blocks that those refer to.
    pub(crate) async fn until_converged(&self) {
        let has_converged = |partition| {
            let layout = self.client().layout();
            let holders = || self.machines.iter().filter(|machine| layout.holds(machine.id(), partition));
            let totals = |node: &Node| compare::totals(&*node.rows.engine.snapshot(), partition).unwrap();
            let sums: Vec<_> = holders().map(|machine| totals(machine.node())).collect();
            sums.iter().all(|sum| *sum == sums[0])
                && holders().all(|machine| count_missing(machine.node(), partition) == 0)
        };
        retry("all replicas converge", async || (0..1 << BITS).map(Partition).all(has_converged)).await;
    }

    /// Removes the block of write `n` from a node, as a failing disk would.
    pub(crate) async fn lose_block(&self, i: usize, n: u32) {
        let node = self.node(i);
        let block = Hash::of(&numbered_block(n));
        if node.blocks.locate(block).await.unwrap().is_some() {
            node.rows.plane().unwrap().commit.submit(Job::release_ignoring_references(block)).await.unwrap();
        }
    }

    /// The number of referenced blocks that a node lacks.
    pub(crate) fn missing(&self, i: usize) -> usize {
        (0..1 << BITS).map(|partition| count_missing(self.node(i), Partition(partition))).sum()
    }

    /// Checks that every replica has the rows of all these writes.
    pub(crate) fn check_holders_have(&self, writes: Range<u32>) {
        for n in writes {
            let row = numbered_object(n);
            let mut holders = 0;
            for machine in &self.machines {
                let node = machine.node();
                let partition = node.control.cluster.layout().partition_of_key(&row.partition_key());
                if node.control.cluster.layout().holds(node.id, partition) {
                    let tables = node.rows.plane().unwrap().tables;
                    let found =
                        tables.row::<ObjectRow>(&*node.rows.engine, &row.partition_key(), &row.sort_key());
                    assert_eq!(found.unwrap().as_ref(), Some(&row), "write {n}");
                    holders += 1;
                }
            }
            assert!(holders > 0);
        }
    }
}
