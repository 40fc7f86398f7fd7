//! The reserve file, which holds the space that deleting needs, and the free space that writes have really found.
//!
//! `statvfs` does not show btrfs and user quotas, or the full branch of a pool. When a write fails for lack of space, the node removes the
//! file and has a *hidden limit*: its free space is what a trial file could allocate, less what was written since. The space budget divides
//! that as it divides any other. The limit is forgotten once a trial finds ample space, and the file is then made again.
//!
//! The file is removed rather than truncated, because btrfs refuses a truncation at a quota.

mod watched;

use crate::budget::{Budget, Priority, reserve_of};
use crate::disk::{Access, Disk, DiskFile, RealDisk, Space};
use parking_lot::RwLock;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The file's name in `metadata_dir`.
pub const FILE: &str = "reserve";
const MIB: u64 = 1 << 20;
/// The space for the records of deletions is this fraction of the stored blocks, within these bounds.
const RECORDS_DIVISOR: u64 = 32;
const RECORDS_BYTES: (u64, u64) = (2 * MIB, 64 * MIB);
/// It is also at most this fraction of a host's limit.
const HOST_DIVISOR: u64 = 16;
const MAX_WORKING_BYTES: u64 = 192 * MIB;
/// The unit of the file's size, and the free space that a trial leaves alone.
const UNIT: u64 = 256 << 10;
/// With less usable space, the file holds no working space.
const PLENTY: u64 = 32 * MIB;
const MAX_GROWTH: u64 = 16 * MIB;
const TRIAL_STEPS: u64 = 32;
/// A trial halves a step that fails, down to this size. What it rounds off would be missing from the space for deletions.
const MIN_TRIAL_STEP: u64 = UNIT / 4;
/// Trials follow every check for this many after the last write or refusal. Then their intervals double, so that an idle disk can sleep.
const EAGER_CHECKS: u64 = 32;
const NO_LIMIT: u64 = u64::MAX;

/// What determines the size of the file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Needs {
    /// The bytes of blocks whose deletion it must be able to record.
    pub(crate) stored: u64,
    /// The metadata engine's unflushed rows and its largest compaction.
    pub(crate) working: u64,
    /// The host's limit, and the space that is left below it.
    pub(crate) host: Option<(u64, u64)>,
}

/// The reserve file and the hidden limit of one file system.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    path: String,
    file_system: Option<u64>,
    /// Exclusive while the file or a trial changes. Under a hidden limit writes share it, because a trial takes all free space.
    gate: RwLock<()>,
    held: AtomicU64,
    records: AtomicU64,
    /// The free space below the hidden limit, or [`NO_LIMIT`].
    remaining: AtomicU64,
    /// The file was missing at the start, so the last run may have ended at a hidden limit.
    is_untested: AtomicBool,
    was_short: AtomicBool,
    idle_checks: AtomicU64,
}

impl std::fmt::Debug for Reserve {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the reserve of {}", self.disk.name())
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

impl Reserve {
    /// Takes over the file at `path`, if there is one. Like all functions that change the file, it blocks its thread.
    pub(crate) fn open(disk: Arc<dyn Disk>, path: &str) -> Arc<Self> {
        let held = disk.open(path, Access::Read).and_then(|file| file.allocated_bytes()).unwrap_or(0);
        Arc::new(Self {
            path: path.to_owned(),
            file_system: disk.file_system().ok().flatten(),
            gate: RwLock::default(),
            held: held.into(),
            records: RECORDS_BYTES.0.into(),
            remaining: NO_LIMIT.into(),
            is_untested: (held == 0).into(),
            was_short: false.into(),
            idle_checks: 0.into(),
            disk,
        })
    }

    /// Whether `disk` is subject to the same limits. Another subvolume or dataset may have its own quota.
    pub(crate) fn covers(&self, disk: &dyn Disk) -> bool {
        self.file_system.is_some() && disk.file_system().is_ok_and(|found| found == self.file_system)
    }

    pub(crate) fn held_bytes(&self) -> u64 {
        self.held.load(Relaxed)
    }

    pub(crate) fn has_hidden_limit(&self) -> bool {
        self.remaining.load(Relaxed) != NO_LIMIT
    }

    /// Whether the file system has run out of space since the start.
    pub(crate) fn was_short(&self) -> bool {
        self.was_short.load(Relaxed)
    }

    /// Scales a budget to the file, which is all the space that a hidden limit leaves.
    pub(crate) fn scale(&self, budget: &Budget) {
        budget.set_reserve_file(self.records.load(Relaxed), self.has_hidden_limit());
    }

    /// Counts bytes that were written. With none, it records only that the disk is in use.
    pub(crate) fn consume(&self, bytes: u64) {
        self.idle_checks.store(0, Relaxed);
        let lower = |remaining: u64| (remaining != NO_LIMIT).then(|| remaining.saturating_sub(bytes));
        // The update fails if there is no limit to count against.
        let _ = self.remaining.try_update(Relaxed, Relaxed, lower);
    }

    /// Whether the last trial may be long ago.
    pub(crate) fn is_stale(&self) -> bool {
        self.has_hidden_limit() && self.idle_checks.load(Relaxed) > EAGER_CHECKS
    }

    /// Whether this check may write to the disk.
    pub(crate) fn is_trial_due(&self) -> bool {
        let checks = self.idle_checks.load(Relaxed);
        checks <= EAGER_CHECKS || checks.is_power_of_two()
    }

    /// The used space stays as it is, so the size becomes that of the limit.
    fn limit(&self, space: Space) -> Space {
        let available = space.available.min(self.remaining.load(Relaxed));
        Space { available, total: space.total.saturating_sub(space.available - available) }
    }

    /// Releases the file after a write has failed, and assumes that nothing else is free until the next trial.
    pub(crate) fn suspect_limit(&self) {
        let _guard = self.gate.write();
        self.idle_checks.store(0, Relaxed);
        let released = self.release();
        self.remaining.fetch_min(if released > 0 { released } else { self.deletions_only() }, Relaxed);
    }

    fn report_shortage(&self) {
        self.was_short.store(true, Relaxed);
        self.suspect_limit();
    }

    /// An amount of free space at which the budget admits deletions, but no new data.
    fn deletions_only(&self) -> u64 {
        self.records.load(Relaxed) / 2
    }

    /// Removes the file, and returns its size.
    fn release(&self) -> u64 {
        if self.held_bytes() == 0 {
            return 0;
        }
        match self.disk.remove(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(disk = self.disk.name(), %error, "cannot remove the reserve file");
                0
            }
            _ => self.held.swap(0, Relaxed),
        }
    }

    /// Releases the file if the file system refuses a small write, so that the metadata engine can open. Returns whether it refused.
    pub(crate) fn release_if_short(&self) -> bool {
        let is_short = self.try_allocating(MIB).map_or_else(|error| is_out_of_space(&error), |got| got < MIB);
        if is_short {
            self.report_shortage();
        }
        is_short
    }

    /// The periodic check: repeats the trial, or resizes the file. `pause` runs a trial while other writers of the file system wait.
    pub(crate) fn maintain(&self, needs: Needs, budget: &Budget, pause: impl FnOnce(&mut dyn FnMut())) {
        let records = (needs.stored / RECORDS_DIVISOR).clamp(RECORDS_BYTES.0, RECORDS_BYTES.1);
        let records = records.min(needs.host.map_or(u64::MAX, |(limit, _)| limit / HOST_DIVISOR));
        let (records, working) =
            (records.max(1).next_multiple_of(UNIT), needs.working.min(MAX_WORKING_BYTES));
        if !self.has_hidden_limit() {
            self.records.store(records, Relaxed);
        }
        self.idle_checks.fetch_add(1, Relaxed);
        if self.is_untested.swap(false, Relaxed) || self.has_hidden_limit() && self.is_trial_due() {
            pause(&mut || self.measure(2 * (records + working) + 4 * MIB));
        }
        self.scale(budget);
        if self.has_hidden_limit() {
            return;
        }
        match self.resize(records, working, needs.host, budget) {
            Ok(()) => {}
            Err(error) if is_out_of_space(&error) => self.report_shortage(),
            Err(error) => tracing::debug!(disk = self.disk.name(), %error, "cannot resize the reserve file"),
        }
    }

    /// Finds the hidden limit by a trial, or that there is none within `ample` bytes.
    fn measure(&self, ample: u64) {
        let _guard = self.gate.write();
        let Ok(space) = self.disk.space() else { return };
        let goal = ample.min(space.available.saturating_sub(UNIT));
        let before = self.remaining.load(Relaxed);
        let remaining = match self.try_allocating(goal) {
            Ok(got) if got == goal => NO_LIMIT,
            Ok(got) => got,
            // A pool may refuse new files while it still extends the existing ones, such as the journal.
            Err(error) if is_out_of_space(&error) => before.min(self.deletions_only()),
            Err(error) => return tracing::debug!(disk = self.disk.name(), %error, "a trial write failed"),
        };
        self.remaining.store(remaining, Relaxed);
        if remaining != NO_LIMIT && !self.was_short.swap(true, Relaxed) {
            tracing::warn!(
                disk = self.disk.name(),
                remaining,
                "a quota or a full pool limits the free space"
            );
        }
    }

    /// How many of `goal` bytes a temporary file can allocate.
    fn try_allocating(&self, goal: u64) -> io::Result<u64> {
        if goal == 0 {
            return Ok(0);
        }
        let path = format!("{}.trial", self.path);
        // A crash may have left one.
        let _ = self.disk.remove(&path);
        let file = self.disk.create(&path)?;
        let (mut got, mut step, mut result) =
            (0, goal.div_ceil(TRIAL_STEPS).next_multiple_of(MIN_TRIAL_STEP), Ok(()));
        while got < goal && result.is_ok() {
            let end = goal.min(got + step);
            match allocate(&*file, got..end) {
                Ok(()) => got = end,
                Err(error) if is_out_of_space(&error) && step > MIN_TRIAL_STEP => {
                    step = (step / 2).next_multiple_of(MIN_TRIAL_STEP);
                }
                Err(error) => result = Err(error),
            }
        }
        drop(file);
        self.disk.remove(&path)?;
        match result {
            Err(error) if !is_out_of_space(&error) => Err(error),
            _ => Ok(got),
        }
    }

    /// The file includes the working space only while space is plentiful. Later the budget keeps that free, where the engine can use it.
    fn resize(
        &self,
        records: u64,
        working: u64,
        host: Option<(u64, u64)>,
        budget: &Budget,
    ) -> io::Result<()> {
        let _guard = self.gate.write();
        let (free, held) = (self.disk.space()?.available, self.held_bytes());
        if budget.allowance(Priority::Deletion, free) < UNIT {
            self.was_short.store(true, Relaxed);
            self.release();
            return Ok(());
        }
        let usable = budget.allowance(Priority::NewData, free).min(host.map_or(u64::MAX, |(_, free)| free));
        let is_plentiful = usable.saturating_add(held) > records + 2 * working + PLENTY;
        let size = records + if is_plentiful { working / MIB * MIB } else { 0 };
        let released =
            if held > if is_plentiful { 2 * size } else { size + MIB } { self.release() } else { 0 };
        let held = self.held_bytes();
        let end = size.min(held + MAX_GROWTH.max(released));
        // Growth takes at most half of what new data has left.
        let is_affordable = end.saturating_sub(held) <= released.max(usable / 2);
        if end <= held + held / 8 || !is_affordable || released == 0 && !self.is_trial_due() {
            return Ok(());
        }
        let file = match self.disk.open(&self.path, Access::Write) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.disk.create(&self.path),
            opened => opened,
        }?;
        let result = allocate(&*file, file.allocated_bytes()?.min(end)..end);
        // After a failure, a part may be allocated, so there is a file to release.
        self.held.store(if result.is_ok() { end } else { held.max(1) }, Relaxed);
        result
    }
}

/// Makes a range at the end of a file take space. ZFS reports success without allocating, and stores no zeros, so it gets random bytes.
fn allocate(file: &dyn DiskFile, range: Range<u64>) -> io::Result<()> {
    match file.allocate(range.clone()) {
        Ok(()) if file.allocated_bytes()? >= range.end => return Ok(()),
        Err(error) if is_out_of_space(&error) => return Err(error),
        _ => {}
    }
    let mut random = blake3::Hasher::new().update(&range.start.to_le_bytes()).finalize_xof();
    let mut buffer = vec![0; UNIT as usize];
    for offset in range.clone().step_by(buffer.len()) {
        let part = &mut buffer[..UNIT.min(range.end - offset) as usize];
        random.fill(part);
        file.write_at(part, offset)?;
    }
    file.sync()
}

/// The budget's reserve for the file system of `dir`. A directory that is not there yet will be made on that of its nearest ancestor.
pub(crate) fn budget_reserve_at(dir: &Path) -> Option<u64> {
    dir.ancestors().find_map(|path| RealDisk::new(path).space().ok()).map(|space| reserve_of(space.total))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    struct Fixture {
        disk: MemoryDisk,
        reserve: Arc<Reserve>,
        watched: Arc<dyn Disk>,
        budget: Budget,
    }

    impl Fixture {
        fn on(disk: MemoryDisk) -> Self {
            let reserve = Reserve::open(Arc::new(disk.clone()), FILE);
            let watched = reserve.watch(Arc::new(disk.clone()));
            let fixture = Self { disk, reserve, watched, budget: Budget::new(8 * MIB) };
            fixture.check();
            fixture
        }

        fn check(&self) {
            self.reserve.maintain(Needs::default(), &self.budget, |trial| trial());
        }

        fn allowance(&self, priority: Priority) -> u64 {
            self.budget.allowance(priority, self.watched.space().unwrap().available)
        }
    }

    fn at_quota() -> Fixture {
        let disk = MemoryDisk::new("d");
        disk.set_quota(Some(12 * MIB));
        let fixture = Fixture::on(disk);
        assert_eq!(fixture.disk.used(), 2 * MIB);
        assert!(fixture.watched.create("data").unwrap().write_at(&vec![1; 11 << 20], 0).is_err());
        fixture
    }

    #[test]
    fn a_hidden_limit_leaves_space_for_deletions_also_after_a_restart() {
        let first = at_quota();
        first.check();
        for fixture in [&first, &Fixture::on(first.disk.clone())] {
            assert_eq!(fixture.watched.space().unwrap(), Space { total: 12 * MIB, available: 2 * MIB });
            assert_eq!(fixture.allowance(Priority::NewData), 0);
            assert!(fixture.allowance(Priority::Deletion) > MIB);
        }
        first.watched.remove("data").unwrap();
        first.check();
        assert!(first.allowance(Priority::NewData) > 12 * MIB && first.disk.files() == [FILE]);
    }

    #[test]
    fn deletions_work_after_a_compaction_has_taken_all_that_it_may() {
        // The working space determines the size of a trial's first step.
        for working in [0, 1, 3 * MIB, 64 * MIB] {
            let (fixture, needs) = (at_quota(), Needs { working, ..Needs::default() });
            let check = || fixture.reserve.maintain(needs, &fixture.budget, |trial| trial());
            check();
            let copies = vec![1; fixture.allowance(Priority::Compaction) as usize];
            assert!(copies.len() as u64 >= MIB, "{working}");
            fixture.watched.create("copies").unwrap().write_at(&copies, 0).unwrap();
            check();
            assert!(fixture.allowance(Priority::Deletion) >= UNIT / 2, "{working}");
        }
    }

    #[test]
    fn an_idle_disk_at_its_quota_gets_ever_fewer_trials() {
        let fixture = at_quota();
        let has_trial = || {
            let before = fixture.disk.operations();
            fixture.check();
            fixture.disk.operations() > before
        };
        assert!((0..10_000).filter(|_| has_trial()).count() < 45);
        assert!(fixture.reserve.is_stale());
        fixture.reserve.consume(0);
        assert!(has_trial());
    }

    #[test]
    fn the_file_is_released_when_other_files_take_the_rest() {
        let disk = MemoryDisk::new("d");
        disk.set_capacity(40 * MIB);
        let fixture = Fixture::on(disk);
        fixture.disk.set_other_bytes(38 * MIB);
        for _ in 0..3 {
            fixture.check();
            assert!(fixture.allowance(Priority::Deletion) > MIB && fixture.allowance(Priority::NewData) == 0);
        }
    }

    #[test]
    fn a_real_file_takes_its_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(dir.path()));
        let needs = Needs { stored: 96 * MIB, working: MIB, host: None };
        Reserve::open(disk.clone(), FILE).maintain(needs, &Budget::new(0), |trial| trial());
        assert!(Reserve::open(disk, FILE).held_bytes() >= 4 * MIB);
    }
}
