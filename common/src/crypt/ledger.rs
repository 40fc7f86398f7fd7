//! Detects nonce reuse in the simulator. It records every encryption on this thread, and counts those that use the same key and nonce
//! for a different plaintext.
//!
//! A block is recorded once, with its key and an empty nonce, because its segments always use the same sequence of nonces.

use crate::hash::Hash;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// What was recorded since [`start`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub encryptions: u64,
    /// Encryptions that reused a key and nonce for a different plaintext.
    pub reused: u64,
}

#[derive(Default)]
struct Ledger {
    plaintext_hashes: BTreeMap<Hash, Hash>,
    summary: Summary,
}

thread_local!(static LEDGER: RefCell<Option<Ledger>> = const { RefCell::new(None) });

/// Starts an empty ledger for this thread.
pub fn start() {
    LEDGER.set(Some(Ledger::default()));
}

pub fn finish() -> Summary {
    LEDGER.take().map_or_default(|ledger| ledger.summary)
}

pub(super) fn record(key: &[u8], nonce: &[u8], plaintext: &[&[u8]]) {
    if !crate::planted::IS_TEST_BUILD {
        return;
    }
    LEDGER.with_borrow_mut(|ledger| {
        let Some(ledger) = ledger else { return };
        let plaintext_hash = Hash::of(&plaintext.concat());
        let first_hash =
            *ledger.plaintext_hashes.entry(Hash::of(&[key, nonce].concat())).or_insert(plaintext_hash);
        ledger.summary.encryptions += 1;
        ledger.summary.reused += u64::from(first_hash != plaintext_hash);
    });
}
