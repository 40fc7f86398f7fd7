//! The store that a load runs against.

use crate::client::{Error, K2v, S3};
use hayloft_common::env::Env;

/// The S3 and K2V clients of a store.
#[derive(Clone)]
pub struct Target {
    pub env: Env,
    pub s3: S3,
    /// `None` if the store has no K2V endpoint.
    pub k2v: Option<K2v>,
}

impl Target {
    /// The same store, using only its endpoint `index` (modulo their number).
    pub fn preferring(&self, index: usize) -> Self {
        let k2v = self.k2v.as_ref().map(|k2v| k2v.pinned(index));
        Self { env: self.env.clone(), s3: self.s3.preferring(index), k2v }
    }

    pub(super) fn k2v(&self) -> Result<&K2v, Error> {
        self.k2v.as_ref().ok_or_else(|| Error::Request("this store has no K2V endpoint".into()))
    }
}
