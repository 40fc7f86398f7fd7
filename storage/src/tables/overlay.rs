//! Layers the uncommitted writes of a batch over a view of the metadata, so that each request in the batch sees the rows of the earlier ones.
//!
//! A request writes to a layer of its own, which is kept or thrown away as a whole.

use super::RowKey;
use crate::meta::{Batch, Direction, KeyRange, MetaError, Space, Step, View};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// A view that includes the writes of the batch being built.
pub struct Overlay<'a> {
    view: &'a dyn View,
    accepted: Batch,
    request: Batch,
    /// Keys of K2V items that changed, in the kept requests and in the present one.
    items: BTreeSet<Vec<u8>>,
    request_items: Vec<Vec<u8>>,
    request_ms: Option<u64>,
}

impl<'a> Overlay<'a> {
    pub fn new(view: &'a dyn View) -> Self {
        let (items, request_items) = (BTreeSet::new(), Vec::new());
        Self { view, accepted: Batch::new(), request: Batch::new(), items, request_items, request_ms: None }
    }

    /// Sets the cluster time against which the following requests are checked for object locks. `None` if they do not come from a client.
    pub fn requested_at(&mut self, ms: Option<u64>) {
        self.request_ms = ms;
    }

    pub(super) fn request_ms(&self) -> Option<u64> {
        self.request_ms
    }

    /// The value as it would be after all writes so far.
    pub fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        match self.request.get(space, key).or_else(|| self.accepted.get(space, key)) {
            Some(written) => Ok(written.cloned()),
            None => self.view.get(space, key),
        }
    }

    /// Whether any entry under `prefix` satisfies `test`, taking uncommitted writes into account. Stops at the first match.
    pub fn any_with_prefix(
        &self,
        space: Space,
        prefix: &[u8],
        test: &mut dyn FnMut(&Bytes, &Bytes) -> bool,
    ) -> Result<bool, MetaError> {
        let mut written: BTreeMap<&Bytes, Option<&Bytes>> =
            self.accepted.with_prefix(space, prefix).collect();
        written.extend(self.request.with_prefix(space, prefix));
        if written.iter().any(|(key, value)| value.is_some_and(|value| test(key, value))) {
            return Ok(true);
        }
        let mut found = false;
        self.view.scan(space, &KeyRange::prefix(prefix), Direction::Forward, &mut |key, value| {
            found = !written.contains_key(key) && test(key, value);
            if found { Step::Stop } else { Step::Next }
        })?;
        Ok(found)
    }

    /// The underlying view, without any of the overlay's writes.
    pub fn view(&self) -> &dyn View {
        self.view
    }

    pub fn put(&mut self, space: Space, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.request.put(space, key, value);
    }

    pub fn delete(&mut self, space: Space, key: impl Into<Bytes>) {
        self.request.delete(space, key);
    }

    /// Adds externally built entries to the current request.
    pub fn extend(&mut self, entries: Batch) {
        self.request.extend(entries);
    }

    /// Keeps the present request's writes.
    pub fn keep(&mut self) {
        self.accepted.extend(std::mem::take(&mut self.request));
        self.items.extend(self.request_items.drain(..));
    }

    /// Drops the present request's writes.
    pub fn discard(&mut self) {
        self.request = Batch::new();
        self.request_items.clear();
    }

    /// Records that the current request changes a K2V item.
    pub(crate) fn record_item(&mut self, key: &RowKey) {
        self.request_items.push(key.as_bytes().to_vec());
    }

    /// Whether the kept requests changed any K2V item.
    pub(crate) fn has_items(&self) -> bool {
        !self.items.is_empty()
    }

    /// The K2V items that the kept requests changed.
    pub(crate) fn take_items(&mut self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut self.items)
    }

    /// The writes of all kept requests.
    pub fn into_batch(self) -> Batch {
        self.accepted
    }
}
