//! Shares: how much of a block a node keeps (`common/docs/shares.md`).

use super::error::InvalidLayout;
use crate::fragment::{FRAGMENTS, PARITY};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The part of a block that a node stores, or should store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Share {
    Nothing,
    /// 0 and 1 are the halves of the block, and 2 is their parity. Any two rebuild it.
    Fragment(u8),
    Whole,
}

impl Share {
    /// Whether a node with this share can produce `other` by itself.
    pub fn covers(self, other: Self) -> bool {
        self == Self::Whole || other == Self::Nothing || self == other
    }

    /// The least share that covers both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        if self.covers(other) {
            self
        } else if other.covers(self) {
            other
        } else {
            Self::Whole
        }
    }

    /// The size of the share in half blocks.
    pub fn halves(self) -> u64 {
        match self {
            Self::Nothing => 0,
            Self::Fragment(_) => 1,
            Self::Whole => 2,
        }
    }

    /// Whether nodes with these shares can produce the block together.
    pub fn can_rebuild(shares: &[Self]) -> bool {
        shares.iter().copied().fold(Self::Nothing, Self::join) == Self::Whole
    }

    /// Whether the block can still be rebuilt after the loss of any one share.
    pub fn has_spare(shares: &[Self]) -> bool {
        let without = |lost: usize| Self::can_rebuild(&[&shares[..lost], &shares[lost + 1..]].concat());
        !shares.is_empty() && (0..shares.len()).all(without)
    }
}

/// The byte encoding of shares in a stored layout. A fragment is encoded as its index.
const NOTHING: u8 = 0xfe;
const WHOLE: u8 = 0xff;

impl From<Share> for u8 {
    fn from(share: Share) -> Self {
        match share {
            Share::Nothing => NOTHING,
            Share::Fragment(index) => index,
            Share::Whole => WHOLE,
        }
    }
}

impl TryFrom<u8> for Share {
    type Error = InvalidLayout;

    fn try_from(byte: u8) -> Result<Self, InvalidLayout> {
        match byte {
            NOTHING => Ok(Self::Nothing),
            WHOLE => Ok(Self::Whole),
            0..FRAGMENTS => Ok(Self::Fragment(byte)),
            _ => Err(InvalidLayout(format!("share {byte} is unknown to this release; upgrade Hayloft"))),
        }
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "nothing",
            Self::Fragment(0) => "first half",
            Self::Fragment(PARITY) => "parity",
            Self::Fragment(_) => "second half",
            Self::Whole => "whole block",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Share::{self, Fragment, Nothing, Whole};

    const ALL: [Share; 5] = [Nothing, Fragment(0), Fragment(1), Fragment(2), Whole];

    #[test]
    fn a_join_is_the_least_share_that_covers_both() {
        for (a, b) in ALL.into_iter().flat_map(|a| ALL.map(|b| (a, b))) {
            let least = ALL.into_iter().find(|share| share.covers(a) && share.covers(b));
            assert_eq!(Some(a.join(b)), least, "{a} and {b}");
        }
    }

    #[test]
    fn redundancy_needs_three_distinct_fragments_or_two_whole_copies() {
        assert!(Share::has_spare(&[Fragment(2), Fragment(0), Fragment(1)]));
        assert!(Share::has_spare(&[Whole, Nothing, Whole]));
        assert!(!Share::has_spare(&[Whole, Fragment(0), Nothing]));
        assert!(!Share::has_spare(&[Fragment(0), Fragment(0), Fragment(1)]));
        assert!(!Share::has_spare(&[]));
        assert!(!Share::can_rebuild(&[Fragment(1), Fragment(1), Nothing]));
    }

    #[test]
    fn share_encoding_is_stable() {
        assert_eq!(ALL.map(u8::from), [0xfe, 0, 1, 2, 0xff]);
        assert_eq!(ALL.map(|share| Share::try_from(u8::from(share))), ALL.map(Ok));
        assert!(Share::try_from(3).is_err());
    }
}
