//! An acknowledged upload of a block whose only copy is damaged leaves a readable copy, whatever happens around it.

use crate::support::{TestCluster, owner, put_block, reference, retry, row_bytes, version};
use hayloft_common::hash::Hash;
use hayloft_proto_rpc::message::block::{GetBlock, ReferBlocks};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::blocks::format::record_position;
use hayloft_storage::workers::Settings;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
enum Damage {
    BadSector,
    FlippedBit,
}

const DAMAGES: [Damage; 2] = [Damage::BadSector, Damage::FlippedBit];

/// A single node with one block.
struct Damaged {
    cluster: TestCluster,
    contents: Vec<u8>,
}

impl Damaged {
    /// The node has tried to read the block, and failed.
    async fn new(damage: Damage) -> Self {
        let cluster = TestCluster::boot(1, Settings::default(), Duration::from_millis(200)).await;
        cluster.apply(&[0], 1).await;
        cluster.until_stable(1).await;
        // Longer than a sector, so that the next upload is not appended to the bad one.
        let this = Self { cluster, contents: (0..=u8::MAX).flat_map(|n| Hash::of(&[n]).0).collect() };
        assert!(this.upload(1).await);
        let hash = Hash::of(&this.contents);
        let location = this.cluster.node(0).blocks.locate(hash).await.unwrap().unwrap();
        let (path, offset) = record_position(&hash, location.place);
        assert!(match damage {
            Damage::BadSector => this.cluster.disks[0].fail_sector(&path, offset),
            Damage::FlippedBit => this.cluster.disks[0].flip_bit(&path, (offset + 1000) * 8),
        });
        assert!(!this.is_readable().await);
        this
    }

    /// Whether the upload was acknowledged.
    async fn upload(&self, id: u8) -> bool {
        put_block(self.cluster.client(), version(id), &owner("key"), &self.contents).await.is_ok()
    }

    async fn is_readable(&self) -> bool {
        let (blocks, hash) = (&self.cluster.node(0).blocks, Hash::of(&self.contents));
        blocks.store.get(&hash, &blocks.locate(hash).await.unwrap().unwrap()).await.is_ok()
    }

    /// Makes every write fail, without the node's knowledge.
    fn fill_disk(&self) {
        self.cluster.disks[0].set_capacity(self.cluster.disks[0].used());
    }
}

#[tokio::test]
async fn the_new_copy_survives_a_power_cut() {
    for damage in DAMAGES {
        let mut damaged = Damaged::new(damage).await;
        assert!(damaged.upload(2).await, "{damage:?}");
        damaged.cluster.crash(0);
        damaged.cluster.restart(0).await;
        assert!(damaged.is_readable().await, "{damage:?}");
    }
}

#[tokio::test]
async fn the_retry_of_a_failed_upload_writes_the_block() {
    for damage in DAMAGES {
        let damaged = Damaged::new(damage).await;
        damaged.fill_disk();
        assert!(!damaged.upload(2).await, "{damage:?}");
        damaged.cluster.disks[0].set_capacity(1 << 30);
        retry("the upload is acknowledged", async || damaged.upload(2).await).await;
        assert!(damaged.is_readable().await, "{damage:?}");
    }
}

#[tokio::test]
async fn an_upload_does_not_rely_on_a_concurrent_one() {
    for damage in DAMAGES {
        let damaged = Damaged::new(damage).await;
        damaged.fill_disk();
        assert_eq!(tokio::join!(damaged.upload(2), damaged.upload(3)), (false, false), "{damage:?}");
    }
}

#[tokio::test]
async fn the_block_is_written_only_once() {
    for damage in DAMAGES {
        let damaged = Damaged::new(damage).await;
        let location =
            async || damaged.cluster.node(0).blocks.locate(Hash::of(&damaged.contents)).await.unwrap();
        assert!(damaged.upload(2).await, "{damage:?}");
        let replaced = location().await;
        assert!(damaged.upload(3).await, "{damage:?}");
        assert_eq!(location().await, replaced, "{damage:?}");
    }
}

#[tokio::test]
async fn a_new_reference_does_not_rely_on_a_bad_sector() {
    let damaged = Damaged::new(Damage::BadSector).await;
    let (client, node, block) =
        (damaged.cluster.client(), damaged.cluster.node(0).id, Hash::of(&damaged.contents));
    let deadline = Duration::from_mins(1);
    assert!(client.call(node, &GetBlock { block }, Body::empty(), deadline).await.is_err());
    let refer = ReferBlocks { references: vec![row_bytes(&reference(block, version(2), &owner("copy")))] };
    assert_eq!(client.call(node, &refer, Body::empty(), deadline).await.unwrap().0.missing, [block]);
}
