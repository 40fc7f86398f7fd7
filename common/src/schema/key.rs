//! Access keys and their permissions.
//!
//! Permissions are stored only in the key's row, so that one cached row is enough to authorize a request.

use super::{Row, RowError, TableId, control_partition_key, ensure};
use crate::codec::Format;
use crate::crdt::{Crdt, Lww, LwwMap};
use crate::crypt::Sealed;
use crate::env::Env;
use crate::id::BucketId;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The writer number of a stamp that marks a grant as removed. No clock issues it, because it is odd.
const REMOVAL_WRITER: u64 = u64::MAX;
/// How many removal marks a row keeps, so that a merge with a replica that is slightly behind does not bring their grants back.
const KEPT_REMOVALS: usize = 32;

/// The public half of an access key, such as `HK0123456789abcdef01234567`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub String);

impl KeyId {
    /// A new random id.
    pub fn generate(env: &Env) -> Self {
        Self(format!("HK{}", hex::encode(env.random_bytes::<12>())))
    }

    /// The rules of [`KeyId::is_well_formed`] and [`KeyId::is_valid_secret`], for messages.
    pub const RULES: &str = "an ID has 3 to 128 letters, digits or characters of _-+/=.@, and a secret has 3 to 128 bytes without \
                             control characters";

    /// Whether the text is a valid secret key. Secrets are only used as hash input, so they need no particular format.
    pub fn is_valid_secret(text: &str) -> bool {
        (3..=128).contains(&text.len()) && !text.contains(char::is_control)
    }

    /// Whether the text is a well-formed key id. Anything else can be refused without a lookup.
    pub fn is_well_formed(text: &str) -> bool {
        (3..=128).contains(&text.len())
            && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"_-+/=.@".contains(&c))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A key's rights on one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Permissions {
    pub read: bool,
    pub write: bool,
    pub owner: bool,
}

impl Permissions {
    pub const ALL: Self = Self { read: true, write: true, owner: true };

    pub fn any(self) -> bool {
        self.read || self.write || self.owner
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRow {
    pub id: KeyId,
    /// Never logged.
    pub secret: String,
    /// When the secret was set. The later secret wins a merge.
    pub created_ms: u64,
    pub deleted: bool,
    pub name: Lww<String>,
    /// Milliseconds since the epoch; `None` if the key never expires.
    pub expires_ms: Lww<Option<u64>>,
    pub create_bucket: Lww<bool>,
    pub buckets: LwwMap<BucketId, Permissions>,
    /// Bucket aliases that only this key sees.
    pub local_aliases: LwwMap<String, Option<BucketId>>,
    /// The encrypted secret. Set only in the stored rows of an encrypted cluster, in which `secret` is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

impl KeyRow {
    /// The rights on each bucket, also those that were revoked, without removal marks.
    pub fn grants(&self) -> impl Iterator<Item = (&BucketId, &Lww<Permissions>)> {
        self.buckets.iter().filter(|(_, grant)| grant.stamp.writer != REMOVAL_WRITER)
    }

    /// Replaces a grant with a removal mark, which later merges drop. `stamp` must be above the grant's.
    ///
    /// Only for a deleted bucket: once the mark is gone, a stale replica can bring the grant back.
    pub fn remove_grant(&mut self, bucket: BucketId, stamp: Stamp) {
        self.buckets
            .insert(bucket, Lww::new(Stamp { writer: REMOVAL_WRITER, ..stamp }, Permissions::default()));
    }

    fn drop_old_removals(&mut self) {
        let marks = self.buckets.iter().filter(|(_, grant)| grant.stamp.writer == REMOVAL_WRITER);
        let mut marks: Vec<(Stamp, BucketId)> = marks.map(|(bucket, grant)| (grant.stamp, *bucket)).collect();
        marks.sort_unstable();
        for (_, bucket) in marks.iter().rev().skip(KEPT_REMOVALS) {
            self.buckets.remove(bucket);
        }
    }
}

impl fmt::Debug for KeyRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyRow").field("id", &self.id).field("deleted", &self.deleted).finish_non_exhaustive()
    }
}

impl Format for KeyRow {
    const NAME: &'static str = "key row";
}

impl Row for KeyRow {
    const TABLE: TableId = TableId::Key;

    fn partition_key(&self) -> Vec<u8> {
        control_partition_key(Self::TABLE)
    }

    fn sort_key(&self) -> Vec<u8> {
        self.id.0.as_bytes().to_vec()
    }

    fn merge(&mut self, other: &Self) {
        // These fields are authenticated together, so all of them are taken from one side.
        if (other.deleted, other.created_ms, &other.sealed, &other.secret)
            > (self.deleted, self.created_ms, &self.sealed, &self.secret)
        {
            (self.deleted, self.created_ms) = (other.deleted, other.created_ms);
            self.sealed.clone_from(&other.sealed);
            self.secret.clone_from(&other.secret);
        }
        self.name.merge(&other.name);
        self.expires_ms.merge(&other.expires_ms);
        self.create_bucket.merge(&other.create_bucket);
        Crdt::merge(&mut self.buckets, &other.buckets);
        self.drop_old_removals();
        Crdt::merge(&mut self.local_aliases, &other.local_aliases);
    }

    fn is_live(&self) -> bool {
        !self.deleted
    }

    fn validate(&self) -> Result<(), RowError> {
        let t = Self::TABLE;
        ensure(t, (1..=128).contains(&self.id.0.len()) && self.secret.len() <= 256, "length of key")?;
        let fields = [self.name.stamp, self.expires_ms.stamp, self.create_bucket.stamp];
        let maps = self.buckets.values().map(|b| b.stamp).chain(self.local_aliases.values().map(|a| a.stamp));
        ensure(t, fields.into_iter().chain(maps).all(|s| s.is_valid()), "stamp too far in the future")
    }
}
