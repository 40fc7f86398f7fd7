//! Blocks. The bytes travel as the call's body: the block's envelope (`common::block`), as stored.

use super::message;
use super::table::{RowBytes, WriteRows, WriteRowsReply, seal_write};
use hayloft_common::codec::CodecError;
use hayloft_common::crypt::Keys;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use serde::{Deserialize, Serialize};

/// Stores the block in the body together with a reference to it; durable when answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutBlock {
    pub block: Hash,
    /// A block reference row for this block.
    pub reference: RowBytes,
    /// The node that the sender would ask for the block: it keeps the bytes in memory as long as there is room.
    #[serde(default)]
    pub reader: Option<NodeId>,
}

/// Stores the block in the body, its reference, and the rows of the object that it makes up, all or nothing: for a node that is to
/// hold all of them. Durable when answered; if one of the rows is outdated, nothing is written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutWhole {
    pub put: PutBlock,
    pub write: WriteRows,
}

/// As [`PutBlock`], and the node passes the block on, behind its answer, to others that keep it too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassBlock {
    pub put: PutBlock,
    pub others: Vec<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassBlockReply {
    /// It does. A node that has too much to pass on already says no: then the sender does it.
    pub passes: bool,
}

/// Adds references to blocks that the node should hold already (copies, deduplication).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReferBlocks {
    /// Block reference rows; at most 1,024.
    pub references: Vec<RowBytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReferBlocksReply {
    /// Blocks the node doesn't hold: their references are written all the same, and the node owes a fetch.
    pub missing: Vec<Hash>,
}

/// Fetches a block: the reply's body is its envelope. `NotFound` or `Corrupt` if the node has no good copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetBlock {
    pub block: Hash,
}

/// Asks where the envelope of a block lies, for a caller on the same machine who can read it himself. `NotFound` if the node has no
/// copy; `Unsupported` if it does not lie in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindBlock {
    pub block: Hash,
}

/// A place that held the envelope just now. By the time it is read another block may lie there, or nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundBlock {
    pub file: String,
    pub at: u64,
    pub len: u32,
    /// crc32c of the envelope.
    pub crc: u32,
}

/// Fetches some bytes of a block, `from..to` of the plain ones: the reply's body is the verified slice (`common::slice`).
/// Fails as [`GetBlock`] does, and as a bad request where there is no such slice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetSlice {
    pub block: Hash,
    pub from: u32,
    pub to: u32,
}

/// Tells a node that its copy was missing or did not match its hash, so that it checks and repairs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportBlock {
    pub block: Hash,
}

fn seal_whole(whole: &PutWhole, keys: &Keys) -> Result<Option<PutWhole>, CodecError> {
    Ok(seal_write(&whole.write, keys)?.map(|write| PutWhole { put: whole.put.clone(), write }))
}

message!(PutBlock => (), 20, Bulk, epoch: true, from: Layout);
message!(ReferBlocks => ReferBlocksReply, 21, Small, epoch: true, from: Gateways);
message!(GetBlock => (), 22, Bulk, epoch: true, from: Layout);
message!(ReportBlock => (), 23, Small, epoch: true, from: Layout);
message!(PassBlock => PassBlockReply, 24, Bulk, epoch: true, from: Gateways);
message!(GetSlice => (), 25, Bulk, epoch: true, from: Gateways);
message!(FindBlock => FoundBlock, 27, Small, epoch: true, from: Gateways);
message!(PutWhole => WriteRowsReply, 26, Bulk, epoch: true, from: Gateways, seal: seal_whole);
