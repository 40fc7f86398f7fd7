//! The errors of a call, whether a retry may help, and their wire encoding ([`RpcError::encode`]). Unknown codes from a newer peer are kept as
//! numbers, so they are never misinterpreted.

use crate::limits::MAX_ERROR_TEXT;
use crate::message;
use bytes::Bytes;
use hayloft_common::capability::PREVIOUS_RELEASE;
use hayloft_common::codec::{self, CodecError, Format};
use serde::{Deserialize, Serialize};

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// No connection, or it broke. `sent`: the peer may have received the call and carried it out.
    #[error("peer unreachable: {reason}")]
    Unreachable { sent: bool, reason: String },
    /// The deadline passed; the peer may have carried out the call.
    #[error("the request timed out")]
    Timeout,
    /// Too many calls are queued or running, here or at the peer. The call was not carried out.
    #[error("overloaded: {what}")]
    Overloaded { what: String },
    /// One side refused the other in the handshake.
    #[error("connection refused during the handshake: {0}")]
    Refused(Refusal),
    /// The caller's layout epoch is behind the peer's. `layout` is the peer's encoded layout.
    #[error("the request's layout epoch is outdated")]
    StaleEpoch { layout: Bytes },
    /// The two sides use different key generations, or the caller has no key. The call was not carried out, or its reply not used.
    #[error("{reason}")]
    StaleKeys { reason: String },
    /// The peer's reply holds a row that failed authentication.
    #[error("this node sent a damaged or forged row: {reason}")]
    RejectedRow { reason: String },
    /// The peer's handler answered with an error.
    #[error("peer answered {code:?}: {message}")]
    Remote { code: RemoteCode, message: String },
}

impl From<crate::message::MessageError> for RpcError {
    fn from(error: crate::message::MessageError) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// What went wrong at the peer. The numbers are on the wire: never reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteCode {
    NotFound,
    NoSpace,
    /// The disk is currently read-only.
    ReadOnlyDisk,
    Io,
    /// Stored data failed its checksum.
    Corrupt,
    /// The request is invalid: a bug or an attack.
    BadRequest,
    Internal,
    /// The method or an option is not known to this peer (it may be older).
    Unsupported,
    ShuttingDown,
    /// The peer does not have the data yet: the partition is not assigned to it, or is not synced.
    NotReady,
    /// A precondition of the call does not hold.
    Conflict,
    /// The caller's role does not allow this call.
    Forbidden,
    /// The body ended early, was too long, or failed in transit.
    BodyFailed,
    /// The call would delete or replace a locked object version.
    Locked,
    /// A code of a newer release.
    Unknown(u16),
}

impl RemoteCode {
    const KNOWN: [(Self, u16); 14] = [
        (Self::NotFound, 1),
        (Self::NoSpace, 2),
        (Self::ReadOnlyDisk, 3),
        (Self::Io, 4),
        (Self::Corrupt, 5),
        (Self::BadRequest, 6),
        (Self::Internal, 7),
        (Self::Unsupported, 8),
        (Self::ShuttingDown, 9),
        (Self::NotReady, 10),
        (Self::Conflict, 11),
        (Self::Forbidden, 12),
        (Self::BodyFailed, 13),
        (Self::Locked, 14),
    ];

    fn number(self) -> u16 {
        match self {
            Self::Unknown(number) => number,
            known => Self::KNOWN.iter().find(|(code, _)| *code == known).map_or(0, |(_, n)| *n),
        }
    }

    fn from_number(number: u16) -> Self {
        Self::KNOWN.iter().find(|(_, n)| *n == number).map_or(Self::Unknown(number), |(code, _)| *code)
    }
}

/// Why one side refused the other in the handshake. The numbers are on the wire: never reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("not a Hayloft node: its handshake has the wrong magic number")]
    WrongMagic,
    #[error(
        "no common protocol version: this release works only beside the previous one, {PREVIOUS_RELEASE}, and the next. Upgrade an older member to {PREVIOUS_RELEASE} first"
    )]
    WrongProtocol,
    #[error("the node belongs to another cluster")]
    WrongCluster,
    #[error("wrong rpc_secret: both sides must use the same secret")]
    WrongSecret,
    #[error("malformed handshake")]
    Malformed,
    #[error("shutting down")]
    ShuttingDown,
    #[error("too many connections")]
    TooManyConnections,
    #[error(
        "not a member of the cluster: its key is not in the roster; add the machine with `hayloft invite`"
    )]
    NotInRoster,
    #[error("the machine was removed from the cluster")]
    Removed,
    #[error("reason {0}, unknown to this release")]
    Unknown(u8),
}

impl Refusal {
    const KNOWN: [(Self, u8); 9] = [
        (Self::WrongMagic, 1),
        (Self::WrongProtocol, 2),
        (Self::WrongCluster, 3),
        (Self::WrongSecret, 4),
        (Self::Malformed, 5),
        (Self::ShuttingDown, 6),
        (Self::TooManyConnections, 7),
        (Self::NotInRoster, 8),
        (Self::Removed, 9),
    ];

    /// The number on the wire; 0 is never a refusal.
    pub fn number(self) -> u8 {
        match self {
            Self::Unknown(number) => number,
            known => Self::KNOWN.iter().find(|(r, _)| *r == known).map_or(u8::MAX, |(_, n)| *n),
        }
    }

    pub(crate) fn from_number(number: u8) -> Self {
        Self::KNOWN.iter().find(|(_, n)| *n == number).map_or(Self::Unknown(number), |(r, _)| *r)
    }
}

impl RpcError {
    /// A handler's error.
    pub fn remote(code: RemoteCode, message: impl Into<String>) -> Self {
        Self::Remote { code, message: message.into() }
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::remote(RemoteCode::BadRequest, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::remote(RemoteCode::Internal, message)
    }

    pub(crate) fn connection_lost(reason: impl Into<String>) -> Self {
        Self::Unreachable { sent: true, reason: reason.into() }
    }

    /// Whether the peer says that a precondition does not hold.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Remote { code: RemoteCode::Conflict, .. })
    }

    /// Whether a plain retry may succeed. [`Self::StaleEpoch`] is not transient, because the caller must first adopt the newer layout.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Timeout | Self::Overloaded { .. } | Self::StaleKeys { .. } => {
                true
            }
            Self::Remote { code, .. } => matches!(code, RemoteCode::NotReady | RemoteCode::ShuttingDown),
            Self::Refused(_) | Self::StaleEpoch { .. } | Self::RejectedRow { .. } => false,
        }
    }

    /// Whether the peer is fine but its copy of the data asked for is missing or damaged: another replica
    /// should be asked, and this one repaired.
    pub fn is_bad_copy(&self) -> bool {
        matches!(self, Self::Remote { code: RemoteCode::NotFound | RemoteCode::Corrupt, .. })
    }

    /// Whether the peer may have carried out the call although it ended with this error.
    pub fn maybe_executed(&self) -> bool {
        match self {
            Self::Unreachable { sent, .. } => *sent,
            Self::Timeout | Self::RejectedRow { .. } => true,
            Self::Overloaded { .. } | Self::Refused(_) | Self::StaleEpoch { .. } | Self::StaleKeys { .. } => {
                false
            }
            Self::Remote { code, .. } => {
                matches!(code, RemoteCode::Internal | RemoteCode::Io | RemoteCode::Unknown(_))
            }
        }
    }

    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::Remote { code: RemoteCode::NoSpace, .. })
    }

    /// The wire encoding: a format byte, then msgpack.
    pub fn encode(&self) -> Bytes {
        let (kind, code, message, data) = match self {
            Self::Unreachable { sent, reason } => (1, u16::from(*sent), reason.as_str(), Bytes::new()),
            Self::Timeout => (2, 0, "", Bytes::new()),
            Self::Overloaded { what } => (3, 0, what.as_str(), Bytes::new()),
            Self::Refused(refusal) => (4, u16::from(refusal.number()), "", Bytes::new()),
            Self::StaleEpoch { layout } => (5, 0, "", layout.clone()),
            Self::Remote { code, message } => (6, code.number(), message.as_str(), Bytes::new()),
            Self::StaleKeys { reason } => (7, 0, reason.as_str(), Bytes::new()),
            Self::RejectedRow { reason } => (6, RemoteCode::Corrupt.number(), reason.as_str(), Bytes::new()),
        };
        let message = message[..message.floor_char_boundary(MAX_ERROR_TEXT)].to_owned();
        codec::encode(&WireError { kind, code, message, data }).into()
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let WireError { kind, code, message, data } = match bytes.split_first() {
            // Appended fields are ignored, as in all messages.
            Some((&WireError::VERSION, body)) => message::decode(WireError::NAME, body)
                .map_err(|error| CodecError::Damaged { what: WireError::NAME, reason: error.reason })?,
            _ => codec::decode(bytes)?,
        };
        Ok(match kind {
            1 => Self::Unreachable { sent: code != 0, reason: message },
            2 => Self::Timeout,
            3 => Self::Overloaded { what: message },
            4 => Self::Refused(Refusal::from_number(code.to_le_bytes()[0])),
            5 => Self::StaleEpoch { layout: data },
            6 => Self::Remote { code: RemoteCode::from_number(code), message },
            7 => Self::StaleKeys { reason: message },
            // An error kind from a newer release: keep its number and message.
            _ => Self::Remote { code: RemoteCode::Unknown(u16::from(kind)), message },
        })
    }
}

#[derive(Serialize, Deserialize)]
struct WireError {
    kind: u8,
    code: u16,
    message: String,
    data: Bytes,
}

impl Format for WireError {
    const NAME: &'static str = "an RPC error";
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn one_of_each() -> Vec<RpcError> {
        vec![
            RpcError::Unreachable { sent: true, reason: "connection reset".into() },
            RpcError::Unreachable { sent: false, reason: String::new() },
            RpcError::Timeout,
            RpcError::Overloaded { what: "2048 calls".into() },
            RpcError::Refused(Refusal::WrongSecret),
            RpcError::StaleEpoch { layout: Bytes::from_static(b"layout") },
            RpcError::remote(RemoteCode::NoSpace, "disk 2 is full"),
            RpcError::remote(RemoteCode::Unknown(999), "from the future"),
            RpcError::StaleKeys { reason: "generation 2".into() },
        ]
    }

    #[test]
    fn every_error_round_trips() {
        for error in one_of_each() {
            assert_eq!(RpcError::decode(&error.encode()).unwrap(), error);
        }
        for (code, _) in RemoteCode::KNOWN {
            assert_eq!(RemoteCode::from_number(code.number()), code);
            assert_ne!(code.number(), 0);
        }
        for (refusal, _) in Refusal::KNOWN {
            assert_eq!(Refusal::from_number(refusal.number()), refusal);
            assert_ne!(refusal.number(), 0);
        }
    }

    #[test]
    fn error_with_appended_fields_decodes() {
        let later = message::encode(&(6, RemoteCode::NotFound.number(), "gone", Bytes::new(), "more"));
        let error = RpcError::decode(&[&[WireError::VERSION], &later[..]].concat()).unwrap();
        assert_eq!(error, RpcError::remote(RemoteCode::NotFound, "gone"));
    }

    #[test]
    fn long_texts_are_truncated_at_a_character_boundary() {
        let error = RpcError::internal("é".repeat(MAX_ERROR_TEXT));
        let RpcError::Remote { message, .. } = RpcError::decode(&error.encode()).unwrap() else { panic!() };
        assert_eq!(message.len(), MAX_ERROR_TEXT);
    }

    #[test]
    fn the_wire_format_never_changes() {
        let golden = include_str!("../../tests/golden/errors_v1.txt");
        let encoded: String = one_of_each().iter().map(|e| hex::encode(e.encode()) + "\n").collect();
        assert_eq!(encoded, golden);
    }
}
