//! What the APIs may do, in plain words: keys, buckets and their settings ([`Control`]); objects and uploads ([`Objects`]),
//! which [`Overlay`] joins with those of an origin during a migration; items of K2V ([`Items`]). And what they ask with and get.
//!
//! Each of them knows only the layers below: typed rows by quorum (`rows`), the blocks of versions (`blocks`), and the
//! storage nodes behind a seam (`store`). None knows HTTP or XML. Rules that hold for all of it:
//!
//! - An operation that fails leaves what was visible before; one that answers success is durable on a write quorum.
//! - Every version id is used by one attempt only: a reference to a block, once deleted, can't come back.
//! - Memory for block data is claimed before it is filled, and given back when the last user of the bytes is done.

pub use crate::blocks::body::{Body, BodyChecks, BodyError, BodyFault, ChecksumRequest, Expected};
pub use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
pub(crate) use crate::blocks::digest::{combines, digest};
pub use crate::control::Control;
pub use crate::control::encryption::NotEncrypted;
pub(crate) use crate::control::lease::{Lease, LeaseRecord};
pub use crate::control::offline_reads::OfflineReads;
pub use crate::control::storage_class::ClassConversion;
pub use crate::control::subscribers::SubscriberKind;
pub use crate::control::tokens::TokenChange;
pub use crate::control::types::*;
pub use crate::error::DomainError;
pub use crate::events::Events;
pub use crate::feed::{
    Backlog, Batch, Cause, Change, ChangeKind, Cursor, Event, Feed, Gap, LEASE_RENEWAL, LEASE_TTL,
    MAX_LEASE_STATUS, Reader, Retention, Shard, Trimmed, caused_by,
};
pub use crate::items::Items;
pub use crate::items::answer::Claimed;
pub use crate::items::error::ItemError;
pub use crate::items::types::*;
pub use crate::objects::Objects;
pub use crate::objects::convert::Conversion;
pub use crate::objects::get::OpenObject;
pub use crate::objects::parts::USUAL_CHECKSUM;
pub use crate::objects::purge::PurgedVersion;
pub use crate::objects::transition::Transition;
pub use crate::objects::types::*;
pub use crate::objects::wait::ObjectWatch;
pub use crate::overlay::remote::{
    Connector, Content, Download, ObjectPermission, RemoteAcl, RemoteBucket, RemoteHead, RemoteVersion,
    Upload, VersionMarker,
};
pub use crate::overlay::{Fetched, Origin, Overlay};
pub use crate::rows::precondition::{Compound, Condition, Etags, Precondition};

use crate::blocks::Blocks;
use crate::blocks::budget::{Claim, Memory};
use crate::control::Source;
use crate::limits::{DomainConfig, IN_LINE_BYTES};
use crate::rows::Rows;
use crate::store::Store;
pub use hayloft_common::cas::IdempotencyToken;
use hayloft_common::env::Env;
use hayloft_common::stamp::HybridClock;
use std::sync::{Arc, Weak};
use std::time::Duration;

const EVENTS_INTERVAL: Duration = Duration::from_secs(5);

/// One for a gateway, shared by all requests.
pub struct Gateway {
    pub control: Arc<Control>,
    pub objects: Objects,
    pub overlay: Overlay,
    pub items: Arc<Items>,
    pub events: Events,
    pub feed: Arc<Feed>,
    memory: Arc<Memory>,
}

/// Memory for one XML body, held until it is dropped. See [`Gateway::reserve_body_memory`].
pub struct BodyMemory {
    is_anonymous: bool,
    bytes: usize,
    claims: Vec<Claim>,
}

impl BodyMemory {
    pub fn new(is_anonymous: bool) -> Self {
        Self { is_anonymous, bytes: 0, claims: Vec::new() }
    }
}

impl Gateway {
    /// A gateway's operations over `store`. Starts the task that keeps used control records fresh; it ends with the
    /// gateway.
    pub fn new(env: Env, store: Arc<dyn Store>, config: DomainConfig) -> Arc<Self> {
        let clock = HybridClock::new(env.clone());
        Self::with_clock(env, clock, store, config)
    }

    /// As [`Gateway::new`], but `clock` orders the writes. `env` may tell the cluster's time, which may step back
    /// when nodes come and go; what orders writes must follow one clock only.
    pub fn with_clock(
        env: Env,
        clock: HybridClock,
        store: Arc<dyn Store>,
        config: DomainConfig,
    ) -> Arc<Self> {
        let memory = Arc::new(Memory::new(config.block_ram_buffer_max));
        Self::build(env, clock, store, Source::Quorum, memory, config)
    }

    /// A gateway for offline reads, over a `store` that may return stale rows. It shares only its memory budget with this one.
    pub(crate) fn for_offline_reads(
        &self,
        env: Env,
        store: Arc<dyn Store>,
        config: DomainConfig,
    ) -> Arc<Self> {
        let clock = HybridClock::new(env.clone());
        Self::build(env, clock, store, Source::ReachableReplicas, self.memory.clone(), config)
    }

    fn build(
        env: Env,
        clock: HybridClock,
        store: Arc<dyn Store>,
        source: Source,
        memory: Arc<Memory>,
        config: DomainConfig,
    ) -> Arc<Self> {
        let events = Events::new(env.clone());
        let rows = Arc::new(Rows::new(env.clone(), clock, store, config.planted));
        let feed = rows.feed.clone();
        let control = Control::new(rows.clone(), source, &config);
        let items = Arc::new(Items::new(rows.clone(), control.clone(), memory.clone(), &config));
        let blocks = Arc::new(Blocks::new(rows.clone(), memory.clone(), config));
        let objects = Objects::new(rows, blocks, control.clone());
        let overlay = Overlay::new(env, objects.clone(), control.clone(), items.clone());
        Arc::new(Self { control, objects, overlay, items, events, feed, memory })
    }

    /// Writes events down as they come, for as long as the gateway is there.
    pub async fn keep_events(gateway: Weak<Self>) {
        while let Some(gateway) = gateway.upgrade() {
            if let Err(error) = gateway.events.write(&gateway.items).await {
                tracing::debug!(%error, "cannot store events; will retry");
            }
            drop(gateway);
            tokio::time::sleep(EVENTS_INTERVAL).await;
        }
    }

    /// Waits at most `most` for background work ([`Control::wait_for_work`]). `None` if the gateway was dropped.
    pub async fn next_work(gateway: &Weak<Self>, most: Duration) -> Option<Arc<Self>> {
        let control = gateway.upgrade()?.control.clone();
        control.wait_for_work(most).await;
        drop(control);
        gateway.upgrade()
    }

    /// Claims memory for a body of which `received` bytes have arrived. Nothing is claimed for what is only announced,
    /// so an idle connection holds none. Small bodies are bounded by the number of requests alone.
    pub async fn reserve_body_memory(
        &self,
        body_memory: &mut BodyMemory,
        received: usize,
    ) -> Result<(), DomainError> {
        if received <= body_memory.bytes.max(IN_LINE_BYTES) {
            return Ok(());
        }
        let budget =
            if body_memory.is_anonymous { &self.memory.anonymous_documents } else { &self.memory.documents };
        let bytes = received.next_multiple_of(IN_LINE_BYTES);
        // The text, and the tree that is parsed from it.
        body_memory.claims.push(budget.claim(3 * (bytes - body_memory.bytes)).await?);
        body_memory.bytes = bytes;
        Ok(())
    }

    /// Bytes of block memory that are free: for uploads, for downloads.
    pub fn free_memory(&self) -> (usize, usize) {
        (self.memory.uploads.free() + self.memory.small.free(), self.memory.downloads.free())
    }
}

#[cfg(test)]
mod sendable;
