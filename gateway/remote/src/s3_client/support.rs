//! Records which optional upload features another S3 store supports, as learned from its responses.

use hayloft_gateway_data::overlay::remote::Attribute;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// How a store treats an attribute in an upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    Kept,
    Dropped,
    Unsupported,
    Denied,
}

/// A store's feature support, as detected from uploads.
#[derive(Default)]
pub(super) struct Support {
    pub(super) since: Option<Instant>,
    pub(super) attributes: BTreeMap<Attribute, Handling>,
    pub(super) needs_encryption: bool,
    pub(super) refuses_checksum: bool,
    /// The store has refused parts of different sizes, as R2 does.
    pub(super) needs_equal_parts: bool,
}
