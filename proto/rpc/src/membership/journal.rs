//! The journal: a log of the latest facts that a member knows about each storage node, in order of arrival. In a large cluster, gossip sends a peer
//! only the entries after the position that the peer has read (sparse gossip).

use crate::message;
use crate::message::membership::{Forgotten, PeerInfo};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Acks, Progress};
use std::collections::BTreeMap;

/// One fact about one node. It replaces the earlier fact of the same kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Peer(PeerInfo),
    Progress(NodeId, Progress),
    Forgotten(NodeId, u64),
}

impl Entry {
    fn key(&self) -> (NodeId, u8) {
        match self {
            Self::Peer(info) => (info.id, 0),
            Self::Progress(node, _) => (*node, 1),
            Self::Forgotten(node, _) => (*node, 2),
        }
    }

    fn fingerprint(&self) -> u64 {
        let encoded = match self {
            Self::Peer(info) => message::encode(info),
            Self::Progress(node, progress) => message::encode(&(node, progress)),
            Self::Forgotten(node, counter) => message::encode(&(node, counter)),
        };
        read_be_u64(&Hash::of(&encoded).0[..8])
    }
}

/// Entries in their wire format.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Entries {
    pub(super) peers: Vec<PeerInfo>,
    pub(super) progress: Acks,
    pub(super) forgotten: Forgotten,
}

impl Entries {
    fn collect<'a>(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut all = Self::default();
        for entry in entries {
            match entry {
                Entry::Peer(info) => all.peers.push(info.clone()),
                Entry::Progress(node, progress) => all.progress.extend([(*node, *progress)]),
                Entry::Forgotten(node, counter) => all.forgotten.extend([(*node, *counter)]),
            }
        }
        all
    }
}

/// Holds at most three entries for each node. Positions start at 1.
#[derive(Default)]
pub(super) struct Journal {
    entries: BTreeMap<u64, Entry>,
    positions: BTreeMap<(NodeId, u8), u64>,
    head: u64,
    digest: u64,
}

impl Journal {
    pub(super) fn record(&mut self, entry: Entry) {
        if let Some(position) = self.positions.get(&entry.key()) {
            if self.entries.get(position) == Some(&entry) {
                return;
            }
            self.digest ^= self.entries.remove(position).map_or(0, |old| old.fingerprint());
        }
        self.head += 1;
        self.digest ^= entry.fingerprint();
        self.positions.insert(entry.key(), self.head);
        self.entries.insert(self.head, entry);
    }

    pub(super) fn retain_signed(&mut self) {
        self.entries.retain(|_, entry| {
            let is_signed = match entry {
                Entry::Peer(info) => info.signature.is_some(),
                Entry::Progress(_, progress) => progress.signature.is_some(),
                Entry::Forgotten(..) => false,
            };
            if !is_signed {
                self.digest ^= entry.fingerprint();
                self.positions.remove(&entry.key());
            }
            is_signed
        });
    }

    /// The position of the latest entry.
    pub(super) fn head(&self) -> u64 {
        self.head
    }

    /// An order-independent hash of the entries.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn after(&self, position: u64) -> Entries {
        Entries::collect(self.entries.range(position.saturating_add(1)..).map(|(_, entry)| entry))
    }

    pub(super) fn entries_for_node(&self, node: NodeId) -> Entries {
        let positions = self.positions.range((node, 0)..=(node, u8::MAX));
        Entries::collect(positions.filter_map(|(_, position)| self.entries.get(position)))
    }
}

/// A position in a peer's journal. Sparse gossip sends it in the `known` field of an exchange, where full gossip sends a digest. The receiver tells
/// the two apart by their length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// Identifies the responder's journal. It changes at each start.
    pub(super) journal: u64,
    /// In a request, how far the caller has read that journal. In a reply, its head.
    pub(super) position: u64,
    /// The digest of the sender's own journal.
    pub(super) digest: u64,
    /// In a request: the caller reaches the responder only through a bridge.
    pub(super) is_bridged: bool,
}

impl Cursor {
    /// The position that asks only for the responder's entries about itself.
    pub(super) const OWN_ENTRIES: u64 = u64::MAX;
    const LENGTH: usize = 25;

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [self.journal, self.position, self.digest];
        numbers.into_iter().flat_map(u64::to_be_bytes).chain([u8::from(self.is_bridged)]).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::LENGTH] = bytes.try_into().ok()?;
        Some(Self {
            journal: read_be_u64(&bytes[..8]),
            position: read_be_u64(&bytes[8..16]),
            digest: read_be_u64(&bytes[16..24]),
            is_bridged: bytes[24] != 0,
        })
    }
}

/// Reads up to eight big-endian bytes.
fn read_be_u64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |high, byte| (high << 8) | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(node: u8, seq: u64) -> Entry {
        Entry::Progress(NodeId([node; 32]), Progress { seq, ..Progress::default() })
    }

    fn journal(entries: impl IntoIterator<Item = Entry>) -> Journal {
        let mut journal = Journal::default();
        for entry in entries {
            journal.record(entry);
        }
        journal
    }

    #[test]
    fn only_the_latest_state_of_a_changed_entry_is_sent() {
        let mut journal = journal((0..200).map(|node| progress(node, 1)));
        let read = journal.head();
        journal.record(progress(5, 1));
        assert_eq!(journal.after(read), Entries::default());
        journal.record(progress(7, 2));
        journal.record(progress(7, 3));
        let changed = Entries::collect([progress(7, 3)].iter());
        assert_eq!(journal.after(read), changed);
        assert_eq!(journal.entries_for_node(NodeId([7; 32])), changed);
        assert_eq!(journal.after(0).progress.len(), 200);
        assert_eq!(journal.after(u64::MAX), Entries::default());
    }

    #[test]
    fn the_digest_depends_on_the_entries_and_not_on_their_history() {
        let forgotten = Entry::Forgotten(NodeId([1; 32]), 1);
        let direct = journal([progress(1, 2), progress(2, 1), forgotten.clone()]);
        let with_history = journal([forgotten, progress(2, 1), progress(1, 1), progress(1, 2)]);
        assert_eq!(direct.digest(), with_history.digest());
        assert_ne!(direct.digest(), journal([progress(1, 2), progress(2, 1)]).digest());
    }

    #[test]
    fn a_cursor_survives_encoding_and_a_digest_is_not_a_cursor() {
        let cursor = Cursor { journal: u64::MAX - 1, position: 258, digest: 1 << 63, is_bridged: true };
        assert_eq!(Cursor::decode(&cursor.encode()), Some(cursor));
        assert_eq!(Cursor::decode(&[0; 32]), None);
        assert_eq!(Cursor::decode(&[]), None);
    }
}
