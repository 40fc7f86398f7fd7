//! Reads the storage nodes' engines and disks directly, for the checks of a quiescent cluster. Changes nothing.

use super::forge::ForgedRow;
use super::net::HostId;
use super::world::World;
use anyhow::Context as _;
use bytes::Bytes;
use hayloft_common::block;
use hayloft_common::codec;
use hayloft_common::crypt::{Generation, Keys};
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use hayloft_common::id::UploadId;
use hayloft_common::layout::{ActiveLayout, Partition, Phase, Share, waits_for};
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::schema::feed::{FeedEntry, FeedRow};
use hayloft_common::schema::{
    BlockRefRow, K2vItemRow, ManifestRow, ObjectData, ObjectRow, PartRow, Row, TableId, UploadRow,
};
use hayloft_common::sealing::{self, Sealable};
use hayloft_loadtest_core::check::{ClusterView, NodeView, RowState};
use hayloft_proto::message::table::{IndexCounters, ReadCounters};
use hayloft_storage::blocks::{DiskAddress, Location, RetainedCopy, ScanDepth, ScanItem};
use hayloft_storage::meta::{Direction, KeyRange, Space, Step, View};
use hayloft_storage::node::Node;
use hayloft_storage::tables::Tables;
use hayloft_storage::tables::fingerprint::Leaves;
use hayloft_storage::tables::queue::{self, Work};
use hayloft_storage::tables::reaction::{Counts, React};
use hayloft_storage::tables::stored::Stored;
use hayloft_storage::workers::repair::backlog::incomplete_partitions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time allowed for the trim worker, which replaces full copies with erasure-coded fragments, to process a due queue entry.
const TRIM_PASS: Duration = Duration::from_secs(10);

/// The contents of all nodes. Fails if the cluster is not quiescent yet, or cannot be read.
pub(super) async fn cluster(world: &World, with_blocks: bool) -> anyhow::Result<ClusterView> {
    let (mut nodes, keys) = (Vec::new(), world.cluster_keys());
    let mut newest: Option<Arc<ActiveLayout>> = None;
    let incomplete = incomplete_anywhere(world)?;
    for host in world.storage_hosts().filter(|host| !world.is_gone(*host)) {
        let node = world.node(host).with_context(|| format!("{} is not up", world.name(host)))?;
        let layout = node.control.cluster.layout();
        anyhow::ensure!(
            layout.phase == Phase::Stable && layout.queued.is_empty(),
            "{}: the layout is changing: epoch {} {:?}, waits for {:?}",
            world.name(host),
            layout.epoch,
            layout.phase,
            waits_for(&layout, &node.control.membership.progress())
        );
        if let Some(other) = &newest {
            anyhow::ensure!(
                other.epoch == layout.epoch,
                "{} is at epoch {}, not {}",
                world.name(host),
                layout.epoch,
                other.epoch
            );
        }
        newest = Some(layout);
        nodes.push(
            inspect_node(world, host, &node, keys.as_ref(), &incomplete, with_blocks)
                .await
                .with_context(|| world.name(host))?,
        );
    }
    let layout = newest.context("no node is up")?;
    Ok(ClusterView { layout: (*layout).clone(), nodes })
}

/// Reports the rows whose encryption key generation differs from `generation`. Covers only running nodes and the partitions assigned to them.
/// With `skips_resyncing`, it omits the partitions that a node does not serve yet.
pub(super) fn rows_of_other_generations(
    world: &World,
    generation: Generation,
    skips_resyncing: bool,
) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for host in world.storage_hosts().filter(|host| !world.is_gone(*host)) {
        let Some(node) = world.node(host) else { continue };
        let (view, layout) = (node.rows.engine.snapshot(), node.control.cluster.layout());
        let is_checked = |partition| {
            layout.holds(node.id, partition) && (!skips_resyncing || node.control.is_member(partition))
        };
        for table in TableId::ALL {
            let mut count = 0;
            for (key, value) in rows_of(&*view, table)? {
                if partition_of(&key).is_some_and(is_checked) {
                    let row_generation =
                        sealing::generation_of(table, &Stored::parse(table, &key, &value)?.short)?;
                    count += usize::from(
                        row_generation.is_some_and(|row_generation| row_generation != generation),
                    );
                }
            }
            if count > 0 {
                found.push(format!(
                    "{} has {count} {} rows of another generation",
                    world.name(host),
                    table.name()
                ));
            }
        }
    }
    Ok(found)
}

pub(super) fn partition_of(stored_key: &[u8]) -> Option<Partition> {
    stored_key.first_chunk::<2>().map(|number| Partition(u16::from_be_bytes(*number)))
}

/// The stored keys and values of a table.
pub(super) fn rows_of(view: &dyn View, table: TableId) -> anyhow::Result<Vec<(Bytes, Bytes)>> {
    let mut rows = Vec::new();
    view.scan(Space::Table(table), &KeyRange::all(), Direction::Forward, &mut |key, value| {
        rows.push((key.clone(), value.clone()));
        Step::Next
    })?;
    Ok(rows)
}

/// Decodes a stored row, attaches its separately stored detail, and decrypts it if `keys` are given.
pub(super) fn open_row<R: Sealable>(
    view: &dyn View,
    keys: Option<&Keys>,
    stored: &Stored,
    key: &[u8],
) -> anyhow::Result<R> {
    let mut row: R = codec::decode(&stored.short)?;
    if stored.has_detail {
        let detail_key = [&[u8::from(R::TABLE)][..], key].concat();
        row.attach(&view.get(Space::Detail, &detail_key)?.context("a row's detail is missing")?)?;
    }
    if let Some(keys) = keys {
        row.open(keys).with_context(|| format!("the {} row {}", R::TABLE.name(), hex::encode(key)))?;
    }
    Ok(row)
}

async fn inspect_node(
    world: &World,
    host: HostId,
    node: &Arc<Node>,
    keys: Option<&Keys>,
    incomplete: &BTreeSet<Partition>,
    with_blocks: bool,
) -> anyhow::Result<NodeView> {
    let engine = node.rows.engine.snapshot();
    let mut view = NodeView { name: world.name(host), id: node.id, ..NodeView::default() };
    let now_micros = world.earliest_clock();
    let keeps_item_tombstones = world.knobs.keeps_item_tombstones();
    let forged_rows = world.forger.forged_rows();
    let layout = node.control.cluster.layout();
    let former_partitions: BTreeSet<Partition> =
        incomplete.iter().copied().filter(|partition| !layout.holds(node.id, *partition)).collect();
    let mut reader = Reader {
        former_partitions: &former_partitions,
        view: &*engine,
        out: &mut view,
        counts: BTreeMap::new(),
        now_micros,
        keeps_item_tombstones,
        keys,
        forged_rows,
    };
    reader.rows()?;
    let counts = std::mem::take(&mut reader.counts);
    if world.knobs.keeps_tombstones() {
        view.rows.values_mut().for_each(|row| row.is_retained = !row.live);
    }
    let bits = node.control.cluster.layout().current.bits;
    fingerprints(&*engine, &mut view)?;
    counters(&*engine, Tables::new(bits), counts, &mut view)?;
    for (key, entry) in queue::read(&*engine, &KeyRange::all(), usize::MAX)? {
        if queue::partition_of(&key)
            .is_some_and(|partition| former_partitions.contains(&Partition(partition)))
        {
            continue;
        }
        // Ignore the collection of tombstones that outlive the run. Such a queue entry waits for `tombstone_delay` even if its row was rewritten.
        if let Work::Collect { table, key } = &entry.work
            && (world.knobs.keeps_tombstones()
                || view.rows.get(&(*table, key.clone())).is_some_and(|row| row.is_retained))
        {
            continue;
        }
        // Ignore recent trim entries, because every block scan requeues the copies that are too small for erasure coding. `check::copies` reports
        // full copies that should have been trimmed to a fragment.
        let age = Duration::from_millis(node.env.wall_millis().abs_diff(entry.queued_ms));
        if matches!(entry.work, Work::TrimBlock { .. }) && age < world.knobs.workers.block_grace + TRIM_PASS {
            continue;
        }
        if let Work::CheckBlock { block } | Work::TrimBlock { block } = &entry.work {
            view.unchecked.insert(*block);
            continue;
        }
        let kind = format!("{:?}", entry.work);
        let kind = kind.split([' ', '{', '(']).next().unwrap_or_default().to_owned();
        *view.queued.entry(kind).or_default() += 1;
    }
    let has_points = world.background(host).is_some_and(|node| !node.recovery.status().points.is_empty());
    anyhow::ensure!(
        has_points || engine.is_empty(Space::Retained)?,
        "it retains blocks, but has no recovery point"
    );
    let index = index(&*engine)?;
    view.copies = index.keys().map(|hash| (*hash, None)).collect();
    view.fragments = index.iter().filter_map(|(hash, location)| Some((*hash, location.fragment?))).collect();
    let spool = world.background(host).and_then(|background| background.share_stats().spool);
    view.spool_used = spool.map_or(0, |spool| spool.used);
    if with_blocks {
        // Look for stray files only in runs that scrub, because only a scrub cleans up the files that a crash left behind.
        blocks(node, &index, world.knobs.scrubs_in_time(), &mut view).await;
        if world.may_have_corrupt_blocks(host) {
            view.copies.values_mut().for_each(|mismatch| *mismatch = None);
        }
    }
    view.copies.retain(|block, _| !former_partitions.contains(&layout.partition_of_key(&block.0)));
    Ok(view)
}

/// Returns the partitions in which some replica lacks a block. Former replicas are allowed to keep these partitions.
///
/// The block of a failed write can be missing for an hour. If a live object needs the missing block, the check of that replica fails.
fn incomplete_anywhere(world: &World) -> anyhow::Result<BTreeSet<Partition>> {
    let mut incomplete = BTreeSet::new();
    for node in world.storage_hosts().filter(|host| !world.is_gone(*host)).filter_map(|host| world.node(host))
    {
        incomplete.extend(incomplete_partitions(&node, &*node.rows.engine.snapshot(), Duration::MAX)?);
    }
    Ok(incomplete)
}

pub(super) fn index(view: &dyn View) -> anyhow::Result<BTreeMap<Hash, Location>> {
    let mut index = BTreeMap::new();
    let mut bad = None;
    view.scan(Space::BlockIndex, &KeyRange::all(), Direction::Forward, &mut |key, value| {
        match (<[u8; 32]>::try_from(&key[..]), Location::decode(value)) {
            (Ok(hash), Ok(location)) => drop(index.insert(Hash(hash), location)),
            _ => bad = Some(hex::encode(key)),
        }
        Step::Next
    })?;
    anyhow::ensure!(bad.is_none(), "a damaged index entry: {bad:?}");
    Ok(index)
}

/// Verifies a stored full copy or fragment of a block. Records a full copy that could be trimmed to a fragment.
fn check_stored(
    node: &Node,
    hash: &Hash,
    location: &Location,
    stored: &Bytes,
    out: &mut NodeView,
) -> anyhow::Result<()> {
    anyhow::ensure!(fragment::index_of(stored) == location.fragment, "its index entry names another share");
    if location.fragment.is_some() {
        return Ok(fragment::check(stored, hash)?);
    }
    block::open(stored, hash, MAX_BLOCK_SIZE)?;
    let layout = node.control.cluster.layout();
    if let Share::Fragment(index) = layout.minimum_share(node.id, layout.partition_of_key(&hash.0))
        && !out.standard.contains(hash)
        && fragment::cut(stored, hash, index)?.is_some()
    {
        out.trimmable.insert(*hash);
    }
    Ok(())
}

/// Reads and verifies every indexed block. If `strays` is set, also looks for block files that are missing from the index.
async fn blocks(node: &Arc<Node>, index: &BTreeMap<Hash, Location>, strays: bool, out: &mut NodeView) {
    for (hash, location) in index {
        let mismatch = match node.blocks.store.get(hash, location).await {
            Ok(stored) => {
                check_stored(node, hash, location, &stored, out).err().map(|error| error.to_string())
            }
            Err(error) => Some(error.to_string()),
        };
        out.copies.insert(*hash, mismatch);
    }
    if !strays {
        return;
    }
    let is_retained = |hash: &Hash, location: &Location| {
        matches!(node.rows.engine.get(Space::Retained, &RetainedCopy::key(hash, location)), Ok(Some(_)))
    };
    for item in node.blocks.store.scan(ScanDepth::Headers) {
        if let ScanItem::Block { hash, location } = item
            && location.place == DiskAddress::Plain
            && index.get(&hash).is_none_or(|known| !known.same_address(&location))
            && !is_retained(&hash, &location)
        {
            out.orphaned_files.push(hash);
        }
    }
}

struct Reader<'a> {
    view: &'a dyn View,
    out: &'a mut NodeView,
    /// The rows of these partitions are skipped.
    former_partitions: &'a BTreeSet<Partition>,
    /// The object, upload and item counts of each partition key, recomputed from its rows.
    counts: BTreeMap<Vec<u8>, Counts>,
    /// The wall clock of the node that is farthest behind.
    now_micros: u64,
    /// Tombstones of K2V items are kept for longer than the run.
    keeps_item_tombstones: bool,
    /// `None` in an unencrypted cluster.
    keys: Option<&'a Keys>,
    /// The rows of a dishonest node, which cannot be decrypted.
    forged_rows: Vec<ForgedRow>,
}

impl Reader<'_> {
    fn each(
        &mut self,
        table: TableId,
        mut visit: impl FnMut(&mut Self, Stored, Bytes) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for (key, value) in rows_of(self.view, table)? {
            if partition_of(&key).is_some_and(|partition| self.former_partitions.contains(&partition)) {
                continue;
            }
            let stored = Stored::parse(table, &key, &value)?;
            let is_permanent = table == TableId::Alias || (table == TableId::Bucket && self.keys.is_some());
            let state =
                RowState { hash: stored.hash, live: stored.live, is_retained: is_permanent && !stored.live };
            self.out.rows.insert((table, key.to_vec()), state);
            visit(self, stored, key)?;
        }
        Ok(())
    }

    /// Returns the complete, decrypted row.
    fn row<R: Sealable>(&self, stored: &Stored, key: &[u8]) -> anyhow::Result<R> {
        let is_invented = |row: R| self.forged_rows.iter().any(|forged_row| forged_row.is_at(&row));
        let is_invented = !self.forged_rows.is_empty() && is_invented(codec::decode(&stored.short)?);
        open_row(self.view, self.keys.filter(|_| !is_invented), stored, key)
    }

    fn count<R: React>(&mut self, row: &R, key: &Bytes) {
        if row.stamp().is_some_and(|stamp| stamp.micros > self.now_micros)
            && let Some(state) = self.out.rows.get_mut(&(R::TABLE, key.to_vec()))
        {
            state.is_retained = !state.live;
        }
        let (total, added) = (self.counts.entry(row.partition_key()).or_default(), row.counts());
        total.objects += added.objects;
        total.bytes += added.bytes;
        total.uploads += added.uploads;
        total.parts += added.parts;
        total.part_bytes += added.part_bytes;
        total.items += added.items;
        total.conflicts += added.conflicts;
        total.values += added.values;
        total.value_bytes += added.value_bytes;
    }

    fn rows(&mut self) -> anyhow::Result<()> {
        for table in [TableId::Key, TableId::Bucket, TableId::Alias] {
            self.each(table, |_, _, _| Ok(()))?;
        }
        self.each(TableId::Object, |this, stored, key| {
            let row: ObjectRow = this.row(&stored, &key)?;
            this.count(&row, &key);
            if let Some(version) = row.live() {
                let data = version.detail.as_ref().map(|detail| &detail.data);
                let is_plain = this.keys.is_some() && data.is_some_and(ObjectData::has_plain_blocks);
                anyhow::ensure!(!is_plain, "the object {} of an encrypted cluster has plain blocks", row.key);
                let blocks = match data {
                    Some(ObjectData::Blocks(blocks)) => blocks.iter().map(|block| block.hash).collect(),
                    _ => BTreeSet::new(),
                };
                this.out.live_versions.insert(version.blocks_id(), blocks);
            }
            Ok(())
        })?;
        let mut open: BTreeSet<UploadId> = BTreeSet::new();
        self.each(TableId::Upload, |this, stored, key| {
            let row: UploadRow = this.row(&stored, &key)?;
            this.count(&row, &key);
            if row.is_live() {
                open.insert(row.upload);
            }
            Ok(())
        })?;
        self.each(TableId::Part, |this, stored, key| {
            let row: PartRow = this.row(&stored, &key)?;
            this.count(&row, &key);
            if let Some(version) = row.live().filter(|_| open.contains(&row.upload)) {
                let blocks = version.blocks.iter().map(|block| block.hash).collect();
                this.out.live_versions.insert(version.id, blocks);
            }
            Ok(())
        })?;
        self.each(TableId::Manifest, |this, stored, key| {
            let row: ManifestRow = this.row(&stored, &key)?;
            if row.is_live() {
                let blocks = row.blocks.iter().map(|block| block.hash);
                this.out.manifests.entry(row.version).or_default().extend(blocks);
            }
            Ok(())
        })?;
        let keeps_tombstones = self.keeps_item_tombstones;
        self.each(TableId::K2vItem, |this, stored, key| {
            let row: K2vItemRow = this.row(&stored, &key)?;
            if let Some(state) = this.out.rows.get_mut(&(TableId::K2vItem, key.to_vec())) {
                state.is_retained = keeps_tombstones && !state.live;
            }
            this.count(&row, &key);
            Ok(())
        })?;
        self.feeds()?;
        self.each(TableId::BlockRef, |this, stored, key| {
            let row: BlockRefRow = this.row(&stored, &key)?;
            if row.is_live() {
                this.out.references.insert((row.block, row.version));
                this.out.standard.extend(row.class.is_standard().then_some(row.block));
            }
            Ok(())
        })
    }

    /// Checks that every feed event decrypts, and that none remains at or below the feed's `dropped` watermark. The row with the watermarks sorts
    /// before the feed's events.
    fn feeds(&mut self) -> anyhow::Result<()> {
        let mut dropped = BTreeMap::new();
        self.each(TableId::Feed, |this, stored, key| {
            let row: FeedRow = this.row(&stored, &key)?;
            let until = dropped.entry(row.partition_key()).or_insert(0);
            match row.entry {
                FeedEntry::Marks(marks) => *until = marks.dropped,
                FeedEntry::Event { date, .. } => {
                    anyhow::ensure!(
                        date > *until,
                        "the event at {date} remains, though events up to {until} were dropped"
                    );
                }
                FeedEntry::Cursor { .. } => {}
            }
            Ok(())
        })
    }
}

/// Compares the stored anti-entropy fingerprints with those recomputed from the rows.
fn fingerprints(view: &dyn View, out: &mut NodeView) -> anyhow::Result<()> {
    let partitions: BTreeSet<(TableId, u16)> =
        out.rows.keys().filter_map(|(table, key)| Some((*table, partition_of(key)?.0))).collect();
    for (table, partition) in partitions {
        let mut recorded = Leaves::read(view, table, partition)?;
        recorded.0.retain(|_, leaf| *leaf != hayloft_storage::tables::fingerprint::Fingerprint::default());
        if recorded != Leaves::recompute(view, table, partition)? {
            out.miscounts.push(format!("fingerprints of {} in partition {partition}", table.name()));
        }
    }
    Ok(())
}

/// Compares the stored counters with those recomputed from the rows.
fn counters(
    view: &dyn View,
    tables: Tables,
    counts: BTreeMap<Vec<u8>, Counts>,
    out: &mut NodeView,
) -> anyhow::Result<()> {
    let partitions: BTreeSet<u16> =
        out.rows.keys().filter_map(|(_, key)| Some(partition_of(key)?.0)).collect();
    for partition in partitions {
        let mismatch = hayloft_storage::tables::recount::recount(view, partition)?;
        if !mismatch.is_empty() {
            out.miscounts.push(format!("{} sums or counters of partition {partition}", mismatch.len()));
        }
    }
    for (partition_key, counts) in counts {
        let recorded = tables.read_counters(view, &ReadCounters { partition_key: partition_key.clone() })?;
        let number = |n: i64| u64::try_from(n).unwrap_or(u64::MAX);
        let expected = IndexCounters {
            objects: number(counts.objects),
            bytes: number(counts.bytes),
            uploads: number(counts.uploads),
            parts: number(counts.parts),
            part_bytes: number(counts.part_bytes),
        };
        if recorded != expected {
            out.miscounts.push(format!(
                "counters of {}: {recorded:?}, expected {expected:?}",
                hex::encode(partition_key)
            ));
        }
    }
    Ok(())
}
