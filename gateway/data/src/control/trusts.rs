//! The identities that access keys trust (`common::schema::setting::key_trust`).

use super::Control;
use super::confirmations::Item;
use super::table::Freshness;
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::id::BucketId;
use hayloft_common::schema::KeyId;
use hayloft_common::schema::setting::key_trust::{KeyTrust, TrustRule};
use hayloft_common::schema::setting::number::KEY_TRUST;
use std::sync::Arc;

impl Control {
    /// The trusts of all keys that are not deleted, those of the oldest key first.
    #[boxed]
    pub async fn trusts(&self, freshness: Freshness) -> DomainResult<Vec<Arc<KeyTrust>>> {
        // Unless the nodes report changes, each listing reads two whole tables, and anyone could cause that.
        if freshness == Freshness::Reported && !self.rows.changes.is_available() {
            self.require(Capability::KeyTrusts)?;
        }
        let (settings, keys) =
            tokio::try_join!(self.settings_listing(freshness), self.key_listing(freshness))?;
        let dated = |trust: &Arc<KeyTrust>| Some((keys.get(trust.key.as_bytes())?.created_ms, trust.clone()));
        let mut all: Vec<_> = settings.values().filter_map(|row| dated(row.trust()?)).collect();
        all.sort_by_key(|(created_ms, _)| *created_ms);
        Ok(all.into_iter().map(|(_, trust)| trust).collect())
    }

    /// Whether the trust with which a session began still exists, and is not paused. No round trip while it is cached.
    #[boxed]
    pub async fn is_trusted(&self, key: &str, id: BucketId, nonce: u64) -> DomainResult<bool> {
        let is_same = |trust: &Arc<KeyTrust>| trust.key == key && trust.nonce == nonce;
        let exists = self.settings.get(&id.0).is_some_and(|cached| cached.trust().is_some_and(is_same))
            || self.read_settings(id).await?.trust().is_some_and(is_same);
        Ok(exists && !self.is_paused_for_clients(|| Item::Trust(id)).await?)
    }

    /// Adds a trust, or replaces the source of its issuer's keys.
    #[boxed]
    pub async fn add_trust(&self, key: &KeyId, rule: TrustRule) -> DomainResult<KeyTrust> {
        self.require(Capability::KeyTrusts)?;
        rule.check().map_err(DomainError::invalid_argument)?;
        let id = rule.id(&key.0);
        let stored = self.read_settings(id).await?;
        let nonce = stored.trust().map_or_else(|| self.rows.env.random_u64(), |trust| trust.nonce);
        let trust = KeyTrust { key: key.0.clone(), rule, nonce };
        self.set_record(id, KEY_TRUST, &trust).await?;
        self.confirm_new(Item::Trust(id)).await;
        Ok(trust)
    }

    /// Reads a trust from a quorum.
    pub async fn trust(&self, id: BucketId) -> DomainResult<Option<Arc<KeyTrust>>> {
        Ok(self.read_settings(id).await?.trust().cloned())
    }

    pub async fn remove_trust(&self, id: BucketId) -> DomainResult<()> {
        self.set_setting(id, KEY_TRUST, None).await
    }
}
