//! Bytes to blocks and back: what clients send is cut, compressed, encrypted and stored; what they ask for is fetched ahead.

pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod checksum;
pub(crate) mod digest;
pub(crate) mod encrypt;
mod put_window;
pub(crate) mod read;
pub(crate) mod receive;
pub(crate) mod references;
pub(crate) mod rewrite;

use crate::limits::DomainConfig;
use crate::rows::Rows;
use budget::Memory;
use hayloft_common::md5::Together;
use hayloft_common::window::Window;
use std::sync::Arc;

/// The blocks of all versions, with their references. One for a gateway.
pub(crate) struct Blocks {
    pub(crate) rows: Arc<Rows>,
    pub(crate) memory: Arc<Memory>,
    /// Separate, because the two directions of a link often differ in rate.
    upload_window: Arc<Window>,
    download_window: Arc<Window>,
    /// Digests bodies together.
    md5: Arc<Together>,
    pub(crate) config: DomainConfig,
}

impl Blocks {
    pub(crate) fn new(rows: Arc<Rows>, memory: Arc<Memory>, config: DomainConfig) -> Self {
        Self {
            rows,
            memory,
            upload_window: Arc::default(),
            download_window: Arc::default(),
            md5: Arc::default(),
            config,
        }
    }
}
