//! Lists and copies the objects of an offline extraction, from the merged metadata of the nodes whose disks were given.
//!
//! An object's *detail* is the part of its metadata that is stored apart from its row, such as inline data or the block list.

use super::blocks::{BlockReader, BlockSources};
use super::buckets::{self, Bucket};
use super::copy::{Copier, Sink};
use super::error::{Problem, ProblemKind};
use super::objects::{self, Object, Selection};
use super::rows::Rows;
use crate::meta::{KeyRange, Space, Step};
use crate::tables::k2v;
use hayloft_common::schema::{K2vItemRow, Row, TableId, index_partition_key};
use std::collections::BTreeSet;

/// The buckets and objects that a set of nodes held at one time.
pub struct Archive {
    rows: Rows,
    blocks: BlockSources,
    buckets: Vec<Bucket>,
    bucket_problems: Vec<Problem>,
}

impl Archive {
    pub(super) fn new(rows: Rows, blocks: BlockSources) -> Self {
        let (buckets, bucket_problems) = buckets::find(&rows);
        Self { rows, blocks, buckets, bucket_problems }
    }

    /// All buckets, sorted by name.
    pub fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// Why buckets, or index shards of them, may be missing from [`Archive::buckets`].
    pub fn bucket_problems(&self) -> &[Problem] {
        &self.bucket_problems
    }

    /// The selected objects without their details, by index shard and then by key.
    pub fn list<'a>(
        &'a self,
        bucket: &Bucket,
        selection: &Selection,
    ) -> impl Iterator<Item = Result<Object, Problem>> + use<'a> {
        objects::list(&self.rows, bucket, selection)
    }

    /// As [`Archive::list`], with details.
    pub fn objects<'a>(
        &'a self,
        bucket: &Bucket,
        selection: &Selection,
    ) -> impl Iterator<Item = Result<Object, Problem>> + use<'a> {
        self.list(bucket, selection).map(|object| object?.with_detail(&self.rows))
    }

    /// The reasons why a listing of the bucket may have missed objects. Call this after the listing, because damage is detected only by reading.
    pub fn gaps(&self, bucket: &Bucket) -> Vec<Problem> {
        let gap = |shard| {
            let what = match bucket.index_shards {
                1 => "the list of objects".to_owned(),
                _ => format!("the list of objects in index shard {shard}"),
            };
            self.rows.gap(TableId::Object, &index_partition_key(&bucket.id, shard), &what)
        };
        (0..bucket.index_shards).filter_map(gap).map(|problem| problem.in_bucket(bucket.id)).collect()
    }

    /// The whole content of one of [`Archive::objects`], in memory.
    pub fn read(&self, object: &Object) -> Result<Vec<u8>, Problem> {
        let mut content = Vec::new();
        let mut copier = Copier::new(&self.rows, BlockReader::new(&self.blocks), &mut content);
        loop {
            let deferred = copier.add(object).and_then(|()| copier.finish_pass());
            if deferred.map_err(|problem| problem.of(object.name()))?.is_empty() {
                return Ok(content);
            }
        }
    }

    /// Copies the selected objects, apart from delete markers. Each object and K2V item that cannot be copied is reported to the sink.
    pub fn copy<S: Sink>(&self, selected: &[(Bucket, Selection)], sink: &mut S) -> Result<(), S::Error> {
        let mut copier = Copier::new(&self.rows, BlockReader::new(&self.blocks), sink);
        let mut retry: Option<BTreeSet<[u8; 16]>> = None;
        while retry.as_ref().is_none_or(|retry| !retry.is_empty()) {
            let is_in_this_pass = |listed: &Result<Object, Problem>| match (listed, &retry) {
                (Ok(object), None) => !object.version.is_marker(),
                (Ok(object), Some(retry)) => retry.contains(&object.name().digest()),
                (Err(_), retry) => retry.is_none(),
            };
            for listed in selected
                .iter()
                .flat_map(|(bucket, selection)| self.list(bucket, selection))
                .filter(is_in_this_pass)
            {
                match listed.and_then(|object| object.with_detail(&self.rows)) {
                    Ok(object) => copier.add(&object)?,
                    Err(problem) => copier.sink.report(problem)?,
                }
            }
            retry = Some(copier.finish_pass()?);
        }
        let whole_buckets = selected.iter().filter(|(_, selection)| selection.prefix.is_empty());
        whole_buckets
            .flat_map(|(bucket, _)| self.k2v_items(bucket))
            .try_for_each(|item| copier.sink.report(item))
    }

    fn k2v_items(&self, bucket: &Bucket) -> impl Iterator<Item = Problem> {
        let prefix = k2v::index_key(&bucket.id.0);
        let mut partition_keys = BTreeSet::new();
        for replica in &self.rows.replicas {
            replica.scan(Space::K2v, &KeyRange::prefix(&prefix), &mut |key, _| {
                partition_keys.insert(String::from_utf8_lossy(&key[prefix.len()..]).into_owned());
                Step::Next
            });
        }
        partition_keys.into_iter().flat_map(move |partition_key| {
            let items = self.rows.scan::<K2vItemRow>(K2vItemRow::partition_key_of(&bucket.id, &partition_key), &[]);
            items.filter(|item| item.row.as_ref().is_none_or(Row::is_live)).map(move |item| {
                let message = format!("it is a K2V item, with the partition key {partition_key:?}. Read it from a running cluster");
                let key = Some(String::from_utf8_lossy(&item.sort_key).into_owned());
                Problem { key, ..Problem::new(ProblemKind::K2vItem, message).in_bucket(bucket.id) }
            })
        })
    }
}
