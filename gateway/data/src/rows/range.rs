//! Quorum reads of a range of rows, at the consistency levels of [`super::read`].

use super::dual_instant::DualInstant;
use super::folders::Folders;
use super::omitted::{MergedRange, ReadSize};
use super::read::{Confirmation, Consistency, MergedRow};
use super::{Rows, decode};
use crate::error::DomainError;
use crate::error::DomainResult;
use crate::store::{Replies, row_bytes};
use hayloft_common::id::NodeId;
use hayloft_common::schema::control_partition_key;
use hayloft_common::schema::{Row, TableId, placement_hash_of, sort_key};
use hayloft_proto::message::table::{ReadFoldersReply, ReadRange, ReadRangeReply};
use std::collections::{BTreeMap, BTreeSet};

impl Rows {
    /// Reads about `limit` rows of a range, tombstones included. Also returns the sort key to continue from, if there
    /// are more. Rows of objects come without their details.
    pub(crate) async fn read_range<R: Row>(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        mut from: Vec<u8>,
        to: Option<Vec<u8>>,
        limit: usize,
    ) -> DomainResult<(Vec<R>, Option<Vec<u8>>)> {
        let mut rows: Vec<R> = Vec::new();
        loop {
            let size = ReadSize { limit: (limit - rows.len()).clamp(1, 1000), omit: 0 };
            let page = self.read_page::<R>(consistency, partition_key, &from, to.as_deref(), size).await?;
            rows.extend(page.rows.into_values().map(|merged| merged.row));
            match page.next {
                Some(next) if rows.len() < limit && next > from => from = next,
                next => return Ok((rows, next)),
            }
        }
    }

    /// Reads the live rows of a control table. Also returns the nodes that answered.
    pub(crate) async fn read_control_table<R: Row>(&self) -> DomainResult<(Vec<R>, BTreeSet<NodeId>)> {
        let (partition_key, size) = (control_partition_key(R::TABLE), ReadSize { limit: 1000, omit: 0 });
        let (mut rows, mut nodes, mut next) = (Vec::new(), BTreeSet::new(), Some(Vec::new()));
        while let Some(from) = next {
            let (page, replies, _) =
                self.fetch_page::<R>(Consistency::Plain, &partition_key, &from, None, size, None).await?;
            if page.next.as_ref().is_some_and(|next| *next <= from) {
                return Err(DomainError::Damaged {
                    detail: "a page of a control table does not advance".into(),
                });
            }
            rows.extend(page.rows.into_values().map(|merged| merged.row).filter(R::is_live));
            nodes.extend(replies.nodes);
            next = page.next;
        }
        Ok((rows, nodes))
    }

    /// Reads one page of a range. If tombstones are omitted, an object with live versions still includes its own tombstone.
    pub(crate) async fn read_page<R: Row>(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        from: &[u8],
        to: Option<&[u8]>,
        size: ReadSize,
    ) -> DomainResult<MergedRange<R>> {
        let (mut page, replies, read_at) =
            self.fetch_page::<R>(consistency, partition_key, from, to, size, None).await?;
        if R::TABLE == TableId::Object {
            self.confirm(consistency, partition_key, &mut page.rows, &replies).await?;
        } else {
            let is_unconfirmed = |merged: &&MergedRow<R>| {
                self.confirmation(consistency, merged, &replies) != Confirmation::None
            };
            let unconfirmed =
                page.rows.values().filter(is_unconfirmed).map(|merged| row_bytes(&merged.row)).collect();
            self.write_back(read_at, placement_hash_of(partition_key), unconfirmed).await?;
        }
        Ok(page)
    }

    /// Reads and merges a page without confirming it. Also returns the replies, and when the read began.
    pub(super) async fn fetch_page<R: Row>(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        from: &[u8],
        to: Option<&[u8]>,
        size: ReadSize,
        mut folders: Option<&mut Folders<'_>>,
    ) -> DomainResult<(MergedRange<R>, Replies<ReadRangeReply>, DualInstant)> {
        let request = || ReadRange {
            table: R::TABLE,
            partition_key: partition_key.to_vec(),
            from: from.to_vec(),
            to: to.map(|to| to.to_vec().into()),
            limit: size.limit as u32,
            omit: size.omit,
        };
        let mut read_at = DualInstant::now(&self.env);
        let mut replies = self.read_replies(request(), folders.as_deref_mut()).await?;
        if self.is_too_old_for_write_back(consistency, read_at) {
            read_at = DualInstant::now(&self.env);
            replies = self.read_replies(request(), folders.as_deref_mut()).await?;
        }
        let mut page = merge::<R>(&replies)?;
        if let Some(folders) = folders {
            folders.drop_incomplete(&mut page);
        }
        if size.omit > 0 && replies.all.iter().any(|reply| !reply.omitted.is_empty()) {
            page.truncate_at_disagreement(consistency, from, &replies, |reply| &reply.omitted);
            // If the page ends within an object's rows, start the next page at that object's first row, which a node may have omitted.
            let object =
                page.next.as_deref().filter(|_| R::TABLE == TableId::Object).and_then(sort_key::split);
            if let Some(start) =
                object.map(|(key, _)| sort_key::encode(&key)).filter(|start| &start[..] > from)
            {
                page.end_at(start);
            }
        }
        Ok((page, replies, read_at))
    }

    async fn read_replies(
        &self,
        range: ReadRange,
        folders: Option<&mut Folders<'_>>,
    ) -> DomainResult<Replies<ReadRangeReply>> {
        let Some(folders) = folders else { return Ok(self.store.read_range(range).await?) };
        let replies = self.store.read_folders(folders.request(range)).await?;
        folders.record_skips(&replies.all)?;
        Ok(replies.map(ReadFoldersReply::into_range))
    }
}

fn merge<R: Row>(replies: &Replies<ReadRangeReply>) -> DomainResult<MergedRange<R>> {
    // The merge is complete only below the lowest key at which a reply stopped.
    let next = replies.all.iter().filter_map(|r| r.next.as_ref()).min().map(|n| n.to_vec());
    let mut rows: BTreeMap<Vec<u8>, MergedRow<R>> = BTreeMap::new();
    for reply in &replies.all {
        for (n, bytes) in reply.rows.iter().enumerate() {
            let row: R = decode(bytes)?;
            let key = row.sort_key();
            if next.as_ref().is_some_and(|n| key >= *n) {
                continue;
            }
            MergedRow::merge_into(&mut rows, key, row, bytes, reply.evidence.get(n));
        }
    }
    Ok(MergedRange { rows, next, is_truncated: false })
}
