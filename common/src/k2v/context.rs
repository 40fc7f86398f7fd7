//! The causal context of an item, and its encoding as a causality token.
//!
//! A token is a sequence of big-endian 8-byte words in unpadded base64url. The first word is a checksum: the XOR of all the others.
//! The rest are (writer, time) pairs, sorted by writer. Clients must treat the token as opaque.

use super::{MAX_TIME, WriterId};
use crate::limits::MAX_K2V_WRITERS;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A version vector: for each writer, the time up to which all its writes have been seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context(pub(super) BTreeMap<WriterId, u64>);

/// An error from parsing a causality token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the causality token is not base64url without padding: send it exactly as it was received")]
    NotBase64,
    #[error("the causality token has an invalid length of {0} bytes: send it exactly as it was received")]
    Length(usize),
    #[error("the causality token is corrupt (checksum mismatch): send it exactly as it was received")]
    Checksum,
    #[error("the causality token was not issued by a server (writers out of order, or a time out of range)")]
    Content,
}

const WORD: usize = 8;

fn checksum(words: impl Iterator<Item = u64>) -> u64 {
    words.fold(0, |sum, word| sum ^ word)
}

impl Context {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of writers.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The time up to which the writes of `writer` have been seen, or 0 if none have.
    pub fn get(&self, writer: WriterId) -> u64 {
        self.0.get(&writer).copied().unwrap_or(0)
    }

    /// Records that all writes of `writer` up to `time` have been seen.
    pub fn observe(&mut self, writer: WriterId, time: u64) {
        if time > 0 {
            let seen = self.0.entry(writer).or_default();
            *seen = time.max(*seen);
        }
    }

    /// Merges `other`, keeping the later time for each writer.
    pub fn merge(&mut self, other: &Self) {
        for (writer, time) in other.iter() {
            self.observe(writer, time);
        }
    }

    /// Whether this context includes every write that `other` includes.
    pub fn covers(&self, other: &Self) -> bool {
        other.iter().all(|(writer, time)| self.get(writer) >= time)
    }

    /// Writers and times, in order of writers.
    pub fn iter(&self) -> impl Iterator<Item = (WriterId, u64)> + '_ {
        self.0.iter().map(|(writer, time)| (*writer, *time))
    }

    /// Whether the number of writers and all times are within their limits.
    pub fn is_valid(&self) -> bool {
        self.0.len() <= MAX_K2V_WRITERS && self.0.values().all(|time| (1..=MAX_TIME).contains(time))
    }

    /// The token of this context; at most some 22 KiB ([`MAX_K2V_WRITERS`] pairs), usually under 100 bytes.
    pub fn to_token(&self) -> String {
        let words: Vec<u64> = self.iter().flat_map(|(writer, time)| [writer.0, time]).collect();
        let mut bytes = Vec::with_capacity(WORD * (words.len() + 1));
        bytes.extend_from_slice(&checksum(words.iter().copied()).to_be_bytes());
        for word in words {
            bytes.extend_from_slice(&word.to_be_bytes());
        }
        URL_SAFE_NO_PAD.encode(bytes)
    }

    pub fn from_token(token: &str) -> Result<Self, TokenError> {
        // Before decoding, reject input that is longer than the base64 of the largest valid token.
        if token.len() > (WORD * (1 + 2 * MAX_K2V_WRITERS)).div_ceil(3) * 4 {
            return Err(TokenError::Length(token.len() / 4 * 3));
        }
        let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| TokenError::NotBase64)?;
        let (words, rest) = bytes.as_chunks::<WORD>();
        let words: Vec<u64> = words.iter().map(|word| u64::from_be_bytes(*word)).collect();
        let Some((sum, pairs)) =
            words.split_first().filter(|(_, pairs)| rest.is_empty() && pairs.len() % 2 == 0)
        else {
            return Err(TokenError::Length(bytes.len()));
        };
        if checksum(pairs.iter().copied()) != *sum {
            return Err(TokenError::Checksum);
        }
        let (pairs, _) = pairs.as_chunks::<2>();
        let ascending = pairs.windows(2).all(|pair| pair[0][0] < pair[1][0]);
        let context = Self(pairs.iter().map(|[writer, time]| (WriterId(*writer), *time)).collect());
        if ascending && context.is_valid() { Ok(context) } else { Err(TokenError::Content) }
    }
}

impl FromIterator<(WriterId, u64)> for Context {
    fn from_iter<I: IntoIterator<Item = (WriterId, u64)>>(pairs: I) -> Self {
        let mut context = Self::new();
        for (writer, time) in pairs {
            context.observe(writer, time);
        }
        context
    }
}
