//! Extracts objects from recovery points, using only data disks and the recovery key. The result is compared with each point's model: a snapshot of
//! the node's database from when the point was taken.

use super::contents::Point;
use crate::clients::SimContext;
use crate::content::ContentSpec;
use crate::inspect::{open_row, partition_of, rows_of};
use crate::shares::indexed_share;
use crate::world::World;
use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::crypt::{Generation, PLAINTEXT};
use hayloft_common::id::VersionId;
use hayloft_common::layout::{Holdings, LayoutRegister, Partition, PartitionState, Share};
use hayloft_common::schema::{
    BlockEntry, BucketRow, ManifestRow, ObjectData, ObjectRow, ObjectVersion, Row as _, TableId,
    index_partition_key,
};
use hayloft_common::sealing::{Sealable, generation_of};
use hayloft_proto::roster::file::SavedRoster;
use hayloft_storage::blocks::format::SEGMENTS;
use hayloft_storage::disk::Disk as _;
use hayloft_storage::extract::{Archive, Bucket, Object, Selection, Sources, Versions, When};
use hayloft_storage::meta::Space;
use hayloft_storage::meta::format::{LAYOUT_KEY, UNTRUSTED_KEY};
use hayloft_storage::recovery::State;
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

/// A point's evidence that the key generations before `oldest` are retired.
struct Retirement<'a> {
    point: &'a Point,
    oldest: Generation,
    /// The partitions of which its node had all rows.
    complete: BTreeSet<Partition>,
}

impl<'a> Retirement<'a> {
    fn of(point: &'a Point, state: &State) -> anyhow::Result<Self> {
        let register: LayoutRegister =
            codec::decode(&point.model.get(Space::Node, LAYOUT_KEY)?.context("a point has no layout")?)?;
        let (layout, mut complete) = (register.committed(), partitions(point)?);
        let to_sync = holdings(point)?.to_sync(state.node, layout);
        complete.retain(|partition| {
            !to_sync.contains(partition)
                || layout.old.as_ref().is_some_and(|old| old.holds(state.node, *partition))
        });
        Ok(Self { point, oldest: SavedRoster::decode(&state.roster)?.roster.key_state().oldest, complete })
    }

    /// Whether extraction must reject a copy of a row that uses the key generation `generation`.
    ///
    /// Only rows of a retired generation are rejected. Such a row is rejected if it is plaintext, or if this point has the complete partition
    /// and the row has been re-encrypted or garbage collected there.
    fn rejects(&self, table: TableId, key: &Bytes, generation: Option<Generation>) -> anyhow::Result<bool> {
        let is_retired = |generation: Option<Generation>| generation.is_some_and(|used| used < self.oldest);
        let generation_in_point = match self.point.model.get(Space::Table(table), key)? {
            Some(value) => generation_of(table, &Stored::parse(table, key, &value)?.short)?,
            None => None,
        };
        let is_complete = partition_of(key).is_some_and(|partition| self.complete.contains(&partition));
        Ok(is_retired(generation)
            && (generation == Some(PLAINTEXT) || is_complete && !is_retired(generation_in_point)))
    }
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

/// Merges a table's rows from all models, without decrypting them. Forged rows and rejected rows of retired keys are left out.
fn merged<R: Sealable>(
    world: &World,
    points: &[&Point],
    retirements: &[Retirement<'_>],
) -> anyhow::Result<Vec<R>> {
    let (mut rows, forged_rows) = (BTreeMap::<Bytes, R>::new(), world.forger.forged_rows());
    for Point { model, .. } in points {
        for (key, value) in rows_of(&**model, R::TABLE)? {
            let stored = Stored::parse(R::TABLE, &key, &value)?;
            let row: R = open_row(&**model, None, &stored, &key)?;
            let mut is_rejected = forged_rows.iter().any(|forged_row| forged_row.is_at(&row));
            for retirement in retirements {
                is_rejected |= retirement.rejects(R::TABLE, &key, generation_of(R::TABLE, &stored.short)?)?;
            }
            if !is_rejected {
                rows.entry(key).and_modify(|known| known.merge(&row)).or_insert(row);
            }
        }
    }
    Ok(rows.into_values().collect())
}

struct Extraction<'a> {
    ctx: &'a SimContext,
    points: Vec<&'a Point>,
    archive: Archive,
    buckets: Vec<BucketRow>,
    objects: Vec<ObjectRow>,
    manifests: Vec<ManifestRow>,
}

impl<'a> Extraction<'a> {
    fn open(ctx: &'a SimContext, points: Vec<&'a Point>) -> anyhow::Result<Self> {
        let (world, mut sources) = (&ctx.world, Sources::default());
        for disk in points.iter().flat_map(|point| world.disks(point.host)).map(|disk| disk.salvage("")) {
            if disk.exists(SEGMENTS)? {
                sources.add_disk(Arc::new(disk))?;
            }
        }
        let when = When::States(points.iter().map(|point| point.id).collect());
        let archive = sources.open(&when, Some(&world.recovery_key()))?;
        let mut retirements = Vec::new();
        for state in sources.choose(&when).into_iter().filter(|state| !state.roster.is_empty()) {
            let point = points
                .iter()
                .copied()
                .find(|point| point.id == state.id)
                .context("another point was chosen")?;
            retirements.push(Retirement::of(point, state)?);
        }
        Ok(Self {
            ctx,
            archive,
            buckets: merged(world, &points, &retirements)?,
            objects: merged(world, &points, &retirements)?,
            manifests: merged(world, &points, &retirements)?,
            points,
        })
    }

    fn check(&self) -> anyhow::Result<BTreeSet<String>> {
        for row in &self.buckets {
            let is_listed = self.archive.buckets().iter().any(|bucket| bucket.id == row.id);
            ensure!(is_listed != row.deleted, "bucket {} is listed: {is_listed}", row.id);
        }
        for row in self.objects.iter().filter(|row| row.is_live()) {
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
    fn may_be_hidden(&self, row: &ObjectRow) -> bool {
        let current = self
            .objects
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
        let (mut allowed, mut required) = (BTreeSet::new(), BTreeSet::new());
        for row in self.objects.iter().filter(|row| row.bucket == bucket.id) {
            if let Some(version) = row.live()
                && (versions == Versions::All || row.is_current())
            {
                allowed.insert((row.key.as_str(), version.id));
                required.extend((!self.may_be_hidden(row)).then_some((row.key.as_str(), version.id)));
            }
        }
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

    /// Whether the points hold enough data to rebuild every block of a version. Nodes that have lost blocks to a fault do not count.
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
        let intact = self.points.iter().filter(|point| {
            let losses = self.ctx.world.losses(point.host);
            !losses.has_lost_disk && losses.flipped_bits == 0
        });
        let mut stored_bytes = 0;
        for block in blocks {
            let shares = intact.clone().map(|point| indexed_share(&*point.model, &block.hash));
            if Share::can_rebuild(&shares.collect::<anyhow::Result<Vec<_>>>()?) {
                stored_bytes += u64::from(block.len);
            }
        }
        Ok(stored_bytes == version.size)
    }
}
