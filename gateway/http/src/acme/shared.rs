//! The ACME state that a pool's gateways share. One of them orders, and all of them answer the CA, which may reach any.

use super::error::AcmeError;
use super::resolver::Resolver;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The time for a published challenge to reach every gateway.
const PROPAGATION_TIME: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug)]
pub enum Document {
    AccountKey,
    Certificate,
    Challenges,
}

pub struct Stored {
    pub bytes: Vec<u8>,
    /// A gateway that could read this has since been removed.
    pub is_exposed: bool,
}

/// Storage that all gateways with the same CA and names use.
pub trait SharedStore: Send + Sync {
    fn read(&self, document: Document) -> BoxFuture<'_, Result<Option<Stored>, AcmeError>>;
    fn write(&self, document: Document, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), AcmeError>>;
    /// Takes or renews the right to order, for a few seconds.
    fn take_lease(&self) -> BoxFuture<'_, Result<bool, AcmeError>>;
}

/// The digest of the key authorization for each name.
type Challenges = BTreeMap<String, Vec<u8>>;

pub(super) struct Shared {
    store: Arc<dyn SharedStore>,
    /// It stays set between failed attempts, so that the pool retries no faster than one gateway.
    holds_lease: AtomicBool,
    published: Mutex<Challenges>,
}

impl Shared {
    pub(super) fn new(store: Arc<dyn SharedStore>) -> Arc<Self> {
        Arc::new(Self { store, holds_lease: false.into(), published: Mutex::default() })
    }

    pub(super) async fn take_lease(&self) -> Result<bool, AcmeError> {
        let is_taken = self.store.take_lease().await?;
        self.holds_lease.store(is_taken, Ordering::Relaxed);
        Ok(is_taken)
    }

    pub(super) fn let_lease_expire(&self) {
        self.holds_lease.store(false, Ordering::Relaxed);
    }

    pub(super) async fn publish_challenge(&self, name: &str, digest: &[u8]) -> Result<(), AcmeError> {
        self.published.lock().insert(name.to_owned(), digest.to_vec());
        let json = serde_json::to_vec(&*self.published.lock()).expect("a map of strings and numbers");
        self.store.write(Document::Challenges, json).await?;
        tokio::time::sleep(PROPAGATION_TIME).await;
        Ok(())
    }

    /// Answers the published challenges, and renews the lease. Never returns.
    pub(super) async fn follow(&self, resolver: &Resolver) {
        let mut known = Vec::new();
        loop {
            if let Err(error) = self.poll(resolver, &mut known).await {
                tracing::debug!(%error, "cannot follow the pool's ACME order");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(&self, resolver: &Resolver, known: &mut Vec<u8>) -> Result<(), AcmeError> {
        if self.holds_lease.load(Ordering::Relaxed) {
            self.store.take_lease().await?;
        }
        let stored = self.store.read(Document::Challenges).await?;
        if stored.as_ref().is_some_and(|stored| stored.is_exposed) {
            resolver.clear_challenges();
        } else if let Some(Stored { bytes, .. }) = stored.filter(|stored| stored.bytes != *known) {
            let challenges: Challenges =
                serde_json::from_slice(&bytes).map_err(|error| AcmeError::Shared(error.to_string()))?;
            challenges.iter().try_for_each(|(name, digest)| resolver.add_challenge(name, digest))?;
            *known = bytes;
        }
        Ok(())
    }
}
