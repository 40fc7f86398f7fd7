//! Merges the replies to a listing of versions in which nodes skipped the rest of each folder after its first version.
//!
//! Within a folder, the merge is complete only up to the first row after which some replica skipped. That is enough if the merged rows up to
//! there show a version, because the folder is then listed whatever else it holds. Otherwise the page ends at that row.

use super::decode;
use super::omitted::MergedRange;
use crate::error::{DomainError, DomainResult};
use hayloft_common::schema::{ObjectRow, Row, sort_key};
use hayloft_proto::message::table::{ReadFolders, ReadFoldersReply, ReadRange};
use std::collections::BTreeMap;

/// The folders of one page.
pub(crate) struct Folders<'a> {
    prefix: &'a str,
    delimiter: &'a str,
    /// For each escaped folder that a replica skipped: the last row up to which all replies are complete.
    skips: BTreeMap<Vec<u8>, ObjectRow>,
}

impl<'a> Folders<'a> {
    pub(crate) fn new(prefix: &'a str, delimiter: &'a str) -> Self {
        Self { prefix, delimiter, skips: BTreeMap::new() }
    }

    pub(super) fn request(&self, range: ReadRange) -> ReadFolders {
        ReadFolders { range, prefix: self.prefix.to_owned(), delimiter: self.delimiter.to_owned() }
    }

    fn folder_of(&self, key: &str) -> Option<Vec<u8>> {
        let end = self.prefix.len() + key.strip_prefix(self.prefix)?.find(self.delimiter)?;
        Some(sort_key::prefix(&key.as_bytes()[..end + self.delimiter.len()]))
    }

    pub(super) fn record_skips(&mut self, replies: &[ReadFoldersReply]) -> DomainResult<()> {
        let invalid = || DomainError::Internal("a storage node skipped rows outside a folder".into());
        self.skips.clear();
        for reply in replies {
            for index in &reply.skips {
                let row: ObjectRow = decode(reply.rows.get(*index as usize).ok_or_else(invalid)?)?;
                let folder = self.folder_of(&row.key).ok_or_else(invalid)?;
                if self.skips.get(&folder).is_none_or(|known| row.sort_key() < known.sort_key()) {
                    self.skips.insert(folder, row);
                }
            }
        }
        Ok(())
    }

    /// Drops the rows that some replica has skipped, since it may have newer ones.
    pub(super) fn drop_incomplete<R>(&self, page: &mut MergedRange<R>) {
        let last_complete: BTreeMap<&[u8], Vec<u8>> =
            self.skips.iter().map(|(folder, last)| (&folder[..], last.sort_key())).collect();
        page.rows.retain(|at, _| {
            let nearest = last_complete.range(..=&at[..]).next_back();
            nearest.is_none_or(|(folder, last)| !at.starts_with(folder) || at <= last)
        });
    }

    /// Ends a confirmed page, which began at `from`, in the first skipped folder in which it shows no version.
    pub(super) fn end_in_first_uncertain(&self, from: &[u8], page: &mut MergedRange<ObjectRow>) {
        for last in self.skips.values() {
            let (first, end) = (sort_key::encode(last.key.as_bytes()), [&last.sort_key()[..], &[0]].concat());
            if page.next.as_ref().is_some_and(|next| *next < end) {
                return;
            }
            let rows = page.rows.range(first.clone()..end.clone()).map(|(_, merged)| merged.row.clone());
            // Only an object's first row tells which of its versions have taken effect.
            if &first[..] < from || ObjectRow::history(rows.collect()).is_empty() {
                return page.end_at(end);
            }
        }
    }
}
