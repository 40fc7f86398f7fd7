//! A bucket as clients see it during a migration: the objects stored locally, laid over those of its *origin*, the S3 bucket that
//! it is being migrated from.
//!
//! The terms are those of overlay file systems. A key is *shadowed* once it has an object, a delete marker or a whiteout here;
//! from then on the origin is not asked for it. Reads of other keys go to the origin (`read`, `list`). An operation that depends
//! on the current object *copies it up* first (`fetch`, `write`). Deleting a version leaves no delete marker, so it writes a
//! *whiteout* (`whiteouts`), after the key's earlier versions have been imported (`history`).
//!
//! APIs call [`Overlay`] for everything that an origin affects, and [`Objects`] for the rest. A bucket without an origin pays one
//! lookup in the settings cache, and none for a read that finds its object.

pub(crate) mod attributes;
pub mod fetch;
pub mod history;
mod in_flight;
pub mod journal;
mod list;
pub mod local;
mod optional;
mod read;
pub mod remote;
pub mod whiteouts;
mod write;

use crate::control::Control;
use crate::control::cached_settings::Settings;
use crate::control::confirmations::Item;
use crate::control::types::Bucket;
use crate::error::DomainResult;
use crate::items::Items;
use crate::limits::BACKGROUND_FETCHES;
use crate::objects::Objects;
use hayloft_common::boxed;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting;
use in_flight::InFlight;
use journal::Journal;
use remote::{Connector, RemoteBucket, unexpected};
use std::sync::{Arc, OnceLock};
use tokio::sync::Semaphore;
use whiteouts::Whiteouts;

/// How far ahead the origin's clock may be before its dates are disregarded.
const CLOCK_TOLERANCE_MS: u64 = 5 * 60 * 1000;

/// The outcome of fetching a version from the origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// The version was stored, with this many bytes.
    Stored(u64),
    /// The version is already stored locally, or was deleted locally.
    Shadowed,
    /// A concurrent write interfered, and may itself have failed.
    Conflict,
    /// The origin reports that the version does not exist.
    NotFound,
}

/// A bucket's origin, with a client for it.
#[derive(Clone)]
pub struct Origin {
    pub remote: Arc<dyn RemoteBucket>,
    /// Whether the migration has finished copying the origin's objects.
    pub is_filled: bool,
    /// Distinguishes versions imported from this origin from those of an earlier one.
    id: String,
    /// When the setting was written, in microseconds. It is the same on all gateways.
    since: u64,
}

fn id_of(store: &setting::Origin) -> String {
    let name = format!("{}/{}", store.endpoint.trim().trim_end_matches('/').to_lowercase(), store.bucket);
    hex::encode(&Hash::of(name.as_bytes()).as_bytes()[..4])
}

impl Origin {
    /// Whether a store has this origin's address and bucket.
    pub fn is_at(&self, store: &setting::Origin) -> bool {
        self.id == id_of(store)
    }
}

/// The object operations that take a bucket's origin into account. A gateway has one instance, and clones share its state.
#[derive(Clone)]
pub struct Overlay {
    pub env: Env,
    objects: Objects,
    control: Arc<Control>,
    items: Arc<Items>,
    pub whiteouts: Whiteouts,
    connector: Arc<OnceLock<Arc<dyn Connector>>>,
    /// Limits the fetches that ranged reads start.
    background: Arc<Semaphore>,
    in_flight: Arc<InFlight>,
}

impl Overlay {
    pub(crate) fn new(env: Env, objects: Objects, control: Arc<Control>, items: Arc<Items>) -> Self {
        Self {
            env,
            objects,
            control,
            whiteouts: Whiteouts::new(items.clone()),
            items,
            connector: Arc::default(),
            background: Arc::new(Semaphore::new(BACKGROUND_FETCHES)),
            in_flight: Arc::default(),
        }
    }

    /// Sets the client factory for other stores. Calls after the first are ignored.
    pub fn set_connector(&self, connector: Arc<dyn Connector>) {
        self.connector.get_or_init(|| connector);
    }

    fn connector(&self) -> DomainResult<&Arc<dyn Connector>> {
        self.connector.get().ok_or_else(|| unexpected("this gateway is still starting"))
    }

    /// Opens a bucket of another store.
    pub fn connect(&self, to: &setting::Origin) -> DomainResult<Arc<dyn RemoteBucket>> {
        self.connector()?.connect(to)
    }

    /// See [`Connector::connect_replica`].
    pub fn connect_replica(&self, to: &setting::Origin) -> DomainResult<Arc<dyn RemoteBucket>> {
        self.connector()?.connect_replica(to)
    }

    /// The journal that tracks a bucket's copy in another store.
    pub fn journal(&self, bucket: BucketId, to: &setting::Origin) -> Journal {
        Journal::new(self.items.clone(), bucket, &id_of(to))
    }

    /// The bucket's origin, from the settings cache.
    #[boxed]
    pub async fn origin(&self, bucket: &Bucket) -> DomainResult<Option<Origin>> {
        let origin = self.origin_in(&*self.control.settings(bucket.id()).await?)?;
        if origin.is_some() && self.control.is_paused_for_clients(|| Item::Origin(bucket.id())).await? {
            return Err(unexpected("it is paused until the operator confirms it with `hayloft review`"));
        }
        Ok(origin)
    }

    pub fn origin_in(&self, settings: &Settings) -> DomainResult<Option<Origin>> {
        let Some(setting) = settings.active_origin()? else {
            return Ok(None);
        };
        Ok(Some(Origin {
            remote: self.connect(setting)?,
            is_filled: setting.is_filled,
            id: id_of(setting),
            since: settings.import_ceiling(),
        }))
    }

    /// Whether a deletion of the key is recorded here. Tombstones do not count: they are collected after minutes.
    async fn has_deletion(&self, bucket: &Bucket, key: &str) -> DomainResult<bool> {
        // Check the delete marker first, because it is removed only after the whiteout is written.
        Ok(self.objects.latest_marker(bucket, key).await?.is_some()
            || self.whiteouts.contains(bucket.id(), key).await?)
    }

    /// When the key was last deleted locally, in milliseconds, as far as that is recorded.
    #[boxed]
    pub async fn deletion_date(&self, bucket: &Bucket, key: &str) -> DomainResult<Option<u64>> {
        let marker = self.objects.latest_marker(bucket, key).await?;
        Ok(marker.map(|marker| marker.modified_ms).max(self.whiteouts.date(bucket.id(), key).await?))
    }

    /// Whether the origin's timestamp is later than the local one. A timestamp far in the future is treated as a clock error, and gives false.
    pub fn is_newer_in_origin(&self, origin_ms: u64, local_ms: u64) -> bool {
        local_ms < origin_ms && origin_ms <= self.env.wall_millis() + CLOCK_TOLERANCE_MS
    }

    async fn is_shadowed(&self, bucket: &Bucket, key: &str) -> DomainResult<bool> {
        // Check for the object again at the end: a write may have replaced a marker in between.
        Ok(self.objects.exists(bucket, key).await?
            || self.has_deletion(bucket, key).await?
            || self.objects.exists(bucket, key).await?)
    }

    /// Whether reading a key would ask the bucket's origin.
    #[boxed]
    pub async fn is_only_in_origin(&self, bucket: &Bucket, key: &str) -> DomainResult<bool> {
        Ok(self.origin(bucket).await?.is_some() && !self.is_shadowed(bucket, key).await?)
    }

    /// Whether an export may delete a key from another store: no object is stored locally under it. While the bucket has an origin, the
    /// object may not have been imported yet, so a recorded deletion is required too. Bypasses the settings cache.
    #[boxed]
    pub async fn is_deleted(&self, bucket: &Bucket, key: &str) -> DomainResult<bool> {
        let settings = self.control.read_settings(bucket.id()).await?;
        if settings.active_origin()?.is_some() && !self.has_deletion(bucket, key).await? {
            return Ok(false);
        }
        // Check for the object last, because an object written in the meantime supersedes any delete marker.
        Ok(!self.objects.exists(bucket, key).await?)
    }
}
