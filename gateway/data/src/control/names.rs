//! Bucket names: global aliases, each with an authoritative row, and local aliases that only one key sees.

use super::Control;
use super::buckets::no_such_bucket;
use super::table::{Freshness, Table};
use crate::error::{DomainError, DomainResult};
use crate::rows::compare_and_set::CasOutcome;
use crate::store::row_bytes;
use hayloft_common::boxed;
use hayloft_common::cas::{CasRow, Wanted};
use hayloft_common::crdt::Lww;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{AliasRow, BucketRow, KeyId, KeyRow, Row as _, TableId, control_partition_key};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::ReadRow;

/// Enforces the S3 bucket naming rules that matter for compatibility with DNS and client tools.
pub(crate) fn check_name(name: &str) -> DomainResult<()> {
    hayloft_common::schema::check_bucket_name(name)
        .map_err(|rule| DomainError::InvalidBucketName { name: name.chars().take(100).collect(), rule })
}

fn target_of(row: Option<&CasRow>) -> Option<BucketId> {
    match row {
        Some(CasRow::Alias(row)) => row.target.value,
        _ => None,
    }
}

impl Control {
    /// The bucket that a global name resolves to.
    pub(crate) async fn alias_target(&self, name: &str, fresh: bool) -> DomainResult<Option<BucketId>> {
        let row = match (!fresh).then(|| self.names.get(name.as_bytes())).flatten() {
            None => self.names.read(name.as_bytes()).await?,
            cached => cached,
        };
        Ok(row.and_then(|row| row.target.value))
    }

    /// The bucket of this name, if `key` has permissions on it. Unused names are cached too, because every write asks about its host name.
    #[boxed]
    pub async fn granted_bucket(&self, key: &KeyRow, name: &str) -> DomainResult<Option<BucketId>> {
        let (now, entry) = (self.rows.env.now(), (name.to_owned(), key.buckets.len()));
        let local = key.local_aliases.get(name).and_then(|alias| alias.value);
        let id = match local.or_else(|| self.names.get(name.as_bytes())?.target.value) {
            None if check_name(name).is_ok() && self.unused_names.get(now, &entry).is_none() => {
                self.read_unused_name(entry).await?
            }
            known => known,
        };
        Ok(id.filter(|id| key.buckets.get(id).is_some_and(|permissions| permissions.value.any())))
    }

    pub(super) async fn read_unused_name(&self, entry: (String, usize)) -> DomainResult<Option<BucketId>> {
        let (row, proof) = self.names.read_proved(entry.0.as_bytes()).await?;
        match row {
            Some(_) => self.unused_names.remove(&entry),
            None => {
                self.unused_names.put_proved(proof, Table::<AliasRow>::topic(entry.0.as_bytes()), entry, ());
            }
        }
        Ok(row.and_then(|row| row.target.value))
    }

    /// Rejects a name that is invalid or taken.
    #[boxed]
    pub(crate) async fn check_free(&self, name: &str) -> DomainResult<()> {
        check_name(name)?;
        match self.alias_target(name, true).await? {
            Some(_) => Err(DomainError::BucketAlreadyExists { name: name.to_owned() }),
            None => Ok(()),
        }
    }

    /// Points a name at `target` if it now points at `from`. If it points at some other bucket, returns that bucket.
    async fn set_alias(
        &self,
        name: &str,
        from: Option<BucketId>,
        target: Option<BucketId>,
    ) -> DomainResult<Option<BucketId>> {
        let row = |stamp| AliasRow { name: name.to_owned(), target: Lww::new(stamp, target) };
        row(Stamp::ZERO).validate().map_err(DomainError::invalid_argument)?;
        let read = ReadRow {
            table: TableId::Alias,
            partition_key: control_partition_key(TableId::Alias),
            sort_key: name.as_bytes().to_vec(),
        };
        let expected_row = if from.is_none() { Wanted::Nothing } else { Wanted::Something };
        let condition = |row: Option<&CasRow>| target_of(row) == from;
        let outcome = self
            .rows
            .compare_and_set(read, expected_row, condition, |stamp| vec![row_bytes(&row(stamp))])
            .await;
        self.names.wrote(name.as_bytes(), None);
        match outcome? {
            CasOutcome::Written => Ok(None),
            CasOutcome::Failed(row) => Ok(target_of(row.as_ref()).filter(|current| Some(*current) != target)),
        }
    }

    /// Adds or removes a name in the bucket's row.
    async fn record_alias(&self, bucket: BucketId, name: &str, is_present: bool) -> DomainResult<()> {
        let change =
            |row: &mut BucketRow| self.overwrite(row.aliases.entry(name.to_owned()).or_default(), is_present);
        self.change_bucket(bucket, change).await.map(drop)
    }

    /// Gives a bucket a global name. The alias row is authoritative: only one of several concurrent requests gets a free name.
    #[boxed]
    pub async fn add_global_alias(&self, bucket: BucketId, name: &str) -> DomainResult<()> {
        check_name(name)?;
        self.bucket_row(bucket).await?;
        if self.set_alias(name, None, Some(bucket)).await?.is_some() {
            return Err(DomainError::BucketAlreadyExists { name: name.to_owned() });
        }
        self.record_alias(bucket, name, true).await
    }

    /// Removes a global name, unless it is the bucket's last name.
    #[boxed]
    pub async fn remove_global_alias(&self, bucket: BucketId, name: &str) -> DomainResult<()> {
        let row = self.bucket_row(bucket).await?;
        if self.alias_target(name, true).await? != Some(bucket) {
            return Err(no_such_bucket(name));
        }
        if row.names().iter().all(|n| n == name) && !self.has_local_alias(bucket).await? {
            return Err(DomainError::LastAlias { name: name.to_owned() });
        }
        self.release_name(bucket, name).await?;
        self.record_alias(bucket, name, false).await
    }

    async fn has_local_alias(&self, bucket: BucketId) -> DomainResult<bool> {
        let keys = self.keys.list(Freshness::Latest).await?;
        Ok(keys.values().any(|key| key.local_aliases.values().any(|alias| alias.value == Some(bucket))))
    }

    /// Frees a name, if it is still the bucket's.
    pub(crate) async fn release_name(&self, bucket: BucketId, name: &str) -> DomainResult<()> {
        self.set_alias(name, Some(bucket), None).await.map(|_| ())
    }

    /// Gives a bucket a name that only `key` sees.
    #[boxed]
    pub async fn add_local_alias(&self, bucket: BucketId, key: &KeyId, name: &str) -> DomainResult<()> {
        check_name(name)?;
        self.bucket_row(bucket).await?;
        let row = self.key_info(key).await?;
        if row.local_aliases.get(name).and_then(|a| a.value).is_some_and(|b| b != bucket) {
            return Err(DomainError::BucketAlreadyExists { name: name.to_owned() });
        }
        self.set_local_alias(key, name, Some(bucket)).await
    }

    /// Removes a name that only `key` sees.
    #[boxed]
    pub async fn remove_local_alias(&self, bucket: BucketId, key: &KeyId, name: &str) -> DomainResult<()> {
        let row = self.key_info(key).await?;
        if row.local_aliases.get(name).and_then(|a| a.value) != Some(bucket) {
            return Err(no_such_bucket(name));
        }
        self.set_local_alias(key, name, None).await
    }

    pub(crate) async fn set_local_alias(
        &self,
        key: &KeyId,
        name: &str,
        target: Option<BucketId>,
    ) -> DomainResult<()> {
        self.change_key(key, |row| {
            self.overwrite(row.local_aliases.entry(name.to_owned()).or_default(), target);
        })
        .await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::check_name;

    #[test]
    fn bucket_names_follow_the_rules_of_s3() {
        for good in ["abc", "my-bucket", "a.b.c", "1-2", "photos.example.org"] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        let long = "a".repeat(64);
        for invalid in
            ["ab", &long, "Abc", "a_b", "-ab", "ab-", "a..b", "a.-b", "10.0.0.1", "xn--abc", "x-s3alias"]
        {
            assert!(check_name(invalid).is_err(), "{invalid}");
        }
    }
}
