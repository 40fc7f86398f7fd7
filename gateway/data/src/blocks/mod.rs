//! Block I/O: uploads are split, compressed, encrypted and stored; downloads are prefetched and decoded.

pub mod body;
pub(crate) mod budget;
mod buffer;
pub(crate) mod cached;
pub(crate) mod checksum;
mod client_speed;
mod committable;
pub mod digest;
pub(crate) mod download;
pub(crate) mod encrypt;
mod in_flight;
mod manifests;
mod part_order;
pub(crate) mod piece;
pub mod read;
mod read_ahead;
pub(crate) mod receive;
pub(crate) mod references;
pub(crate) mod renewals;
mod restore;
pub(crate) mod rewrite;
mod sequences;

use crate::limits::{DomainConfig, UNCLAIMED_BYTES};
use crate::rows::Rows;
use budget::Memory;
use hayloft_common::block;
use hayloft_common::buffers::BufferPool;
use hayloft_common::cache::{CacheLimits, ReadCache};
use hayloft_common::crypt::encrypted_len;
use hayloft_common::md5::Md5Batcher;
use hayloft_proto::transport::flow_control::window::Transfer;
use hayloft_proto::transport::flow_control::{Direction, Flow};
use part_order::PartOrder;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A hard disk must be able to read this many blocks well within a call's deadline.
const MAX_RESTORING: usize = 64;

/// The blocks of all versions, with their references. A gateway has one instance.
pub(crate) struct Blocks {
    pub(crate) rows: Arc<Rows>,
    pub(crate) memory: Arc<Memory>,
    /// For the plaintext and the ciphertext of full blocks in uploads.
    buffers: Arc<BufferPool>,
    flow: Arc<Flow>,
    part_order: PartOrder,
    /// Batches the MD5 work of concurrent uploads.
    md5: Arc<Md5Batcher>,
    pub(crate) config: DomainConfig,
    /// Limits the blocks that nodes verify for restores.
    restoring: Semaphore,
    /// For blocks from other sites, and block lists.
    cache: ReadCache,
    in_flight: in_flight::InFlight,
    sequences: sequences::Sequences,
}

impl Blocks {
    pub(crate) fn new(rows: Arc<Rows>, memory: Arc<Memory>, config: DomainConfig) -> Self {
        let restoring = Semaphore::new(MAX_RESTORING);
        let full_block = config.block_size..=block::OVERHEAD + encrypted_len(config.block_size);
        Self {
            buffers: BufferPool::new(rows.env.clone(), full_block, memory.uploads.free()),
            restoring,
            cache: rows
                .store
                .cache()
                .unwrap_or_else(|| ReadCache::new(rows.env.clone(), CacheLimits::default())),
            in_flight: in_flight::InFlight::default(),
            sequences: sequences::Sequences::default(),
            flow: rows.store.flow(),
            part_order: PartOrder::default(),
            rows,
            memory,
            md5: Arc::default(),
            config,
        }
    }

    /// The bytes that a transfer may buffer without a claim: a fraction of a block, even of a small one.
    fn unclaimed_bytes(&self) -> usize {
        UNCLAIMED_BYTES.min(self.config.block_size.div_ceil(4))
    }

    /// Registers an upload or download with the link's flow control.
    fn start_transfer(&self, direction: Direction, min_blocks: usize) -> Transfer {
        Transfer::new(self.flow.window(direction), min_blocks)
    }
}
