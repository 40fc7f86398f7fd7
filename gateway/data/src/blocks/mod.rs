//! Block I/O: uploads are split, compressed, encrypted and stored; downloads are prefetched and decoded.

pub mod body;
pub(crate) mod budget;
pub(crate) mod checksum;
pub mod digest;
pub(crate) mod encrypt;
pub mod read;
pub(crate) mod receive;
pub(crate) mod references;
pub(crate) mod rewrite;

use crate::limits::DomainConfig;
use crate::rows::Rows;
use budget::Memory;
use hayloft_common::md5::Md5Batcher;
use hayloft_proto::transport::flow_control::window::Transfer;
use hayloft_proto::transport::flow_control::{Direction, Flow};
use std::sync::Arc;

/// The blocks of all versions, with their references. A gateway has one instance.
pub(crate) struct Blocks {
    pub(crate) rows: Arc<Rows>,
    pub(crate) memory: Arc<Memory>,
    flow: Arc<Flow>,
    /// Batches the MD5 work of concurrent uploads.
    md5: Arc<Md5Batcher>,
    pub(crate) config: DomainConfig,
}

impl Blocks {
    pub(crate) fn new(rows: Arc<Rows>, memory: Arc<Memory>, config: DomainConfig) -> Self {
        Self { flow: rows.store.flow(), rows, memory, md5: Arc::default(), config }
    }

    /// Registers an upload or download with the link's flow control.
    fn start_transfer(&self, direction: Direction, min_blocks: usize) -> Transfer {
        Transfer::new(self.flow.window(direction), min_blocks)
    }
}
