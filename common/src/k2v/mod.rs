//! Causality tracking for K2V items: dotted version vector sets, causality tokens and poll markers.
//!
//! After Almeida, Baquero, Gonçalves, Preguiça, Fonte: *Scalable and Accurate Causality Tracking for Eventually
//! Consistent Stores* (DAIS 2014). The module uses no clock, randomness or I/O. `common/docs/k2v-causality.md` explains why a writer is
//! a process rather than a node, and why deleted items can be garbage collected.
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

/// A random ID for one run of a gateway process. Together with a time, it forms a *dot*, which identifies a write.
///
/// The ID changes at every restart, so a writer that lost its state cannot issue a dot twice. For writes through a gateway of release
/// 0.1, the storage node is the writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct WriterId(pub u64);

impl fmt::Debug for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The largest time allowed in a dot or a causality token. Clock readings are capped at half of this value.
pub const MAX_TIME: u64 = u64::MAX / 4;
