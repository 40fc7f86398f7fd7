//! Stale reads, whose sender accepts that acknowledged writes may be missing. A node answers them even while it waits for a quorum to complete
//! the uploads that a crash interrupted (`common/docs/single-block.md`).

use super::table::{ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply};
use super::{Message, message};
use hayloft_common::sealing::{Opener, RejectedRow};
use serde::{Deserialize, Serialize};

/// A read, with the encoding and the reply of the message that it wraps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stale<M>(pub M);

pub type ReadStaleRow = Stale<ReadRow>;
pub type ReadStaleRange = Stale<ReadRange>;
pub type ListStaleKeys = Stale<ListKeys>;

fn open_stale<M: Message>(
    read: &Stale<M>,
    reply: &mut M::Reply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    read.0.open(reply, opener)
}

message!(ReadStaleRow => ReadRowReply, 202, Small, epoch: true, from: Gateways, open: open_stale);
message!(ReadStaleRange => ReadRangeReply, 203, Small, epoch: true, from: Gateways, open: open_stale);
message!(ListStaleKeys => ListKeysReply, 204, Small, epoch: true, from: Gateways, open: open_stale);
