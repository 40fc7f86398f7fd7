//! Causality tracking for K2V items: dotted version vector sets, causality tokens and poll markers.
//!
//! After Almeida, Baquero, Gonçalves, Preguiça, Fonte: *Scalable and Accurate Causality Tracking for Eventually
//! Consistent Stores* (DAIS 2014). Pure: no clock, no randomness, no I/O. Why writers are processes and not nodes, and
//! why items can be collected: `common/docs/k2v-causality.md`.
//!
//! The main types:
//! - [`Item`] is what one key holds: [`Item::values`] (distinct, `None` is a deletion), [`Item::context`] (for the token),
//!   [`Item::is_tombstone`], [`Item::is_newer_than`] (for PollItem).
//! - [`Context`] is what a client has seen of an item: [`Context::to_token`] and [`Context::from_token`] (a damaged token
//!   is a typed error).
//! - [`Marker`] is what a poller has seen of a range: [`Marker::to_text`] and [`Marker::from_text`].
//! - [`KeyRange`] is `prefix`, `start`, `end` of an API call as an interval of sort keys or partition keys.

mod context;
mod item;
mod marker;
mod range;
pub mod sealed_value;
#[cfg(test)]
mod tests;

pub use context::{Context, TokenError};
pub use item::{Item, WriterState};
pub use marker::{DeliveredItem, LogId, Marker, MarkerError};
pub use range::{KeyRange, RangeError};

use serde::{Deserialize, Serialize};
use std::fmt;

/// The writer of a dot: a random ID for one run of a gateway process (of a storage node, for gateways of release 0.1). It
/// changes at every restart, so a writer that lost its state cannot issue a dot twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct WriterId(pub u64);

impl fmt::Debug for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The largest time of a dot, and in a token. Clock readings are capped at half of it.
pub const MAX_TIME: u64 = u64::MAX / 4;
