//! What authentication reads from the cluster: keys, and the trusts of sessions.

use super::error::AuthError;
use super::session::{Origin, SessionScope};
use async_trait::async_trait;
use hayloft_common::schema::{KeyId, KeyRow};
use hayloft_gateway_data::{DomainError, Gateway};
use std::sync::Arc;

/// Where access keys are looked up.
#[async_trait]
pub trait KeyLookup: Send + Sync {
    /// The key, if it exists and may be used now.
    async fn find(&self, id: &str) -> Result<Option<Arc<KeyRow>>, DomainError>;

    /// Whether the trust from which a session of `key` comes is still in force.
    async fn is_trusted(&self, _key: &KeyId, _origin: &Origin) -> Result<bool, DomainError> {
        Ok(false)
    }
}

#[async_trait]
impl KeyLookup for Gateway {
    async fn find(&self, id: &str) -> Result<Option<Arc<KeyRow>>, DomainError> {
        // Skip the lookup for a malformed id.
        if !KeyId::is_well_formed(id) {
            return Ok(None);
        }
        match self.control.key(&KeyId(id.to_owned())).await {
            Ok(key) => Ok(Some(key)),
            Err(DomainError::NoSuchKeyId { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn is_trusted(&self, key: &KeyId, origin: &Origin) -> Result<bool, DomainError> {
        self.control.is_trusted(&key.0, origin.trust, origin.nonce).await
    }
}

pub(super) async fn check_trust(
    key: &KeyId,
    session: Option<&SessionScope>,
    keys: &dyn KeyLookup,
) -> Result<(), AuthError> {
    match session.and_then(SessionScope::origin) {
        Some(origin) if !keys.is_trusted(key, origin).await.map_err(AuthError::Lookup)? => {
            Err(AuthError::SecurityToken)
        }
        _ => Ok(()),
    }
}
