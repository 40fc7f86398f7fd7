//! One version of an object: reading it, and changing its headers.
//!
//! Whatever changes what is kept of a key is a write of the object's row that depends on what is there, also if that row stays
//! as it is. So all changes of a key have one order, and none is judged on what another has just taken away.

use super::Objects;
use super::get::{OpenObject, head_of};
use super::row::{check_key, object_row, read_object};
use super::types::{ObjectHead, VersionName};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::limits::MAX_WRITE_ATTEMPTS;
use crate::rows::conditional::{Committed, ConditionalWrite, Outcome, Plan, Step};
use crate::rows::read::Reading;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{
    Headers, ObjectRow, ObjectState, ObjectVersion, Slot, index_partition_key, sort_key,
};
use hayloft_common::stamp::Stamp;

/// Kept rows read at once to find the newest that is live.
const PAGE: usize = 20;

pub(super) fn slot_of(name: VersionName) -> Slot {
    match name {
        VersionName::Null => Slot::KEPT_NULL,
        VersionName::Kept(id) => id.slot().unwrap_or(Slot::KEPT_NULL),
    }
}

pub(super) fn is_named(version: &ObjectVersion, name: VersionName) -> bool {
    VersionName::of(version.id) == name
}

/// Which place a version has among others: one that is not kept tells no more than its date.
pub(crate) fn born(version: &ObjectVersion) -> Stamp {
    let by_date = Stamp { micros: version.modified_ms.saturating_mul(1000), writer: 0 };
    version.id.born().unwrap_or(by_date)
}

/// Refuses a delete marker where an object is wanted.
fn check_object(row: &ObjectRow, name: VersionName) -> Result<(), DomainError> {
    let Some(marker) = row.live().filter(|version| version.is_marker()) else { return Ok(()) };
    let (key, version) = (row.key.clone(), name.to_string());
    Err(DomainError::DeleteMarker { key, version, modified_ms: marker.modified_ms })
}

/// Changes the stored headers of one version.
struct ChangeHeaders<'a, F> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    key: &'a str,
    name: Option<VersionName>,
    change: F,
    /// The version that the last attempt changes.
    id: Option<VersionId>,
}

impl<F: Fn(&mut Headers) -> Result<(), DomainError> + Send + Sync> Plan for ChangeHeaders<'_, F> {
    type Abort = DomainError;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> Result<Step<DomainError>, DomainError> {
        let Self { objects, bucket, key, name, .. } = *self;
        let stored = match name {
            Some(name) => objects.stored_under(bucket, key, name, write.row()).await,
            None => Ok(None),
        };
        let rows = stored.and_then(|stored| {
            write.restore_on_abort(stored.iter().filter(|row| !row.is_current()).cloned().collect());
            changed(bucket, key, name, (write, stored), &self.change)
        });
        Ok(rows.map_or_else(Step::Abort, |rows| {
            self.id = rows.last().and_then(ObjectRow::live).map(|version| version.id);
            Step::commit(&rows)
        }))
    }
}

impl Objects {
    async fn read_kept(
        &self,
        bucket: &Bucket,
        key: &str,
        slot: Slot,
    ) -> Result<Option<ObjectRow>, DomainError> {
        self.read_kept_as(Reading::of(&bucket.row), bucket, key, slot).await
    }

    async fn read_kept_as(
        &self,
        reading: Reading,
        bucket: &Bucket,
        key: &str,
        slot: Slot,
    ) -> Result<Option<ObjectRow>, DomainError> {
        let partition_key = index_partition_key(&bucket.id(), bucket.shard_of(key));
        let sort_key = ObjectRow::sort_key_of(key, slot);
        self.rows.read_as(reading, partition_key, sort_key).await
    }

    /// The row of a version, or of a delete marker. 1 R, or 2.
    async fn version_row(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
    ) -> Result<ObjectRow, DomainError> {
        check_key(key)?;
        let current = match name {
            VersionName::Null => self.row(Reading::of(&bucket.row), bucket, key).await?,
            VersionName::Kept(_) => None,
        };
        self.version_under(bucket, key, name, current.as_ref()).await
    }

    /// What stands in the row of its own that a version has, tombstones included: as the object's row brings it, if that is it; for a
    /// version `null` that has none, the object's row. That it is gone holds for all who read later, too. 1 R, or none; seldom 2.
    pub(super) async fn stored_under(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        current: Option<&ObjectRow>,
    ) -> Result<Option<ObjectRow>, DomainError> {
        let is_it = |row: &&ObjectRow| row.live().is_some_and(|version| is_named(version, name));
        match current.filter(is_it) {
            Some(row) => Ok(Some(row.kept().unwrap_or_else(|| row.clone()))),
            None => self.read_kept_as(Reading::Monotonic, bucket, key, slot_of(name)).await,
        }
    }

    /// The same where the object's row is known. 1 R, unless that is it.
    pub(super) async fn version_under(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        current: Option<&ObjectRow>,
    ) -> Result<ObjectRow, DomainError> {
        let is_it = |row: &ObjectRow| row.live().is_some_and(|version| is_named(version, name));
        if let Some(row) = current.filter(|row| is_it(row)) {
            return Ok(row.clone());
        }
        let row = self.read_kept(bucket, key, slot_of(name)).await?.filter(is_it);
        row.ok_or_else(|| DomainError::NoSuchVersion { key: key.to_owned(), version: name.to_string() })
    }

    /// As [`Objects::head`], for a version.
    pub async fn head_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: Option<VersionName>,
        part: Option<u16>,
    ) -> Result<ObjectHead, DomainError> {
        let Some(name) = name else { return self.head(bucket, key, part).await };
        let row = self.version_row(bucket, key, name).await?;
        check_object(&row, name)?;
        head_of(Some(row), key, part)
    }

    /// As [`Objects::open`], for a version.
    pub async fn open_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        part: Option<u16>,
    ) -> Result<OpenObject, DomainError> {
        let head = self.head_version(bucket, key, Some(name), part).await?;
        Ok(OpenObject::of(head, self.blocks.clone()))
    }

    /// Some of what is kept of a key, without details: newest first, `null` last. `from`: where the page before ended.
    pub(super) async fn kept_page(
        &self,
        bucket: &Bucket,
        key: &str,
        from: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<(Vec<ObjectRow>, Option<Vec<u8>>), DomainError> {
        let partition_key = index_partition_key(&bucket.id(), bucket.shard_of(key));
        let from = from.unwrap_or_else(|| {
            let mut behind = ObjectRow::current_key(key);
            behind.push(0);
            behind
        });
        let to = sort_key::after_prefix(&sort_key::whole(key.as_bytes()));
        self.rows.read_range(Reading::Plain, &partition_key, from, to, limit).await
    }

    /// The newest of what is kept of a key and `counts`: a version or a delete marker, with its detail.
    pub(crate) async fn newest_kept(
        &self,
        bucket: &Bucket,
        key: &str,
        counts: impl Fn(&ObjectRow) -> bool + Send + Sync,
    ) -> Result<Option<ObjectRow>, DomainError> {
        let is_left = |row: &&ObjectRow| row.live().is_some() && counts(row);
        let mut from = None;
        let newest = loop {
            let (rows, next) = self.kept_page(bucket, key, from, PAGE).await?;
            let found = rows.iter().filter(is_left).find(|row| row.slot != Slot::KEPT_NULL);
            match (found, next) {
                (Some(found), _) => break Some(found.clone()),
                (None, None) => break None,
                (None, next) => from = next,
            }
        };
        let null = self.read_kept(bucket, key, Slot::KEPT_NULL).await?.filter(|row| is_left(&row));
        let age = |row: &ObjectRow| row.live().map_or(Stamp::ZERO, born);
        match (newest, null) {
            (Some(newest), Some(null)) if age(&null) > age(&newest) => Ok(Some(null)),
            (Some(newest), _) => self.read_kept(bucket, key, newest.slot).await,
            (None, null) => Ok(null),
        }
    }

    /// The delete marker because of which there is no object, if there is one.
    pub async fn latest_marker(
        &self,
        bucket: &Bucket,
        key: &str,
    ) -> Result<Option<VersionName>, DomainError> {
        let newest = self.newest_kept(bucket, key, |_| true).await?;
        let marker = newest.as_ref().and_then(ObjectRow::live).filter(|version| version.is_marker());
        Ok(marker.map(|version| VersionName::of(version.id)))
    }

    /// Changes what is stored with an object besides its bytes, unless `change` refuses. It stays the same version, with its date.
    /// Returns its id. 2 R, or 3.
    pub async fn change_headers(
        &self,
        bucket: &Bucket,
        key: &str,
        name: Option<VersionName>,
        change: impl Fn(&mut Headers) -> Result<(), DomainError> + Send + Sync,
    ) -> Result<VersionId, DomainError> {
        check_key(key)?;
        let mut plan = ChangeHeaders { objects: self, bucket, key, name, change, id: None };
        let mut write = self.rows.begin_write(read_object(bucket, key), key).await?;
        for round in 0..MAX_WRITE_ATTEMPTS {
            match write.run(&mut plan).await? {
                Outcome::Committed(Committed::Last) => {
                    return plan.id.ok_or_else(|| DomainError::NoSuchKey { key: key.to_owned() });
                }
                // Others have built on an earlier attempt, perhaps without seeing the version's row that came with it. So the change is
                // applied again to what they left.
                Outcome::Committed(Committed::Earlier) => {
                    write = self.rows.begin_write(read_object(bucket, key), key).await?;
                }
                Outcome::Aborted(error) => return plan.id.filter(|_| round > 0).ok_or(error),
            }
        }
        Err(write.contention())
    }
}

/// The object's row, and that of the version which is changed if it is another. `stored`: see [`Objects::stored_under`].
fn changed(
    bucket: &Bucket,
    key: &str,
    name: Option<VersionName>,
    (write, stored): (&ConditionalWrite, Option<ObjectRow>),
    change: &(impl Fn(&mut Headers) -> Result<(), DomainError> + Send + Sync),
) -> Result<Vec<ObjectRow>, DomainError> {
    let stamp = write.stamp();
    let altered = |row: ObjectRow| {
        let mut row = ObjectRow { stamp, ..row };
        if let ObjectState::Live(version) = &mut row.state
            && let Some(detail) = &mut version.detail
        {
            change(&mut detail.headers)?;
        }
        Ok::<_, DomainError>(row)
    };
    let is_meant =
        |row: &ObjectRow| row.live().is_some_and(|version| name.is_none_or(|name| is_named(version, name)));
    match (write.row(), name) {
        (Some(row), _) if is_meant(row) => Ok(vec![altered(row.clone())?]),
        (_, None) => Err(DomainError::NoSuchKey { key: key.to_owned() }),
        (current, Some(name)) => {
            let missing = || DomainError::NoSuchVersion { key: key.to_owned(), version: name.to_string() };
            let row = stored.filter(is_meant).ok_or_else(missing)?;
            check_object(&row, name)?;
            let state = current.map_or(ObjectState::Tombstone, |row| row.state.clone());
            Ok(vec![object_row(bucket, key, stamp, state), altered(row)?])
        }
    }
}
