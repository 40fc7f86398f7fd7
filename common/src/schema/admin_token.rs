//! Admin API tokens and the endpoints that each may call. Format 1. Only a hash of the secret is stored.

use super::{Row, RowError, TableId, control_partition_key, ensure};
use crate::codec::Format;
use crate::crdt::{Crdt, Lww};
use crate::crypt::Tag;
use crate::hash::Hash;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// The maximum number of endpoints in a token's scope, and the maximum length of an endpoint's name.
const MAX_SCOPE: usize = 200;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminTokenRow {
    /// 24 hexadecimal digits, the beginning of the token.
    pub id: String,
    pub secret: Hash,
    pub created_ms: u64,
    pub deleted: bool,
    pub name: Lww<String>,
    /// Milliseconds since the epoch; `None` if the token never expires.
    pub expires_ms: Lww<Option<u64>>,
    /// Names of endpoints, `Metrics`, or `*` for all.
    pub scope: Lww<Vec<String>>,
    /// The authentication tag of the fields that are not [`Lww`] registers. Set only in the stored rows of an encrypted cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<Tag>,
}

impl AdminTokenRow {
    /// Whether its scope includes this endpoint.
    pub fn covers(&self, endpoint: &str) -> bool {
        self.scope.value.iter().any(|name| name == "*" || name == endpoint)
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.value.is_some_and(|at| at <= now_ms)
    }
}

impl Format for AdminTokenRow {
    const NAME: &'static str = "admin token row";
}

impl Row for AdminTokenRow {
    const TABLE: TableId = TableId::AdminToken;

    fn partition_key(&self) -> Vec<u8> {
        control_partition_key(Self::TABLE)
    }

    fn sort_key(&self) -> Vec<u8> {
        self.id.as_bytes().to_vec()
    }

    fn merge(&mut self, other: &Self) {
        // These fields are authenticated together, so all of them are taken from one side.
        let authenticated_fields = |row: &Self| (row.deleted, row.tag, row.secret, row.created_ms);
        (self.deleted, self.tag, self.secret, self.created_ms) =
            authenticated_fields(self).max(authenticated_fields(other));
        self.name.merge(&other.name);
        self.expires_ms.merge(&other.expires_ms);
        self.scope.merge(&other.scope);
    }

    fn is_live(&self) -> bool {
        !self.deleted
    }

    fn validate(&self) -> Result<(), RowError> {
        let t = Self::TABLE;
        let stamps = [self.name.stamp, self.expires_ms.stamp, self.scope.stamp];
        ensure(t, stamps.iter().all(Stamp::is_valid), "stamp too far in the future")?;
        ensure(t, self.id.len() == 24 && self.id.bytes().all(|b| b.is_ascii_hexdigit()), "id")?;
        ensure(t, self.name.value.len() <= 1024, "name length")?;
        let scope = &self.scope.value;
        ensure(t, scope.len() <= MAX_SCOPE && scope.iter().all(|name| name.len() <= MAX_SCOPE), "scope")
    }
}
