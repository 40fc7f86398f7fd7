//! Searches network traffic and disks for known byte patterns, to detect plaintext that leaks from an encrypted cluster.

use memchr::memmem::Finder;
use std::collections::BTreeSet;

/// A byte pattern to search for, with its name in reports. Several patterns may share a name.
pub(super) type Needle = (&'static str, Vec<u8>);

pub(super) struct Scanner {
    needles: Vec<(&'static str, Finder<'static>)>,
    longest: usize,
    /// The names of the needles that were found so far.
    pub(super) found: BTreeSet<&'static str>,
}

impl Scanner {
    pub(super) fn new(needles: &[Needle]) -> Self {
        Self {
            needles: needles.iter().map(|(name, bytes)| (*name, Finder::new(bytes).into_owned())).collect(),
            longest: needles.iter().map(|(_, bytes)| bytes.len()).max().unwrap_or_default(),
            found: BTreeSet::new(),
        }
    }

    pub(super) fn scan(&mut self, bytes: &[u8]) {
        for (name, finder) in &self.needles {
            if finder.find(bytes).is_some() {
                self.found.insert(*name);
            }
        }
    }

    /// Scans the next bytes of a stream. `tail` keeps the end of the stream, because a needle may span several writes.
    pub(super) fn scan_stream(&mut self, tail: &mut Vec<u8>, bytes: &[u8]) {
        tail.extend_from_slice(bytes);
        self.scan(tail);
        let scanned = tail.len().saturating_sub(self.longest);
        tail.drain(..scanned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_needle_is_found_however_the_stream_is_cut() {
        let stream = b"a long haystack with a needle in it";
        for size in 1..=stream.len() {
            let mut scanner = Scanner::new(&[("present", b"needle".to_vec()), ("absent", b"pin".to_vec())]);
            let mut tail = Vec::new();
            for piece in stream.chunks(size) {
                scanner.scan_stream(&mut tail, piece);
            }
            assert_eq!(scanner.found, BTreeSet::from(["present"]), "pieces of {size} bytes");
        }
    }
}
