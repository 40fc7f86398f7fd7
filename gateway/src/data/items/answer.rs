//! What is read and answered, with the memory claimed for it.

use crate::data::blocks::budget::{Claim, hold};
use bytes::Bytes;
use hayloft_common::k2v::Item;

/// Something whose memory is claimed.
pub struct Claimed<T> {
    value: T,
    claim: Claim,
}

impl<T> Claimed<T> {
    pub(super) fn new(value: T, claim: Claim) -> Self {
        Self { value, claim }
    }

    pub fn get(&self) -> &T {
        &self.value
    }

    /// Makes bytes of it, which hold the claim until the last of them is dropped.
    pub fn into_bytes<B: AsRef<[u8]> + Send + 'static>(self, make: impl FnOnce(T) -> B) -> Bytes {
        hold(make(self.value), self.claim)
    }

    /// The same with another value made of it.
    pub fn map<U>(self, make: impl FnOnce(T) -> U) -> Claimed<U> {
        Claimed { value: make(self.value), claim: self.claim }
    }
}

/// Bytes that an item takes while it is answered: as it is and in base64.
pub(super) fn cost(sort_key: &str, item: &Item) -> usize {
    sort_key.len() + item.value_bytes() / 3 * 7 + 256
}

pub(super) fn cost_of(items: &[(String, Item)]) -> usize {
    items.iter().map(|(key, item)| cost(key, item)).sum()
}
