//! Access keys: their cache and admin operations.
//!
//! A cached row is used for at most `control_max_age`. A row in use is read again when a node reports its change ([`super::refresh`]), so a revocation
//! takes effect within a second. A cache miss or a denied request costs a quorum read: one round trip.
//!
//! A change is a quorum read and a quorum write with newer timestamps: two round trips. Concurrent changes of different fields, or of permissions on
//! different buckets, all survive. For the same field, the last writer wins.

use super::Control;
use super::confirmations::Item;
use super::table::{ControlRows, Freshness};
use super::types::{KeyChange, NewKey};
use crate::error::{DomainError, DomainResult};
use crate::limits::MEMORY_WAIT;
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::crdt::{Lww, LwwMap};
use hayloft_common::schema::{KeyId, KeyRow, Row as _};
use std::sync::Arc;

impl Control {
    fn no_such_key(id: &KeyId) -> DomainError {
        DomainError::NoSuchKeyId { id: id.to_string() }
    }

    /// A live key that is neither expired nor paused by a security review, from the cache if possible; misses are never cached.
    #[boxed]
    pub async fn key(&self, id: &KeyId) -> DomainResult<Arc<KeyRow>> {
        let cached = || self.keys.get(id.0.as_bytes()).filter(|row| self.is_valid(row));
        if let Some(row) = cached() {
            return self.unless_paused(row).await;
        }
        // Unauthenticated clients can send arbitrary IDs, so concurrent lookups are limited.
        let permit = tokio::time::timeout(MEMORY_WAIT, self.lookups.acquire()).await;
        let _permit = permit.map_err(|_| DomainError::Overloaded {
            what: "too many concurrent lookups of unknown access keys",
        })?;
        match cached() {
            Some(row) => self.unless_paused(row).await,
            None => self.key_fresh(id).await,
        }
    }

    /// As `key`, but always a quorum read.
    pub async fn key_fresh(&self, id: &KeyId) -> DomainResult<Arc<KeyRow>> {
        let row = self.read_key(id).await?;
        if self.is_valid(&row) { self.unless_paused(row).await } else { Err(Self::no_such_key(id)) }
    }

    async fn unless_paused(&self, row: Arc<KeyRow>) -> DomainResult<Arc<KeyRow>> {
        let is_paused = self.is_paused_for_clients(|| Item::Key(row.id.to_string())).await?;
        if is_paused { Err(Self::no_such_key(&row.id)) } else { Ok(row) }
    }

    fn is_valid(&self, row: &KeyRow) -> bool {
        !row.deleted && !self.is_expired(row)
    }

    /// Whether the key has expired, by this gateway's clock.
    pub fn is_expired(&self, row: &KeyRow) -> bool {
        row.expires_ms.value.is_some_and(|at| at <= self.rows.env.wall_millis())
    }

    /// The key's row, also when it has expired; `NoSuchKeyId` when deleted. Read by quorum.
    #[tracing::instrument(level = "debug", name = "key get", skip_all)]
    #[boxed]
    pub async fn key_info(&self, id: &KeyId) -> DomainResult<KeyRow> {
        Ok(KeyRow::clone(&*self.read_key(id).await?))
    }

    async fn read_key(&self, id: &KeyId) -> DomainResult<Arc<KeyRow>> {
        self.keys.read(id.0.as_bytes()).await?.ok_or_else(|| Self::no_such_key(id))
    }

    /// The keys that are not deleted, by id.
    #[boxed]
    pub async fn key_listing(&self, freshness: Freshness) -> DomainResult<ControlRows<KeyRow>> {
        self.keys.list(freshness).await
    }

    /// All keys that are not deleted, in order of their ids.
    #[boxed]
    pub async fn list_keys(&self) -> DomainResult<Vec<KeyRow>> {
        self.keys.all_rows().await
    }

    #[boxed]
    pub async fn create_key(&self, new: NewKey) -> DomainResult<KeyRow> {
        let (id, secret) = (KeyId::generate(&self.rows.env), hex::encode(self.rows.env.random_bytes::<32>()));
        self.write_new_key(id, secret, new).await
    }

    /// Imports an existing key. Fails with `KeyExists` if its id was ever used.
    #[boxed]
    pub async fn import_key(&self, id: KeyId, secret: String, new: NewKey) -> DomainResult<KeyRow> {
        if self.control_row::<KeyRow>(id.0.as_bytes()).await?.is_some() {
            return Err(DomainError::KeyExists { id: id.to_string() });
        }
        self.write_new_key(id, secret, new).await
    }

    async fn write_new_key(&self, id: KeyId, secret: String, new: NewKey) -> DomainResult<KeyRow> {
        let stamp = self.rows.clock.next();
        let row = KeyRow {
            id,
            secret,
            created_ms: self.rows.env.wall_millis(),
            deleted: false,
            name: Lww::new(stamp, new.name),
            expires_ms: Lww::new(stamp, new.expires_ms),
            create_bucket: Lww::new(stamp, new.create_bucket),
            buckets: LwwMap::new(),
            local_aliases: LwwMap::new(),
            sealed: None,
        };
        row.validate().map_err(DomainError::invalid_argument)?;
        self.rows.write_merge(&row).await?;
        self.keys.wrote(row.id.0.as_bytes(), None);
        self.confirm_new(Item::Key(row.id.to_string())).await;
        Ok(row)
    }

    /// Reads a key, changes it and writes it. Two round trips.
    pub(crate) async fn change_key(
        &self,
        id: &KeyId,
        change: impl FnOnce(&mut KeyRow) + Send,
    ) -> DomainResult<KeyRow> {
        let before = self.read_key(id).await?;
        let mut row = KeyRow::clone(&before);
        change(&mut row);
        row.validate().map_err(DomainError::invalid_argument)?;
        // Replicas merge the grants one by one, so those that are unchanged need not be sent.
        let mut sent = row.clone();
        sent.buckets.retain(|bucket, grant| before.buckets.get(bucket) != Some(grant));
        self.rows.write_merge(&sent).await?;
        self.keys.wrote(id.0.as_bytes(), Some(row.clone()).filter(KeyRow::is_live));
        Ok(row)
    }

    #[boxed]
    pub async fn update_key(&self, id: &KeyId, change: KeyChange) -> DomainResult<KeyRow> {
        self.change_key(id, |row| {
            if let Some(name) = change.name {
                self.overwrite(&mut row.name, name);
            }
            if let Some(expires) = change.expires_ms {
                self.overwrite(&mut row.expires_ms, expires);
            }
            if let Some(is_allowed) = change.create_bucket {
                self.overwrite(&mut row.create_bucket, is_allowed);
            }
        })
        .await
    }

    /// Gives a key a new secret. Temporary credentials, presigned URLs and console sessions of the old one end with it. An open review no
    /// longer pauses the key, because the removed gateway knows only the old secret.
    #[boxed]
    pub async fn replace_secret(&self, id: &KeyId, secret: String) -> DomainResult<KeyRow> {
        self.require(Capability::SecretReplacement)?;
        let (now_ms, mut is_new) = (self.rows.env.wall_millis(), false);
        let replace = |row: &mut KeyRow| {
            is_new = row.secret != secret;
            (row.secret, row.created_ms) = (secret, now_ms.max(row.created_ms.saturating_add(1)));
        };
        let row = self.change_key(id, replace).await?;
        if is_new {
            self.confirm_new(Item::Key(id.to_string())).await;
        }
        Ok(row)
    }

    /// Deletes a key permanently. Its id cannot be reused.
    #[boxed]
    pub async fn delete_key(&self, id: &KeyId) -> DomainResult<()> {
        self.change_key(id, |row| row.deleted = true).await.map(drop)
    }
}
