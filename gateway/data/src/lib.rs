//! The data layer: the operations behind the APIs. [`Control`] has keys, buckets and their settings, [`Objects`] has objects and uploads, and
//! [`Items`] has K2V items. During a migration, [`Overlay`] merges the objects with those of the source store (the origin).
//!
//! They build on typed quorum operations (`rows`), the blocks of versions (`blocks`), and the storage nodes behind a trait ([`store`]). Nothing
//! here knows HTTP or XML. These rules hold throughout:
//!
//! - An operation that fails leaves the previously visible data in place. One that succeeds is durable on a write quorum.
//! - Every version id is used by one attempt only, because a deleted block reference cannot be restored.
//! - Memory for block data is claimed before it is filled, and released when the last user of the bytes is done.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod access;
pub(crate) mod error;
pub(crate) mod events;
pub mod feed;
pub mod limits;
pub mod restore;
pub mod store;

// Public for the layers above. Other programs use the names exported below.
#[doc(hidden)]
pub mod blocks;
#[doc(hidden)]
pub mod control;
#[doc(hidden)]
pub mod held_leases;
#[doc(hidden)]
pub mod invalidation;
#[doc(hidden)]
pub mod items;
#[doc(hidden)]
pub mod lifecycle_scans;
#[doc(hidden)]
pub mod objects;
#[doc(hidden)]
pub mod overlay;
#[doc(hidden)]
pub mod rows;
#[doc(hidden)]
pub mod trial;

pub use blocks::body::{Body, BodyChecks, BodyError, BodyFault, ChecksumRequest, Expected};
pub use blocks::checksum::{Checksum, ChecksumAlgorithm};
pub use blocks::digest::{ChecksumHasher, combines, digest};
pub use control::Control;
pub use control::encryption::NotEncrypted;
pub use control::offline_reads::OfflineReads;
pub use control::storage_class::ClassConversion;
pub use control::subscribers::SubscriberKind;
pub use control::table::{ControlRows, Freshness};
pub use control::tokens::TokenChange;
pub use control::types::*;
pub use error::{DomainError, DomainResult};
pub use events::{EventState, Events};
pub use feed::{
    Backlog, Batch, Cause, Change, ChangeKind, Cursor, Event, Feed, Gap, Reader, Retention, Shard, Trimmed,
    caused_by,
};
pub use items::Items;
pub use items::claimed::Claimed;
pub use items::error::ItemError;
pub use items::types::*;
pub use objects::Objects;
pub use objects::convert::Conversion;
pub use objects::get::{ClientRead, OpenObject};
pub use objects::parts::DEFAULT_CHECKSUM;
pub use objects::purge::PurgedVersion;
pub use objects::transition::Transition;
pub use objects::types::*;
pub use objects::wait::ObjectWatch;
pub use overlay::remote::{
    Connector, Content, Download, ObjectPermission, RemoteAcl, RemoteBucket, RemoteHead, RemoteVersion,
    Upload, VersionMarker,
};
pub use overlay::{Fetched, Origin, Overlay};
pub use rows::precondition::{Compound, Condition, Etags, Precondition};
pub use trial::PROBE_NAME;

use crate::blocks::Blocks;
use crate::blocks::budget::{Claim, Memory};
use crate::control::Source;
use crate::limits::{DomainConfig, OFFLOAD_BYTES};
use crate::rows::Rows;
use crate::store::Store;
pub use hayloft_common::cas::IdempotencyToken;
use hayloft_common::env::Env;
use hayloft_common::guesses::GuessLimiter;
use hayloft_common::stamp::HybridClock;
use hayloft_common::worker::{Host, Workers};
use std::sync::Arc;

/// The data layer of one gateway, used by all requests.
pub struct Gateway {
    pub control: Arc<Control>,
    pub objects: Objects,
    pub overlay: Overlay,
    pub items: Arc<Items>,
    pub events: Events,
    pub feed: Arc<Feed>,
    pub changes: Arc<invalidation::Tracker>,
    pub leases: held_leases::HeldLeases,
    pub lifecycle_scans: lifecycle_scans::LifecycleScans,
    /// Shared by all ports.
    pub guesses: GuessLimiter,
    memory: Arc<Memory>,
    env: Env,
    workers: Workers,
}

impl Host for Gateway {
    fn env(&self) -> &Env {
        &self.env
    }

    fn workers(&self) -> &Workers {
        &self.workers
    }

    /// A gateway that was removed no longer acts for the cluster.
    fn is_ready(&self) -> bool {
        !self.control.is_gateway_removed()
    }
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
    /// Builds the data layer over `store`. Starts the tasks that keep control records fresh, which end with the gateway.
    pub fn new(env: Env, store: Arc<dyn Store>, config: DomainConfig) -> Arc<Self> {
        let clock = HybridClock::new(env.clone());
        Self::with_clock(env, clock, store, config)
    }

    /// As [`Gateway::new`], but `clock` orders the writes. `env` may use the cluster's time, which can step back when nodes join or leave,
    /// whereas write order must follow a single clock.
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
    pub fn for_offline_reads(&self, env: Env, store: Arc<dyn Store>, config: DomainConfig) -> Arc<Self> {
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
        let (feed, changes) = (rows.feed.clone(), rows.changes.clone());
        let control = Control::new(rows.clone(), source, &config);
        let items = Arc::new(Items::new(rows.clone(), control.clone(), memory.clone(), &config));
        let blocks = Arc::new(Blocks::new(rows.clone(), memory.clone(), config));
        let objects = Objects::new(rows, blocks, control.clone());
        let overlay = Overlay::new(env.clone(), objects.clone(), control.clone(), items.clone());
        let (workers, leases) = (Workers::default(), held_leases::HeldLeases::new());
        Arc::new(Self {
            control,
            objects,
            overlay,
            items,
            events,
            feed,
            changes,
            leases,
            lifecycle_scans: lifecycle_scans::LifecycleScans::default(),
            guesses: GuessLimiter::default(),
            memory,
            env,
            workers,
        })
    }

    /// Reads and restores the state that `points` have.
    pub fn past(&self, points: store::points::Points) -> restore::Past {
        restore::Past::new(points, self.objects.clone(), self.overlay.clone(), self.control.clone())
    }

    /// Claims memory for a body of which `received` bytes have arrived. Nothing is claimed for the declared length, so an idle connection holds none.
    /// Small bodies need no claim, because the limit on concurrent requests bounds their memory.
    pub async fn reserve_body_memory(
        &self,
        body_memory: &mut BodyMemory,
        received: usize,
    ) -> DomainResult<()> {
        if received <= body_memory.bytes.max(OFFLOAD_BYTES) {
            return Ok(());
        }
        let budget =
            if body_memory.is_anonymous { &self.memory.anonymous_documents } else { &self.memory.documents };
        let bytes = received.next_multiple_of(OFFLOAD_BYTES);
        // Claim three times the size, to cover both the text and the tree that is parsed from it.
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
