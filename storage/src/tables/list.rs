//! Lists a page of object keys and rolls up common prefixes on the node, so that a folder of a million objects costs one seek, not a million rows
//! (skip-scan).
//!
//! Tombstones are returned as rows, because another replica may have an older live row for the key. Only the gateway, which merges the pages of a
//! quorum, can tell whether the key exists. For the same reason, a common prefix carries its first live row (its *witness*), which the gateway
//! checks against the other replicas. A prefix with only tombstones is omitted. For monotonic reads, the tombstones before a witness are returned
//! too, so that the gateway can see where the nodes agree. A tombstone that may be undecided is always returned.
//!
//! On request, tombstones are omitted and summarized instead (`omit`). They then count only against the `omit` budget.
//!
//! A page is complete up to `next`. It may end early, after [`MAX_VISITED`] rows, so that no request holds
//! a thread for long: then it may have few entries, even none, and `next` is still ahead of `from`.

use super::key::OBJECT;
use super::omit::Omitter;
use super::read::PAGE_BYTES;
use super::stored::Stored;
use super::{Tables, TablesError, decided, try_scan};
use crate::meta::{Direction, KeyRange, Space, Step, View, range};
use bytes::Bytes;
use hayloft_common::cas::Evidence;
use hayloft_common::schema::{TableId, sort_key};
use hayloft_proto_rpc::message::table::{CountKeys, ListEntry, ListKeys, ListKeysReply, MAX_COUNTED};
use serde_bytes::ByteBuf;

/// The maximum number of rows examined for one page.
pub const MAX_VISITED: usize = 10_000;

impl Tables {
    /// The page that `request` describes, for tables whose sort keys begin with an escaped object key.
    pub fn list_keys(&self, view: &dyn View, request: &ListKeys) -> Result<ListKeysReply, TablesError> {
        let base = self.key(&request.partition_key, &[]).base().to_vec();
        let key_prefix = [&base[..], &sort_key::prefix(request.prefix.as_bytes())].concat();
        let range = KeyRange {
            from: [&base[..], &request.from].concat().max(key_prefix.clone()),
            to: range::after_prefix(&key_prefix),
        };
        let mut lister = Lister {
            table: request.table,
            prefix: request.prefix.as_bytes(),
            delimiter: request.delimiter.as_deref().filter(|d| !d.is_empty()).map(str::as_bytes),
            base: &base,
            tombstones: request.tombstones,
            limit: request.limit.max(1) as usize,
            visits_left: MAX_VISITED,
            omitter: Omitter::new(request.omit),
            bytes: 0,
            entries: Vec::new(),
            evidence: Vec::new(),
        };
        let mut next = None;
        try_scan(view, Space::Table(request.table), &range, Direction::Forward, |key, value| {
            if lister.is_full() {
                next = Some(ByteBuf::from(key[base.len()..].to_vec()));
                return Ok(Step::Stop);
            }
            lister.visit(view, key, value)
        })?;
        let omitted = lister.omitter.map_or_default(Omitter::finish);
        Ok(ListKeysReply { entries: lister.entries, next, omitted, evidence: lister.evidence })
    }

    pub(crate) fn count_keys(self, view: &dyn View, request: &CountKeys) -> Result<Vec<u64>, TablesError> {
        let (mut counts, mut visited) = (Vec::new(), 0);
        for prefix in &request.prefixes {
            let (first, mut count) =
                (self.key(&request.partition_key, &sort_key::prefix(prefix.as_bytes())), 0);
            let range = KeyRange::prefix(first.as_bytes());
            try_scan(view, Space::Table(TableId::Object), &range, Direction::Forward, |key, value| {
                let is_current =
                    sort_key::split(&key[first.base().len()..]).is_some_and(|(_, slot)| slot == OBJECT);
                count += u64::from(is_current && Stored::parse(TableId::Object, key, value)?.live);
                visited += 1;
                Ok(if visited < MAX_COUNTED { Step::Next } else { Step::Stop })
            })?;
            if visited >= MAX_COUNTED {
                break;
            }
            counts.push(count);
        }
        Ok(counts)
    }
}

struct Lister<'a> {
    table: TableId,
    prefix: &'a [u8],
    delimiter: Option<&'a [u8]>,
    /// The prefix shared by all stored keys of the partition key.
    base: &'a [u8],
    /// Whether tombstones under a common prefix are returned too.
    tombstones: bool,
    limit: usize,
    visits_left: usize,
    omitter: Option<Omitter>,
    bytes: usize,
    entries: Vec<ListEntry>,
    evidence: Vec<Evidence>,
}

impl Lister<'_> {
    fn is_full(&self) -> bool {
        self.entries.len() >= self.limit
            || self.visits_left == 0
            || self.bytes >= PAGE_BYTES
            || self.omitter.as_ref().is_some_and(Omitter::is_exhausted)
    }

    fn visit(&mut self, view: &dyn View, key: &Bytes, value: &Bytes) -> Result<Step, TablesError> {
        let stored = Stored::parse(self.table, key, value)?;
        let (object_key, slot) = sort_key::split(&key[self.base.len()..]).ok_or_else(|| {
            TablesError::damaged(self.table, key, "its sort key does not start with an object key")
        })?;
        if self.table == TableId::Object && slot != OBJECT {
            // Skip retained versions, which are listed separately. The next key may be thousands of rows away.
            match &mut self.omitter {
                Some(omitter) => omitter.count_seek(),
                None => self.visits_left -= 1,
            }
            let next_object = range::after_prefix(&[self.base, &sort_key::encode(&object_key)].concat());
            return Ok(next_object.map_or(Step::Stop, Step::Seek));
        }
        let evidence = decided::evidence(view, self.table, key, &stored)?;
        let may_omit = decided::may_omit(&stored, evidence);
        if let Some(omitter) = self.omitter.as_mut().filter(|_| may_omit) {
            omitter.omit(key.slice(self.base.len()..), stored.hash);
            return Ok(Step::Next);
        }
        self.visits_left -= 1;
        let prefix_end = self.end_of_common_prefix(&object_key);
        if prefix_end.is_some() && may_omit && !self.tombstones {
            return Ok(Step::Next);
        }
        self.evidence.extend(evidence);
        let Some(end) = prefix_end.filter(|_| stored.live) else {
            self.bytes += stored.short.len();
            self.entries.push(ListEntry::Row(stored.short.to_vec()));
            return Ok(Step::Next);
        };
        let common = &object_key[..end];
        let prefix = std::str::from_utf8(common).map_err(|e| TablesError::damaged(self.table, key, e))?;
        self.bytes += stored.short.len() + prefix.len();
        self.entries.push(ListEntry::Prefix { prefix: prefix.to_owned(), witness: stored.short.to_vec() });
        let rolled_up = [self.base, &sort_key::prefix(common)].concat();
        // The base (a partition and a length) followed by UTF-8 is never all 0xff, so a successor key exists.
        Ok(range::after_prefix(&rolled_up).map_or(Step::Stop, Step::Seek))
    }

    /// The end of the first delimiter after the requested prefix.
    fn end_of_common_prefix(&self, object_key: &[u8]) -> Option<usize> {
        let delimiter = self.delimiter?;
        let rest = object_key.get(self.prefix.len()..)?;
        let at = rest.windows(delimiter.len()).position(|window| window == delimiter)?;
        Some(self.prefix.len() + at + delimiter.len())
    }
}
