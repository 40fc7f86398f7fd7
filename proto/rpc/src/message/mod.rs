//! The RPC messages: one type per request, with its reply, method number and class.
//!
//! A request is sent as a [`Head`]: the sender's layout epoch, then the message. So that version N can talk to N−1, numbers are never reused,
//! and fields may only be appended, with `#[serde(default)]` (an older receiver skips them). Any other change takes a new number. The storage
//! node's [`crate::transport::server::Handler`] serves the messages.

pub mod activity;
pub mod block;
pub mod bridge;
pub mod cas;
pub mod completeness;
pub mod confirmation;
pub mod evidence;
pub mod feed;
pub mod flow;
mod forward_compat;
pub mod invalidation;
pub mod k2v;
pub mod membership;
pub mod operate;
pub mod point;
pub mod recovery;
pub mod reseal;
pub mod space;
pub mod stale;
pub mod sync;
pub mod table;

use bytes::Bytes;
use hayloft_common::codec::CodecError;
use hayloft_common::crypt::Keys;
use hayloft_common::sealing::{Opener, RejectedRow};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Which of the two connections to a peer a call uses, so that bulk data never delays small calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    Small,
    Bulk,
}

/// Which members of a roster may send a message (`common/docs/membership.md`, "Roles").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Senders {
    /// Client requests and operator commands.
    Gateways,
    /// Gateways, and storage nodes that have a role in the layout.
    Layout,
    /// All members, including relay-only nodes (bridges) and nodes without a role.
    Members,
}

/// A request type and its properties.
pub trait Message: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Names the request on the wire; never reused.
    const METHOD: u16;
    /// For logs, metrics and spans.
    const NAME: &'static str;
    const CLASS: Class;
    /// Whether a node refuses it when the sender's layout epoch is older than its own
    /// (`common/docs/design.md`, "Layout").
    const CHECKS_EPOCH: bool;
    const SENDERS: Senders;
    /// Whether the request or its reply holds rows, so that a gateway needs the cluster's keys for it.
    const HAS_ROWS: bool = false;
    type Reply: Serialize + DeserializeOwned + Send + Sync + 'static;

    /// Returns the request with its rows encrypted, or `None` if it needs no change.
    fn sealed(&self, _keys: &Keys) -> Result<Option<Self>, CodecError> {
        Ok(None)
    }

    /// Verifies and decrypts the rows of a reply. Each must be authentic, and be one that the request asked for.
    fn open(&self, _reply: &mut Self::Reply, _opener: &mut Opener<'_>) -> Result<(), RejectedRow> {
        Ok(())
    }

    /// Whether replicas with the same rows give the same first field of the reply, so that a [`confirmation`] can replace it.
    fn is_confirmable(&self) -> bool {
        false
    }
}

/// The part of a request that precedes its streamed body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Head<M> {
    pub epoch: u64,
    pub message: M,
}

/// A message cannot be decoded: its format is unknown, or it is corrupt.
#[derive(Debug, thiserror::Error)]
#[error("{what}: cannot decode the message: {reason}")]
pub struct MessageError {
    pub what: &'static str,
    pub reason: String,
}

/// Encodes a request with the sender's epoch.
pub fn encode_request<M: Message>(epoch: u64, message: &M) -> Bytes {
    #[derive(Serialize)]
    struct Borrowed<'a, M>(u64, &'a M);
    encode(&Borrowed(epoch, message))
}

pub fn decode_request<M: Message>(bytes: &[u8]) -> Result<Head<M>, MessageError> {
    decode(M::NAME, bytes)
}

/// The epoch of an encoded request, without decoding its message.
pub fn request_epoch(bytes: &[u8]) -> Option<u64> {
    let (epoch, _) = hayloft_common::codec::split_value(bytes.get(1..)?)?;
    decode("epoch", epoch).ok()
}

/// Encodes a reply.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    hayloft_common::codec::msgpack(&[], value).into()
}

/// Decodes a reply. `what` names it in errors.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, MessageError> {
    forward_compat::reader(bytes).read().map_err(|e| MessageError { what, reason: e.to_string() })
}

/// Implements [`Message`]: `message!(Type => Reply, number, class, epoch check, senders)`. A message with rows also names its
/// functions for `sealed` and `open`, and for `is_confirmable`.
macro_rules! message {
    ($type:ty => $reply:ty, $method:literal, $class:ident, epoch: $epoch:literal, from: $senders:ident
        $(, seal: $seal:path)? $(, open: $open:path)? $(, confirm: $confirm:expr)?) => {
        impl $crate::message::Message for $type {
            const METHOD: u16 = $method;
            const NAME: &'static str = stringify!($type);
            const CLASS: $crate::message::Class = $crate::message::Class::$class;
            const CHECKS_EPOCH: bool = $epoch;
            const SENDERS: $crate::message::Senders = $crate::message::Senders::$senders;
            const HAS_ROWS: bool = !concat!("" $(, stringify!($seal))? $(, stringify!($open))?).is_empty();
            type Reply = $reply;

            $(fn sealed(
                &self,
                keys: &hayloft_common::crypt::Keys,
            ) -> Result<Option<Self>, hayloft_common::codec::CodecError> {
                $seal(self, keys)
            })?

            $(fn open(
                &self,
                reply: &mut Self::Reply,
                opener: &mut hayloft_common::sealing::Opener<'_>,
            ) -> Result<(), hayloft_common::sealing::RejectedRow> {
                $open(self, reply, opener)
            })?

            $(fn is_confirmable(&self) -> bool {
                let is_confirmable: fn(&Self) -> bool = $confirm;
                is_confirmable(self)
            })?
        }
    };
}
pub(crate) use message;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::table::{ReadRow, WriteMode};
    use hayloft_common::schema::TableId;

    #[test]
    fn a_request_round_trips_and_a_decode_error_names_the_message() {
        let request = ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: vec![2, 3] };
        let bytes = encode_request(7, &request);
        let head: Head<ReadRow> = decode_request(&bytes).unwrap();
        assert_eq!((head.epoch, head.message.sort_key), (7, vec![2, 3]));
        let error = decode_request::<ReadRow>(&bytes[..3]).unwrap_err();
        assert!(error.to_string().starts_with("ReadRow"));
        assert_eq!(decode::<WriteMode>("mode", &encode(&WriteMode::Merge)).unwrap(), WriteMode::Merge);
    }
}
