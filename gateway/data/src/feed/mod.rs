//! The change feed: a durable, resumable list of the writes to each index shard of a bucket (`common/docs/change-feed.md`).
//!
//! A write sends its events to the object's replicas (`outbox`), with timestamps (`dates`) above a watermark called the fence. A reader
//! advances the fence on a write quorum, and then knows every event up to it (`reader`, `page`). Old events are deleted by date (`trim`).

mod client;
mod dates;
mod outbox;
mod page;
mod reader;
mod trim;

pub use client::Feed;
pub(crate) use client::read_object;
pub use hayloft_common::schema::feed::{Cause, Change, ChangeKind, Cursor, Event};
pub use hayloft_common::schema::setting::Retention;
pub use hayloft_proto::message::feed::Shard;
pub(crate) use outbox::Outbox;
pub use outbox::caused_by;
pub use reader::{Batch, Gap, Reader};
pub use trim::{Backlog, Trimmed};
