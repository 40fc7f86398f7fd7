//! Marks the writes of a restore in their writer numbers, so that a row shows which restore has written it (`common/docs/restore.md`).
//!
//! From the top, a marked number has a constant of 10 bits, the restore's ID of 24 bits, and one bit for [`RestoreMark::replaces`]. The rest
//! stays random. Any later write replaces the mark, and no stored format changes.

use std::fmt;
use std::str::FromStr;

const CONSTANT: u64 = 0x2d3;
const ID_BITS: u32 = 24;
const RANDOM_BITS: u32 = 29;
const CONSTANT_SHIFT: u32 = RANDOM_BITS + 1 + ID_BITS;

/// Identifies a restore. It is written as six hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RestoreId(u32);

#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not the ID of a restore: copy its six digits from the restore's output, or from `hayloft events`"
)]
pub struct InvalidRestoreId(String);

impl RestoreId {
    pub fn new(random: u64) -> Self {
        Self(random as u32 & ((1 << ID_BITS) - 1))
    }

    pub fn number(self) -> u64 {
        Self::new(self.0.into()).0.into()
    }
}

impl fmt::Display for RestoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:06x}", self.0)
    }
}

impl FromStr for RestoreId {
    type Err = InvalidRestoreId;

    fn from_str(text: &str) -> Result<Self, InvalidRestoreId> {
        let is_valid = text.len() == 6 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u32::from_str_radix(text, 16).ok().filter(|_| is_valid);
        number.map(Self).ok_or_else(|| InvalidRestoreId(text.to_owned()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreMark {
    pub id: RestoreId,
    /// The write has replaced or deleted something. Otherwise it is undone by a deletion, which needs no recovery point.
    pub replaces: bool,
}

impl RestoreMark {
    pub fn of(writer: u64) -> Option<Self> {
        let bits = writer >> RANDOM_BITS;
        (writer >> CONSTANT_SHIFT == CONSTANT)
            .then(|| Self { id: RestoreId::new(bits >> 1), replaces: bits & 1 == 1 })
    }

    pub fn embed_in(self, random: u64) -> u64 {
        let bits = self.id.number() << 1 | u64::from(self.replaces);
        CONSTANT << CONSTANT_SHIFT | bits << RANDOM_BITS | random & ((1 << RANDOM_BITS) - 1)
    }

    /// Turns a random number into one without a mark.
    pub fn avoid(random: u64) -> u64 {
        if Self::of(random).is_some() { random ^ 1 << 63 } else { random }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_mark_is_found_only_where_it_was_embedded(random: u64, id: u64, replaces: bool) {
            let mark = RestoreMark { id: RestoreId::new(id), replaces };
            let writer = mark.embed_in(random);
            prop_assert_eq!(RestoreMark::of(writer), Some(mark));
            prop_assert_eq!(writer & 1, random & 1);
            prop_assert_eq!(RestoreMark::of(RestoreMark::avoid(writer)), None);
            prop_assert_eq!(mark.id.to_string().parse::<RestoreId>().unwrap(), mark.id);
        }
    }
}
