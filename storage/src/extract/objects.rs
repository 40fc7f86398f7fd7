//! Selects the objects and versions of a bucket for an offline extraction, and loads their details and block lists.
//!
//! A row's *detail* is its bulky part (inline data or a block list), which is stored in a separate keyspace.

use super::buckets::Bucket;
use super::error::{ObjectName, Problem, ProblemKind};
use super::rows::{Merged, Rows};
use hayloft_common::id::BucketId;
use hayloft_common::schema::{
    BlockEntry, ManifestRow, ObjectData, ObjectRow, ObjectState, ObjectVersion, Slot, index_partition_key,
    sort_key,
};

/// Which versions of each key are selected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Versions {
    #[default]
    Current,
    /// All versions and delete markers, newest first.
    All,
    /// The version that was current at this time, in milliseconds, as in a bucket snapshot.
    At(u64),
}

#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub prefix: String,
    pub versions: Versions,
}

/// An authenticated and decrypted version of an object.
#[derive(Clone, Debug)]
pub struct Object {
    pub bucket: BucketId,
    pub key: String,
    /// Whether a read without a version ID returned this version, at the selected time.
    pub is_current: bool,
    pub version: ObjectVersion,
    shard: u16,
    slot: Slot,
}

impl Object {
    fn from_row(row: ObjectRow) -> Option<Self> {
        let ObjectRow { bucket, shard, key, slot, state: ObjectState::Live(version), .. } = row else {
            return None;
        };
        Some(Self { bucket, key, is_current: slot == Slot::Null, version: *version, shard, slot })
    }

    pub fn name(&self) -> ObjectName {
        ObjectName { bucket: self.bucket, key: self.key.clone(), version: self.version.id }
    }

    pub(super) fn with_detail(self, rows: &Rows) -> Result<Self, Problem> {
        let partition_key = index_partition_key(&self.bucket, self.shard);
        let read = |slot| {
            let Merged { row, problem, .. } =
                rows.get(&partition_key, &ObjectRow::sort_key_of(&self.key, slot));
            let version = row.and_then(Self::from_row).map(|found| found.version);
            version.filter(|version| version.id == self.version.id && version.detail.is_some()).ok_or(problem)
        };
        // The current version in a versioned bucket has a second row, which may still be intact.
        match read(self.slot).or_else(|problem| self.version.id.slot().map_or(Err(problem), read)) {
            Ok(version) => Ok(Self { version, ..self }),
            Err(problem) => {
                let unreadable = || Problem::new(ProblemKind::DamagedMetadata, "its metadata is unreadable");
                Err(problem.unwrap_or_else(unreadable).of(self.name()))
            }
        }
    }

    /// The object's block list, in chunks of bounded size.
    pub(super) fn block_lists(&self, rows: &Rows) -> impl Iterator<Item = Result<Vec<BlockEntry>, Problem>> {
        let (in_row, chunks, digests) = match self.version.detail.as_ref().map(|detail| &detail.data) {
            Some(ObjectData::Blocks(blocks)) => (Some(Ok(blocks.clone())), 0, &[][..]),
            Some(ObjectData::Manifest { chunk_offsets, digests, .. }) => {
                (None, chunk_offsets.len(), &digests[..])
            }
            _ => (None, 0, &[][..]),
        };
        let id = self.version.blocks_id();
        in_row.into_iter().chain((0..chunks).map(move |chunk| {
            let Merged { row, problem, .. } = rows.get::<ManifestRow>(&id.0, &(chunk as u32).to_be_bytes());
            let Some(row) = row.filter(|row| !row.deleted) else {
                let partition = rows.tables.partition(&id.0);
                let message = format!("its block list, in partition {partition}, is on none of these nodes");
                return Err(problem.unwrap_or_else(|| Problem::new(ProblemKind::MissingData, message)));
            };
            if ManifestRow::digest(&row.blocks).as_ref() != digests.get(chunk) {
                return Err(Problem::new(
                    ProblemKind::RejectedRow,
                    "its block list belongs to another object",
                ));
            }
            Ok(row.blocks)
        }))
    }
}

/// The selected objects without their details, by index shard and then by key.
pub(super) fn list<'a>(
    rows: &'a Rows,
    bucket: &Bucket,
    selection: &Selection,
) -> impl Iterator<Item = Result<Object, Problem>> + use<'a> {
    let (id, versions, prefix) =
        (bucket.id, selection.versions, sort_key::prefix(selection.prefix.as_bytes()));
    let mut merged = (0..bucket.index_shards)
        .flat_map(move |shard| rows.scan::<ObjectRow>(index_partition_key(&id, shard), &prefix))
        .filter_map(move |merged| {
            let key = String::from_utf8_lossy(&sort_key::split(&merged.sort_key).unwrap_or_default().0)
                .into_owned();
            let is_selected =
                versions != Versions::Current || merged.sort_key == ObjectRow::current_key(&key);
            is_selected.then_some((key, merged))
        })
        .peekable();
    let keys = std::iter::from_fn(move || {
        let key = merged.peek()?.0.clone();
        let (mut key_rows, mut problem) = (Vec::new(), None);
        while let Some((_, next)) = merged.next_if(|(next, _)| *next == key) {
            key_rows.extend(next.row);
            problem = problem.or(next.problem);
        }
        let problem = problem.map(|problem| Err(Problem { key: Some(key), ..problem.in_bucket(id) }));
        Some(problem.into_iter().chain(select(key_rows, versions).into_iter().map(Ok)))
    });
    keys.flatten()
}

/// Selects among the rows of one key, by the rules of `common/docs/versions.md`.
fn select(rows: Vec<ObjectRow>, versions: Versions) -> Vec<Object> {
    // Take the current version from the key's main row, because the separate row of that version may be damaged or not selected.
    let current = rows.first().filter(|row| row.is_current()).cloned().and_then(Object::from_row);
    let current_id = current.as_ref().map(|object| object.version.id);
    let older = ObjectRow::history(rows)
        .into_iter()
        .filter_map(Object::from_row)
        .filter(|object| Some(object.version.id) != current_id);
    let chosen = match versions {
        Versions::All => return current.into_iter().chain(older).collect(),
        Versions::Current => current,
        Versions::At(ms) => current.into_iter().chain(older).find(|object| object.version.modified_ms <= ms),
    };
    let chosen = chosen.filter(|object| !object.version.is_marker());
    chosen.map(|object| Object { is_current: true, ..object }).into_iter().collect()
}
