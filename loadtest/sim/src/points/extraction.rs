//! Extracts objects from recovery points, using only data disks and the recovery key. The result is compared with each point's model: a snapshot of
//! the node's database from when the point was taken.

use super::contents::Point;
use crate::clients::SimContext;
use crate::content::ContentSpec;
use crate::inspect::{open_row, partition_of, rows_of};
use crate::net::HostId;
use crate::shares::{indexed_share, stored_share};
use crate::world::World;
use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::crypt::{Generation, PLAINTEXT};
use hayloft_common::id::VersionId;
use hayloft_common::layout::{Holdings, Partition, PartitionState, Share};
use hayloft_common::schema::{
    BlockEntry, BucketRow, Encryption, ManifestRow, ObjectData, ObjectRow, ObjectVersion, Row as _, TableId,
    index_partition_key,
};
use hayloft_common::sealing::{Sealable, generation_of};
use hayloft_proto::roster::file::SavedRoster;
use hayloft_storage::blocks::format::SEGMENTS;
use hayloft_storage::disk::Disk as _;
use hayloft_storage::extract::{Archive, Bucket, Object, Selection, Sources, Versions, When};
use hayloft_storage::meta::Space;
use hayloft_storage::meta::format::UNTRUSTED_KEY;
use hayloft_storage::tables::Tables;
use hayloft_storage::tables::stored::Stored;
use md5::{Digest as _, Md5};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns the keys of the current objects that were extracted.
pub(super) fn check(ctx: &SimContext, points: &[Point]) -> anyhow::Result<BTreeSet<String>> {
    let (world, mut intact) = (&ctx.world, Vec::new());
    for point in points {
        if !point.intact_copies(world)?.is_empty() && (points.len() == 1 || !has_stale_rows(point)?) {
            intact.push(point);
        }
    }
    if intact.is_empty() {
        return Ok(BTreeSet::new());
    }
    let names = intact.iter().map(|point| point.name(world)).collect::<Vec<_>>().join(" and ");
    world.log.event("t", format!("extracting from {names}"));
    ctx.tally("points: extractions");
    Extraction::open(ctx, intact)
        .and_then(|extraction| extraction.check())
        .context(format!("extracting from {names}"))
}

fn holdings(point: &Point) -> anyhow::Result<Holdings> {
    Ok(codec::decode(&point.model.get(Space::Node, b"partitions")?.context("a point has no partitions")?)?)
}

/// The partitions of which a point's node was a member.
fn partitions(point: &Point) -> anyhow::Result<BTreeSet<Partition>> {
    Ok(holdings(point)?.partitions_in(PartitionState::Member).into_iter().collect())
}

/// Whether a point has rows that its node did not serve. Extraction ignores such rows if another node has their partition.
fn has_stale_rows(point: &Point) -> anyhow::Result<bool> {
    let (served, mut is_stale) = (partitions(point)?, point.model.get(Space::Node, UNTRUSTED_KEY)?.is_some());
    for table in [TableId::Bucket, TableId::Object, TableId::Manifest] {
        is_stale |= rows_of(&*point.model, table)?
            .iter()
            .filter_map(|(key, _)| partition_of(key))
            .any(|partition| !served.contains(&partition));
    }
    Ok(is_stale)
}

/// Merges a table's rows from all models, without decrypting them. Forged rows, and those of key generations before `oldest`, are left out.
fn merged<R: Sealable>(world: &World, points: &[&Point], oldest: Generation) -> anyhow::Result<Vec<R>> {
    let (mut rows, forged_rows) = (BTreeMap::<Bytes, R>::new(), world.forger.forged_rows());
    for Point { model, .. } in points {
        for (key, value) in rows_of(&**model, R::TABLE)? {
            let stored = Stored::parse(R::TABLE, &key, &value)?;
            let row: R = open_row(&**model, None, &stored, &key)?;
            if !forged_rows.iter().any(|forged_row| forged_row.is_at(&row))
                && generation_of(R::TABLE, &stored.short)?.is_none_or(|used| used >= oldest)
            {
                rows.entry(key).and_modify(|known| known.merge(&row)).or_insert(row);
            }
        }
    }
    Ok(rows.into_values().collect())
}

/// The synced bytes of the nodes' data disks.
pub(super) fn sources(world: &World, hosts: impl Iterator<Item = HostId>) -> anyhow::Result<Sources> {
    let mut sources = Sources::default();
    for disk in hosts.flat_map(|host| world.disks(host)).map(|disk| disk.salvage("")) {
        if disk.exists(SEGMENTS)? {
            sources.add_disk(Arc::new(disk))?;
        }
    }
    Ok(sources)
}

struct Extraction<'a> {
    ctx: &'a SimContext,
    points: Vec<&'a Point>,
    archive: Archive,
    /// The rows without those of retired keys.
    buckets: Vec<BucketRow>,
    manifests: Vec<ManifestRow>,
    /// The objects, once for each number of retired keys that may be rejected. A version is required if it is in all, and allowed if it is in any.
    objects: Vec<Vec<ObjectRow>>,
}

impl<'a> Extraction<'a> {
    fn open(ctx: &'a SimContext, points: Vec<&'a Point>) -> anyhow::Result<Self> {
        let world = &ctx.world;
        let sources = sources(world, points.iter().map(|point| point.host))?;
        let when = When::States(points.iter().map(|point| point.id).collect());
        let archive = sources.open(&when, Some(&world.recovery_key()))?;
        let mut oldest = PLAINTEXT;
        for state in sources.choose(&when).into_iter().filter(|state| !state.roster.is_empty()) {
            oldest = oldest.max(SavedRoster::decode(&state.roster)?.roster.key_state().oldest);
        }
        Ok(Self {
            ctx,
            archive,
            buckets: merged(world, &points, oldest)?,
            manifests: merged(world, &points, oldest)?,
            objects: (PLAINTEXT..=oldest)
                .map(|oldest| merged(world, &points, oldest))
                .collect::<anyhow::Result<_>>()?,
            points,
        })
    }

    fn check(&self) -> anyhow::Result<BTreeSet<String>> {
        for row in &self.buckets {
            let is_listed = self.archive.buckets().iter().any(|bucket| bucket.id == row.id);
            ensure!(is_listed != row.deleted, "bucket {} is listed: {is_listed}", row.id);
        }
        for row in self.objects.last().into_iter().flatten().filter(|row| row.is_live()) {
            let is_known = self.buckets.iter().any(|bucket| bucket.id == row.bucket)
                || self.archive.buckets().iter().any(|bucket| bucket.id == row.bucket);
            ensure!(is_known, "the bucket of [{}] is omitted", row.key);
        }
        let mut extracted = BTreeSet::new();
        for bucket in self.archive.buckets() {
            self.list(bucket, Versions::Current)?;
            self.check_gaps(bucket)?;
            for object in
                self.list(bucket, Versions::All)?.iter().filter(|object| !object.version.is_marker())
            {
                let is_read =
                    self.read(object).with_context(|| format!("[{}] {}", object.key, object.version.id))?;
                self.ctx.tally(if is_read {
                    "points: objects extracted"
                } else {
                    "points: objects reported as missing"
                });
                extracted.extend((is_read && object.is_current).then(|| object.key.clone()));
            }
        }
        Ok(extracted)
    }

    /// An index shard that none of the nodes had must be reported as a gap.
    fn check_gaps(&self, bucket: &Bucket) -> anyhow::Result<()> {
        let Some(row) = self.buckets.iter().find(|row| row.id == bucket.id) else { return Ok(()) };
        let (world, mut served) = (&self.ctx.world, BTreeSet::new());
        for point in &self.points {
            served.extend(partitions(point)?);
        }
        let tables = Tables::new(world.knobs.partition_bits);
        let shards = (0..row.index_shards)
            .map(|shard| Partition(tables.partition(&index_partition_key(&row.id, shard))));
        let (missing, gaps) =
            (shards.filter(|partition| !served.contains(partition)).count(), self.archive.gaps(bucket));
        ensure!(
            gaps.len() >= missing,
            "{} lacks {missing} index shards, but reports only {gaps:?}",
            bucket.name
        );
        Ok(())
    }

    /// Whether a listing may omit this row. That is allowed for a write that never became current, and for a replaced `null` version.
    fn may_be_hidden(rows: &[ObjectRow], row: &ObjectRow) -> bool {
        let current = rows
            .iter()
            .find(|other| other.is_current() && other.bucket == row.bucket && other.key == row.key);
        let Some((current, version)) = current.zip(row.live()).filter(|_| !row.is_current()) else {
            return false;
        };
        let current_id = current.live().map(|version| version.id);
        let newest = current_id.and_then(VersionId::created_micros).unwrap_or(current.stamp.micros);
        version.id.created_micros() >= Some(newest)
            || !version.id.is_versioned() && current_id.is_some_and(|id| !id.is_versioned())
    }

    /// Checks that the models' versions are listed, each once, and no others.
    fn list(&self, bucket: &Bucket, versions: Versions) -> anyhow::Result<Vec<Object>> {
        let (mut allowed, mut counts) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<usize>>::new());
        for (number, rows) in self.objects.iter().enumerate() {
            for row in rows.iter().filter(|row| row.bucket == bucket.id) {
                if let Some(version) = row.live()
                    && (versions == Versions::All || row.is_current())
                {
                    let name = (row.key.as_str(), version.id);
                    allowed.insert(name);
                    counts
                        .entry(name)
                        .or_default()
                        .extend((!Self::may_be_hidden(rows, row)).then_some(number));
                }
            }
        }
        counts.retain(|_, found_in| found_in.len() == self.objects.len());
        let required: BTreeSet<_> = counts.into_keys().collect();
        let (selection, mut listed, mut problems) =
            (Selection { versions, ..Selection::default() }, Vec::new(), Vec::new());
        for result in self.archive.objects(bucket, &selection) {
            match result {
                Ok(object) => listed.push(object),
                Err(problem) => problems.push(problem),
            }
        }
        let found: BTreeSet<_> =
            listed.iter().map(|object| (object.key.as_str(), object.version.id)).collect();
        ensure!(
            found.is_superset(&required) && found.is_subset(&allowed) && found.len() == listed.len(),
            "{} omits {:?} and adds {:?} in {:?}; problems: {problems:?}",
            bucket.name,
            &required - &found,
            &found - &allowed,
            selection.versions
        );
        Ok(listed)
    }

    /// Extracts an object and verifies its content. Returns false if extraction fails because the points really lack some of its blocks.
    fn read(&self, object: &Object) -> anyhow::Result<bool> {
        let version = &object.version;
        let detail = version.detail.as_ref().context("it has no detail")?;
        if matches!(detail.metadata.encryption(), Some(Encryption::Customer(_))) {
            ensure!(self.archive.read(object).is_err(), "it was extracted without its customer key");
            return Ok(true);
        }
        let bytes = match self.archive.read(object) {
            Ok(bytes) => bytes,
            Err(problem) if self.was_fully_stored(version, &detail.data)? => {
                bail!("all its blocks were stored, but: {problem}")
            }
            Err(_) => return Ok(false),
        };
        let is_correct = match ContentSpec::from_metadata(&detail.metadata, version.size) {
            Some(content) => content.bytes(0..content.len) == bytes,
            // Without a content header, verify the ETag instead. Such multipart objects always have exactly one part.
            None if version.etag.contains('-') => {
                version.etag.contains(&hex::encode(Md5::digest(Md5::digest(&bytes))))
            }
            None => version.etag.contains(&hex::encode(Md5::digest(&bytes))),
        };
        ensure!(is_correct, "its bytes are not what the client wrote");
        Ok(true)
    }

    /// Whether the points hold enough data to rebuild every block of a version. Corrupt copies, and nodes that have lost a disk, do not count.
    fn was_fully_stored(&self, version: &ObjectVersion, data: &ObjectData) -> anyhow::Result<bool> {
        let blocks: Vec<&BlockEntry> = match data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => return Ok(true),
            ObjectData::Blocks(blocks) => blocks.iter().collect(),
            ObjectData::Manifest { .. } => self
                .manifests
                .iter()
                .filter(|row| row.version == version.blocks_id())
                .flat_map(|row| &row.blocks)
                .collect(),
        };
        let world = &self.ctx.world;
        let intact = self.points.iter().filter(|point| !world.losses(point.host).has_lost_disk);
        let mut stored_bytes = 0;
        for block in blocks {
            let shares = intact.clone().map(|point| match world.losses(point.host).flipped_bits {
                _ if point.unused_blocks(world)?.contains(&block.hash) => Ok(Share::Nothing),
                0 => indexed_share(&*point.model, &block.hash),
                // The bytes of a disconnected disk cannot be examined.
                _ if world.needs_restart(point.host) => Ok(Share::Nothing),
                _ => stored_share(world, point.host, &*point.model, &block.hash),
            });
            if Share::can_rebuild(&shares.collect::<anyhow::Result<Vec<_>>>()?) {
                stored_bytes += u64::from(block.len);
            }
        }
        Ok(stored_bytes == version.size)
    }
}
