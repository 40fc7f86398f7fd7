//! The RPC with which a gateway scans a node for data that must be re-encrypted, after encryption is enabled or the keys are rotated
//! (`common/docs/encryption.md`).

use super::message;
use super::table::RowBytes;
use hayloft_common::crypt::Generation;
use hayloft_common::schema::TableId;
use hayloft_common::sealing::{Opener, RejectedRow, Requested};
use serde::{Deserialize, Serialize};

/// Which rows a scan reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// Rows that contain plaintext, or data encrypted under an earlier key generation.
    OldRows,
    /// Object versions whose blocks are not encrypted. All multipart upload parts are reported too, because a node cannot tell whether their blocks
    /// are encrypted.
    PlainBlocks,
}

/// A position in a node's tables.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    pub table: TableId,
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
}

/// Reads one page of a node's own rows, after its pending writes have committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRows {
    /// The node refuses the request unless this is its newest key generation.
    pub generation: Generation,
    pub selection: Selection,
    /// The reply then has totals instead of rows.
    pub count_only: bool,
    /// `None` for the first page.
    pub from: Option<Cursor>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRowsReply {
    /// The selected rows, including their details (the large fields that listings omit).
    pub rows: Vec<RowBytes>,
    /// With `count_only`, the number of selected rows. `bytes` is then their size without details for `OldRows`, and the size of the objects' data
    /// for `PlainBlocks`.
    pub count: u64,
    pub bytes: u64,
    /// One error for each row that the node cannot read.
    pub corrupt: Vec<String>,
    /// The number of the node's partitions that the scan leaves out, because the node has no complete copy of them.
    pub incomplete: u32,
    /// `None` on the last page.
    pub next: Option<Cursor>,
    /// Not sent: the gateway moves the rows that fail authentication here.
    #[serde(skip)]
    pub rejected: Vec<RejectedRow>,
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of all opening functions")]
fn open_scan(_: &ScanRows, reply: &mut ScanRowsReply, opener: &mut Opener<'_>) -> Result<(), RejectedRow> {
    reply.rows.retain_mut(|row| opener.open_or_skip(&Requested::table(row.table), &mut row.bytes));
    reply.rejected.clone_from(&opener.skipped);
    Ok(())
}

message!(ScanRows => ScanRowsReply, 53, Small, epoch: true, from: Gateways, open: open_scan);
