//! The plan of `hayloft import`: the keys and buckets to create, in a form that is independent of the source store.

use hayloft_common::policy::{Policy, PolicyError};
use hayloft_proto::admin::{BucketPermissions, Quotas, WebsiteAccess};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The principal of statements for anonymous callers.
pub(super) const ANY_PRINCIPAL: &str = "*";
/// The `Sid` prefix of imported statements, so that a repeated import replaces only those.
const SID_PREFIX: &str = "Imported";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) name: String,
    pub(super) create_bucket: bool,
    /// In RFC 3339 format.
    pub(super) expiration: Option<String>,
}

/// A key that may list a bucket and read all of its objects in the old store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reader {
    pub(super) key: Key,
    /// The name by which this key reaches the bucket in the old store.
    pub(super) bucket: String,
    /// Higher for a key with more permissions, which is more likely to see versions, tags and locks.
    pub(super) rank: usize,
}

/// A bucket, with its settings and permissions.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Bucket {
    pub(super) name: String,
    /// Further global names.
    pub(super) aliases: Vec<String>,
    pub(super) quotas: Quotas,
    pub(super) website: Option<WebsiteAccess>,
    /// Bucket settings, keyed by their names in the admin API.
    pub(super) settings: BTreeMap<String, Value>,
    /// Permissions by access key id.
    pub(super) rights: BTreeMap<String, BucketPermissions>,
    /// Statements of the bucket policy, by their principal: a key id or [`ANY_PRINCIPAL`].
    pub(super) statements: BTreeMap<String, Vec<Value>>,
    /// Local aliases, each visible to one key, as (key id, alias).
    pub(super) local_aliases: Vec<(String, String)>,
    pub(super) readers: Vec<Reader>,
}

impl Bucket {
    /// Adds a principal's statements, or none of them if the policy would be invalid or too long.
    pub(super) fn add_statements(
        &mut self,
        principal: &str,
        statements: Vec<Value>,
    ) -> Result<(), PolicyError> {
        if statements.is_empty() {
            return Ok(());
        }
        self.statements.insert(principal.to_owned(), statements);
        let parsed = Policy::parse(self.policy(Vec::new()).as_bytes(), &self.name);
        if parsed.is_err() {
            self.statements.remove(principal);
        }
        parsed.map(drop)
    }

    /// The bucket policy: the `existing` statements, minus any from an earlier import, followed by this import's statements.
    pub(super) fn policy(&self, mut existing: Vec<Value>) -> String {
        existing
            .retain(|statement| !statement["Sid"].as_str().is_some_and(|sid| sid.starts_with(SID_PREFIX)));
        // Merge identical statements of different keys into one, because a policy's size is limited.
        let mut shared: Vec<(&Value, Vec<&str>)> = Vec::new();
        for (principal, statements) in &self.statements {
            for statement in statements {
                match shared.iter_mut().find(|(other, keys)| *other == statement && *keys != [ANY_PRINCIPAL])
                {
                    Some((_, keys)) => keys.push(principal),
                    None => shared.push((statement, vec![principal])),
                }
            }
        }
        for (number, (statement, principals)) in shared.into_iter().enumerate() {
            let mut statement = statement.clone();
            statement["Sid"] = json!(format!("{SID_PREFIX}{number}"));
            statement["Principal"] = json!({"AWS": principals});
            existing.push(statement);
        }
        json!({"Version": "2012-10-17", "Statement": existing}).to_string()
    }
}

/// Everything that is to be imported, and what is left out.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) keys: Vec<Key>,
    pub(super) buckets: Vec<Bucket>,
    pub(super) skipped: Vec<String>,
}

impl Plan {
    /// Removes all grants to keys that are not imported. Otherwise an unrelated key with the same id in this cluster would receive them.
    pub(super) fn drop_unknown_keys(&mut self) {
        let is_known = |id: &str| self.keys.iter().any(|key| key.id == id);
        for bucket in &mut self.buckets {
            bucket.rights.retain(|id, _| is_known(id));
            bucket.statements.retain(|id, _| id == ANY_PRINCIPAL || is_known(id));
            bucket.local_aliases.retain(|(id, _)| is_known(id));
        }
    }
}
