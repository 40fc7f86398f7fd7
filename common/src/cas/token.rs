//! Idempotency tokens, which recognize a retried conditional write by the Paxos ballots of its earlier attempts.
//!
//! A client that gets no response sends its request again. If the first one took effect, the retry's condition would fail on the
//! client's own write, and the client would conclude that it lost a race. To prevent this, all ballots of a request carry the same token
//! in their writer number (`Stamp::writer`). The token is thereby stored in the row's stamp, and remains in the row's history of
//! conditional writes when the row is replaced. No separate table of requests is needed.

use super::is_ballot;
use crate::hash::Hash;
use crate::stamp::{RestoreMark, Stamp};

/// The bits of a writer number that hold the token. The low 16 bits distinguish attempts made in the same microsecond.
const TOKEN_BITS: u64 = !0xffff;

/// The idempotency token of one client request: 48 bits of a hash of its identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IdempotencyToken(u64);

impl IdempotencyToken {
    /// Derives the token from `request_id`, which must be unique to the request and the same in each of its retries.
    pub fn of(request_id: &[u8]) -> Self {
        let hash = Hash::of(request_id);
        Self(RestoreMark::avoid(u64::from_le_bytes(std::array::from_fn(|at| hash.0[at]))) & TOKEN_BITS)
    }

    /// Embeds the token in `ballot`.
    #[must_use]
    pub fn embed_in(self, ballot: Stamp) -> Stamp {
        Stamp { writer: self.0 | (ballot.writer & !TOKEN_BITS), ..ballot }
    }

    /// Whether `stamp` is a ballot that carries this token.
    pub fn is_embedded_in(self, stamp: Stamp) -> bool {
        is_ballot(stamp) && stamp.writer & TOKEN_BITS == self.0
    }
}

#[cfg(test)]
mod tests {
    use super::super::ballot;
    use super::*;

    #[test]
    fn a_token_is_found_on_its_ballots_only() {
        let (token, other) = (IdempotencyToken::of(b"key, call"), IdempotencyToken::of(b"key, other call"));
        let at = ballot(Stamp { micros: 7, writer: 0x1234_5678_9abc_def0 });
        let with_token = token.embed_in(at);
        assert!(
            token.is_embedded_in(with_token)
                && !other.is_embedded_in(with_token)
                && !token.is_embedded_in(at)
        );
        assert_eq!((with_token.micros, with_token.writer & 0xffff), (7, 0xdef1));
        assert!(
            !token.is_embedded_in(Stamp { writer: with_token.writer & !1, ..with_token }),
            "a plain write carries no token"
        );
    }
}
