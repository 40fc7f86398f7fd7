//! The cache of one control table. It has the rows that requests use, and a copy of the whole table once something has listed it. Nodes
//! report changes ([`crate::invalidation`]), so only rows that have changed are read again.

use super::cache::TtlCache;
use crate::error::DomainResult;
use crate::invalidation::{Proof, Validity};
use crate::limits::{CONTROL_REFRESH, CONTROL_REFRESH_BATCH};
use crate::rows::Rows;
use futures::future::join_all;
use hayloft_common::schema::{Row, control_partition_key};
use hayloft_proto::message::invalidation::Topic;
use parking_lot::Mutex;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Reading this many changed rows one by one is cheap enough, however small the table is.
const MIN_REREADS: usize = 64;
/// A listing reads about this many rows for the cost of one read of a row.
const ROWS_PER_REREAD: usize = 4;

/// The live rows of a control table, by sort key. The same pointer means the same rows.
pub type ControlRows<V> = Arc<BTreeMap<Vec<u8>, Arc<V>>>;

/// How recent a listing must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// It has every write that was acknowledged before the call. One round trip, and another if rows have changed.
    Latest,
    /// It has this gateway's writes, and what the nodes have reported. No round trip unless rows have changed.
    Reported,
}

/// `V` is a row with what is derived from it.
pub(super) struct Table<R, V = R> {
    rows: Arc<Rows>,
    used: TtlCache<Vec<u8>, Arc<V>>,
    copy: Mutex<Option<(ControlRows<V>, Proof)>>,
    /// Held while the copy is brought up to date, so that concurrent listings share the reads.
    updating: tokio::sync::Mutex<()>,
    /// A table with more rows is not copied.
    capacity: usize,
    max_age: Duration,
    /// The value for a sort key and its stored row. `None` is never cached.
    to_cache: fn(&[u8], Option<R>) -> Option<R>,
}

pub(super) fn live_row<R: Row>(_: &[u8], row: Option<R>) -> Option<R> {
    row.filter(R::is_live)
}

impl<R: Row + PartialEq, V: From<R> + Borrow<R> + Send + Sync> Table<R, V> {
    pub(super) fn new(
        rows: &Arc<Rows>,
        (capacity, max_age): (usize, Duration),
        to_cache: fn(&[u8], Option<R>) -> Option<R>,
    ) -> Self {
        let (used, copy, updating) =
            (TtlCache::new((capacity, max_age)), Mutex::default(), tokio::sync::Mutex::default());
        Self { rows: rows.clone(), used, copy, updating, capacity, max_age, to_cache }
    }

    pub(super) fn topic(key: &[u8]) -> Topic {
        Topic { table: R::TABLE, key: key.to_vec() }
    }

    /// A cached value. It is kept fresh from now on.
    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<V>> {
        let now = self.rows.env.now();
        self.used.get(now, key).or_else(|| {
            let (value, mut proof) = {
                let copy = self.copy.lock();
                let (listing, proof) = copy.as_ref()?;
                let absent = || (self.to_cache)(key, None).map(|row| Arc::new(V::from(row)));
                (listing.get(key).cloned().or_else(absent)?, proof.clone())
            };
            let topic = Self::topic(key);
            let Validity::Confirmed(at) = proof.validity(&topic) else { return None };
            proof.read_at = at;
            self.used.put_proved(proof, topic, key.to_vec(), value);
            self.used.get(now, key)
        })
    }

    /// A value that requests use, without counting this as a use.
    pub(super) fn peek(&self, key: &[u8]) -> Option<Arc<V>> {
        self.used.peek_valid(self.rows.env.now(), key)
    }

    /// Reads a row from a quorum, and caches it. One round trip.
    pub(super) async fn read(&self, key: &[u8]) -> DomainResult<Option<Arc<V>>> {
        Ok(self.read_proved(key).await?.0)
    }

    pub(super) async fn read_proved(&self, key: &[u8]) -> DomainResult<(Option<Arc<V>>, Proof)> {
        let mut proof = self.rows.changes.begin_read();
        // Boxed to keep the callers' futures small: every request moves them, and most callers hit the cache.
        let (row, nodes) =
            Box::pin(self.rows.read_with_nodes(control_partition_key(R::TABLE), key.to_vec())).await?;
        proof.nodes.extend(nodes);
        let value = (self.to_cache)(key, row).map(|row| reuse(self.used.peek(key), row));
        match &value {
            Some(value) => self.used.put_proved(proof.clone(), Self::topic(key), key.to_vec(), value.clone()),
            None => self.used.remove(key),
        }
        Ok((value, proof))
    }

    /// Records a write of this gateway. `None` stands for a row that is deleted, or not known.
    pub(super) fn wrote(&self, key: &[u8], value: Option<V>) {
        self.rows.changes.record(R::TABLE, key);
        match value {
            Some(value) => self.used.put(self.rows.env.now(), key.to_vec(), Arc::new(value)),
            None => self.used.remove(key),
        }
    }

    /// Reads the rows in use that have changed, or that no quorum confirms.
    pub(super) async fn refresh(&self) {
        let keys = self.used.to_refresh(self.rows.env.now(), CONTROL_REFRESH / 2, CONTROL_REFRESH_BATCH);
        // Errors are ignored: a row that cannot be read stays cached until it expires.
        join_all(keys.iter().map(|key| self.read(key))).await;
    }

    pub(super) async fn list(&self, freshness: Freshness) -> DomainResult<ControlRows<V>> {
        if !self.rows.changes.is_available() {
            return self.scan().await;
        }
        let mut not_before = self.rows.env.now();
        match (freshness, self.proof()) {
            (Freshness::Latest, Some(proof)) => proof.synchronize().await,
            (Freshness::Latest, None) => {}
            (Freshness::Reported, _) => not_before = not_before.saturating_sub(self.max_age),
        }
        let _guard = self.updating.lock().await;
        match self.update(not_before).await {
            Some(listing) => Ok(listing),
            None => self.scan().await,
        }
    }

    fn proof(&self) -> Option<Proof> {
        self.copy.lock().as_ref().map(|(_, proof)| proof.clone())
    }

    /// Reads the changed rows of the copy again. `None` if a scan is needed, which also skips a row that is not authentic.
    async fn update(&self, not_before: Duration) -> Option<ControlRows<V>> {
        let (keys, mut proof) = self.proof()?.changes(R::TABLE, not_before)?;
        if keys.len() > MIN_REREADS.max(self.copy.lock().as_ref()?.0.len() / ROWS_PER_REREAD) {
            return None;
        }
        let read =
            |key: &Vec<u8>| self.rows.read_with_nodes::<R>(control_partition_key(R::TABLE), key.clone());
        let rows = self.rows.all_wide(keys.iter().map(read).collect()).await.ok()?;
        let mut copy = self.copy.lock();
        let (mut listing, _) = copy.take()?;
        for (key, (row, nodes)) in keys.into_iter().zip(rows) {
            proof.nodes.extend(nodes);
            let row = row.filter(R::is_live);
            if listing.get(&key).map(|value| V::borrow(value)) != row.as_ref() {
                match row {
                    Some(row) => Arc::make_mut(&mut listing).insert(key, Arc::new(V::from(row))),
                    None => Arc::make_mut(&mut listing).remove(&key),
                };
            }
        }
        *copy = (listing.len() <= self.capacity).then(|| (listing.clone(), proof));
        Some(listing)
    }

    async fn scan(&self) -> DomainResult<ControlRows<V>> {
        let mut proof = self.rows.changes.begin_read();
        let (rows, nodes) = self.rows.read_control_table::<R>().await?;
        proof.nodes = nodes;
        let before = self.copy.lock().take().map_or_default(|(listing, _)| listing);
        let entry = |row: R| {
            let key = row.sort_key();
            let value = reuse(before.get(&key).cloned(), row);
            (key, value)
        };
        let listing: ControlRows<V> = Arc::new(rows.into_iter().map(entry).collect());
        let is_kept = listing.len() <= self.capacity && self.rows.changes.is_available();
        *self.copy.lock() = is_kept.then(|| (listing.clone(), proof));
        Ok(listing)
    }

    /// The rows of the latest listing.
    pub(super) async fn all_rows(&self) -> DomainResult<Vec<R>> {
        Ok(self.list(Freshness::Latest).await?.values().map(|value| V::borrow(value).clone()).collect())
    }
}

/// Keeps `cached`, and what was derived from it, if its row is unchanged.
fn reuse<R: PartialEq, V: From<R> + Borrow<R>>(cached: Option<Arc<V>>, row: R) -> Arc<V> {
    cached.filter(|cached| *V::borrow(cached) == row).unwrap_or_else(|| Arc::new(V::from(row)))
}
