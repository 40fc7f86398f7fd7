//! [`Claimed`] ties a K2V request body or result to its reservation in the gateway's memory budget, so that the memory stays
//! accounted for until the value is dropped.

use crate::blocks::budget::{Claim, hold};
use bytes::Bytes;
use hayloft_common::k2v::Item;

/// A value together with its reservation in a memory budget.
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

    /// Converts the value to bytes, which hold the claim until the last clone is dropped.
    pub fn into_bytes<B: AsRef<[u8]> + Send + 'static>(self, make: impl FnOnce(T) -> B) -> Bytes {
        hold(make(self.value), self.claim)
    }

    /// Maps the value and keeps the claim.
    pub fn map<U>(self, make: impl FnOnce(T) -> U) -> Claimed<U> {
        Claimed { value: make(self.value), claim: self.claim }
    }
}

/// The memory for an item in a response: raw plus base64.
pub(super) fn cost(sort_key: &str, item: &Item) -> usize {
    sort_key.len() + item.value_bytes() / 3 * 7 + 256
}

pub(super) fn cost_of(items: &[(String, Item)]) -> usize {
    items.iter().map(|(key, item)| cost(key, item)).sum()
}
