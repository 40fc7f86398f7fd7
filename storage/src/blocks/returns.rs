//! Compares the bytes that a disk's block files give up with the space that the file system gets back. A snapshot keeps all of it, and btrfs
//! keeps an extent until the last block in it is deleted. It does no I/O.

/// Less than this is within the noise of other writers.
const MIN_BYTES: u64 = 1 << 20;
/// btrfs frees space at its next commit, within 30 seconds. That is this many disk checks, with a margin.
const SETTLING_CHECKS: u32 = 18;

#[derive(Debug, Default)]
pub(super) struct Returns {
    /// The space that the block files took when it was last observed.
    allocated: u64,
    /// The rest of the used space. It grows by what is freed but not returned.
    other: u64,
    /// `other` when space last came back, and the bytes freed and the disk checks since.
    level: u64,
    freed: u64,
    checks: u32,
}

impl Returns {
    /// Takes the used space of the file system, and of the block files.
    pub(super) fn observe(&mut self, used: u64, allocated: u64) {
        self.freed += std::mem::replace(&mut self.allocated, allocated).saturating_sub(allocated);
        // Not `used - allocated`, which is negative on a file system that compresses. Only differences matter.
        self.other = used.wrapping_sub(allocated).wrapping_add(1 << 62);
        if self.unreturned() <= self.freed / 2 {
            (self.level, self.freed, self.checks) = (self.other, 0, 0);
        }
    }

    pub(super) fn count_check(&mut self) {
        self.checks = self.checks.saturating_add(1);
    }

    /// The used space outside the block files, plus a constant.
    pub(super) fn other(&self) -> u64 {
        self.other
    }

    pub(super) fn freed(&self) -> u64 {
        self.freed
    }

    fn unreturned(&self) -> u64 {
        self.other.saturating_sub(self.level).min(self.freed)
    }

    /// The unreturned bytes, if they matter beside the `usable` space. Unless the disk is full, the file system first gets time to return them.
    pub(super) fn missing(&self, usable: u64) -> u64 {
        let is_settled = usable == 0 || self.is_settled();
        Some(self.unreturned()).filter(|bytes| is_settled && *bytes >= MIN_BYTES.max(usable / 2)).unwrap_or(0)
    }

    pub(super) fn is_settled(&self) -> bool {
        self.checks >= SETTLING_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deleted_bytes_that_stay_used_are_missing() {
        let (mut returns, mb) = (Returns::default(), 1 << 20);
        let mut missing = |used: u64, allocated: u64| {
            returns.observe(used * mb, allocated * mb);
            (returns.missing(0) / mb, returns.missing(mb) / mb)
        };
        assert_eq!(missing(900, 800), (0, 0));
        assert_eq!(missing(800, 700), (0, 0), "the space came back");
        assert_eq!(missing(950, 700), (0, 0), "another program wrote");
        assert_eq!(missing(950, 600), (100, 0), "the file system may still return it");
        assert_eq!(missing(960, 500), (200, 0));
        assert_eq!(missing(760, 500), (0, 0), "the snapshot was deleted");
    }
}
