//! Disk health: the state machine that quarantines a failing disk by making it read-only or taking it offline. It does no I/O.
//!
//! ```text
//! Healthy ⇄ Full          the space left (on disk or within the configured capacity) falls to / rises above the reserve
//! Healthy, Full ⇄ ReadOnly   a retirement begins / is cancelled
//! Healthy, Full → ReadOnly   a failed sync; a failed write; a read-only file system; bad sectors in many places
//! any → Failed            missing, or so many consecutive read errors that nothing seems readable
//! any but Failed ⇄ Hanging   I/O stops completing / resumes
//! ```
//!
//! After a fault, `ReadOnly` and `Failed` last until the daemon restarts. After a failed sync the disk cannot be trusted, because data that the kernel
//! still serves from its cache may never have been written. The exception is a disk that was only missing ([`Monitor::is_missing`]), which
//! can be reopened with a new monitor. No state is fatal to the daemon: the blocks of a failed disk are reported as unreadable and
//! fetched again from other nodes.

use hayloft_common::process::is_shortage;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::io;

use crate::limits::{MAX_READ_ERRORS, MAX_UNEXPLAINED_WRITE_ERRORS};

/// Why a disk takes no writes for the rest of this run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "cause", content = "error")]
pub enum ReadOnlyReason {
    Configured,
    SyncFailed(String),
    WriteFailed(String),
    ReadOnlyFileSystem,
    BadSectors,
}

/// The state of one disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum Health {
    /// Allows reads, writes and deletions.
    Healthy,
    /// Allows reads and deletions. Writes resume when there is free space.
    Full,
    /// Reads only, until the daemon is started again.
    ReadOnly { reason: ReadOnlyReason },
    /// Offline until the daemon restarts.
    Failed { reason: String },
    /// Offline until the disk responds again.
    Hanging,
}

impl Health {
    /// Whether new blocks may be written.
    pub fn accepts_writes(&self) -> bool {
        matches!(self, Self::Healthy)
    }

    /// Whether blocks may be deleted.
    pub fn accepts_deletions(&self) -> bool {
        matches!(self, Self::Healthy | Self::Full)
    }

    /// Whether blocks may be read.
    pub fn accepts_reads(&self) -> bool {
        !matches!(self, Self::Failed { .. } | Self::Hanging)
    }

    /// One word, for metrics and tables.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Full => "full",
            Self::ReadOnly { .. } => "read-only",
            Self::Failed { .. } => "failed",
            Self::Hanging => "hanging",
        }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = "until the node is restarted (check the disk first)";
        match self {
            Self::Healthy => write!(f, "healthy"),
            Self::Full => {
                write!(
                    f,
                    "full: free space is below the reserve, or a quota or the configured capacity is reached"
                )
            }
            Self::ReadOnly { reason } => match reason {
                ReadOnlyReason::Configured => write!(f, "read-only: configured"),
                ReadOnlyReason::SyncFailed(e) => write!(f, "read-only {until}: a sync failed: {e}"),
                ReadOnlyReason::WriteFailed(e) => write!(f, "read-only {until}: a write failed: {e}"),
                ReadOnlyReason::BadSectors => {
                    write!(f, "read-only {until}: reads have failed in many places")
                }
                ReadOnlyReason::ReadOnlyFileSystem => {
                    write!(f, "read-only {until}: the file system is read-only")
                }
            },
            Self::Failed { reason } => {
                write!(f, "failed, offline until it is mounted again or the node is restarted: {reason}")
            }
            Self::Hanging => write!(f, "hanging: I/O requests are not completing; check the disk"),
        }
    }
}

/// An event that affects a disk's health.
#[derive(Debug)]
pub enum Event<'a> {
    /// `available` bytes may still be written; `reserve` of them must stay free.
    Space {
        available: u64,
        reserve: u64,
    },
    ReadSucceeded,
    WriteSucceeded,
    ReadFailed(&'a io::Error),
    WriteFailed(&'a io::Error),
    SyncFailed(&'a io::Error),
    /// The directory, or part of it, is missing.
    Missing(String),
    /// The disk cannot be used at all.
    Unusable(String),
    /// The disk has stopped responding.
    Hung,
    Responsive,
    /// It has many bad sectors, and the other disks can take its data.
    WornOut,
    /// Whether the operator wants its data moved away.
    Retiring(bool),
}

/// The state of one disk and what it is derived from.
#[derive(Debug)]
pub struct Monitor {
    health: Health,
    read_errors: u32,
    /// Consecutive write failures that cannot be attributed to the disk.
    unexplained_errors: u32,
    is_hung: bool,
    is_missing: bool,
    pub(super) is_retiring: bool,
    /// Whether a write has failed for lack of space. The disk then stays full, whatever free space it reports, until a trial write succeeds.
    pub(super) needs_trial_write: bool,
}

impl Monitor {
    pub fn new(read_only: bool) -> Self {
        Self {
            health: Health::Healthy,
            is_retiring: read_only,
            read_errors: 0,
            unexplained_errors: 0,
            is_hung: false,
            is_missing: false,
            needs_trial_write: false,
        }
    }

    pub fn health(&self) -> Health {
        match &self.health {
            Health::Failed { .. } => self.health.clone(),
            _ if self.is_hung => Health::Hanging,
            _ if self.is_retiring => Health::ReadOnly { reason: ReadOnlyReason::Configured },
            other => other.clone(),
        }
    }

    /// Whether another read error would take the disk offline.
    pub(super) fn is_about_to_fail(&self) -> bool {
        self.read_errors + 1 >= MAX_READ_ERRORS && !matches!(self.health, Health::Failed { .. })
    }

    /// Whether the disk failed because its directory is missing. It can be reopened once the directory is back.
    pub fn is_missing(&self) -> bool {
        self.is_missing
    }

    /// Applies an event. Returns the new state if it is a different variant.
    pub fn apply(&mut self, event: Event<'_>) -> Option<Health> {
        let before = self.health().label();
        match event {
            Event::Hung => self.is_hung = true,
            Event::Responsive => self.is_hung = false,
            Event::Retiring(is_retiring) => self.is_retiring = is_retiring,
            Event::Missing(_) => self.is_missing |= !matches!(self.health, Health::Failed { .. }),
            _ => {}
        }
        match (self.next(event), &self.health) {
            // `Failed` is final, and `ReadOnly` can only become `Failed`.
            (Some(next @ Health::Failed { .. }), Health::ReadOnly { .. })
            | (Some(next), Health::Healthy | Health::Full | Health::Hanging) => self.health = next,
            _ => {}
        }
        (before != self.health().label()).then(|| self.health())
    }

    fn next(&mut self, event: Event<'_>) -> Option<Health> {
        match event {
            Event::Space { available, reserve } if available <= reserve || self.needs_trial_write => {
                Some(Health::Full)
            }
            Event::Space { .. } => Some(Health::Healthy),
            Event::ReadFailed(error) | Event::WriteFailed(error) if is_shortage(error) => None,
            // A directory that could not be opened was not synced at all. A sync that runs out of memory may have dropped data.
            Event::SyncFailed(error) if is_shortage(error) && error.kind() != io::ErrorKind::OutOfMemory => {
                None
            }
            Event::ReadSucceeded => {
                self.read_errors = 0;
                None
            }
            Event::WriteSucceeded => {
                self.unexplained_errors = 0;
                None
            }
            Event::ReadFailed(error) => {
                self.read_errors += 1;
                (self.read_errors >= MAX_READ_ERRORS).then(|| Health::Failed {
                    reason: format!("{} consecutive read errors, most recently: {error}", self.read_errors),
                })
            }
            Event::WriteFailed(error) => Some(match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    self.needs_trial_write = true;
                    Health::Full
                }
                io::ErrorKind::ReadOnlyFilesystem => {
                    Health::ReadOnly { reason: ReadOnlyReason::ReadOnlyFileSystem }
                }
                _ => {
                    self.unexplained_errors += 1;
                    if !is_disk_error(error) && self.unexplained_errors < MAX_UNEXPLAINED_WRITE_ERRORS {
                        return None;
                    }
                    Health::ReadOnly { reason: ReadOnlyReason::WriteFailed(error.to_string()) }
                }
            }),
            Event::SyncFailed(error) => {
                Some(Health::ReadOnly { reason: ReadOnlyReason::SyncFailed(error.to_string()) })
            }
            Event::Missing(reason) | Event::Unusable(reason) => Some(Health::Failed { reason }),
            Event::WornOut => Some(Health::ReadOnly { reason: ReadOnlyReason::BadSectors }),
            Event::Hung | Event::Responsive | Event::Retiring(_) => None,
        }
    }
}

/// Whether a write error indicates a disk fault. Other errors have an unknown cause, and may be transient.
fn is_disk_error(error: &io::Error) -> bool {
    use rustix::io::Errno;
    // An error without an errno comes from a test or a library, not from the operating system.
    let Some(number) = error.raw_os_error() else { return true };
    [Errno::IO, Errno::NXIO, Errno::NODEV, Errno::STALE].iter().any(|errno| errno.raw_os_error() == number)
}

/// The errors of one disk since it was opened.
#[derive(Default)]
pub(super) struct Faults {
    /// Where reads have failed. Clients retry, so each place counts once.
    pub(super) places: BTreeSet<(String, u64)>,
    /// The number of errors that the disk's record lacks, and the last of them.
    pub(super) unrecorded: Option<(u64, String)>,
}

/// Applies an event and logs any state change. Disk health is logged only here.
pub(super) fn record_event(name: &str, monitor: &mut Monitor, event: Event<'_>) {
    match monitor.apply(event) {
        Some(Health::Healthy) => tracing::info!(disk = name, "data disk is writable again"),
        Some(state @ Health::Full) => tracing::warn!(disk = name, %state, "data disk accepts no new blocks"),
        Some(Health::ReadOnly { .. }) if monitor.is_retiring => {
            tracing::info!(disk = name, "data disk is being retired");
        }
        Some(state) => tracing::error!(disk = name, %state, "data disk is offline"),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_recovers_and_a_failed_sync_does_not() {
        let mut monitor = Monitor::new(false);
        assert_eq!(monitor.apply(Event::Space { available: 10, reserve: 5 }), None);
        assert_eq!(
            monitor.apply(Event::WriteFailed(&io::ErrorKind::StorageFull.into())).unwrap().label(),
            "full"
        );
        assert!(monitor.health().accepts_deletions() && !monitor.health().accepts_writes());
        assert_eq!(monitor.apply(Event::Space { available: 10, reserve: 5 }), None);
        monitor.needs_trial_write = false;
        assert_eq!(monitor.apply(Event::Space { available: 10, reserve: 5 }), Some(Health::Healthy));
        let changed = monitor.apply(Event::SyncFailed(&io::ErrorKind::Other.into())).unwrap();
        assert_eq!(changed.label(), "read-only");
        assert_eq!(monitor.apply(Event::Space { available: 10, reserve: 5 }), None);
        assert!(!monitor.health().accepts_writes() && monitor.health().accepts_reads());
    }

    #[test]
    fn a_shortage_of_descriptors_is_never_the_fault_of_a_disk() {
        let (mut monitor, error) = (Monitor::new(false), rustix::io::Errno::MFILE.into());
        for event in [Event::ReadFailed, Event::WriteFailed, Event::SyncFailed] {
            assert!((0..1000).all(|_| monitor.apply(event(&error)).is_none()));
        }
    }

    #[test]
    fn only_repeated_unexplained_write_errors_make_a_disk_read_only() {
        let unexplained = io::Error::from_raw_os_error(rustix::io::Errno::INVAL.raw_os_error());
        let io_error = io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error());
        let mut monitor = Monitor::new(false);
        for _ in 1..MAX_UNEXPLAINED_WRITE_ERRORS {
            assert_eq!(monitor.apply(Event::WriteFailed(&unexplained)), None);
        }
        monitor.apply(Event::WriteSucceeded);
        assert_eq!(monitor.apply(Event::WriteFailed(&unexplained)), None);
        assert_eq!(monitor.apply(Event::WriteFailed(&io_error)).unwrap().label(), "read-only");
        let mut monitor = Monitor::new(false);
        let last = (0..MAX_UNEXPLAINED_WRITE_ERRORS)
            .filter_map(|_| monitor.apply(Event::WriteFailed(&unexplained)))
            .last();
        assert_eq!(last.unwrap().label(), "read-only");
    }

    #[test]
    fn a_hung_disk_regains_its_state_when_it_responds() {
        let mut monitor = Monitor::new(true);
        assert_eq!(monitor.apply(Event::Hung), Some(Health::Hanging));
        assert_eq!(monitor.apply(Event::Hung), None);
        assert!(!monitor.health().accepts_reads());
        assert_eq!(monitor.apply(Event::Responsive).unwrap().label(), "read-only");
        assert_eq!(monitor.apply(Event::Missing("x".into())).unwrap().label(), "failed");
        assert!(monitor.is_missing());
        assert_eq!(monitor.apply(Event::Hung), None);
        let mut failing = Monitor::new(false);
        failing.apply(Event::Unusable("y".into()));
        failing.apply(Event::Missing("x".into()));
        assert!(!failing.is_missing(), "a faulty disk must not be reopened");
    }

    #[test]
    fn read_errors_in_a_row_quarantine_a_disk() {
        let mut monitor = Monitor::new(true);
        for _ in 1..MAX_READ_ERRORS {
            assert_eq!(monitor.apply(Event::ReadFailed(&io::ErrorKind::Other.into())), None);
        }
        monitor.apply(Event::ReadSucceeded);
        for _ in 1..MAX_READ_ERRORS {
            assert_eq!(monitor.apply(Event::ReadFailed(&io::ErrorKind::Other.into())), None);
        }
        let changed = monitor.apply(Event::ReadFailed(&io::ErrorKind::Other.into())).unwrap();
        assert_eq!(changed.label(), "failed");
        assert_eq!(monitor.apply(Event::SyncFailed(&io::ErrorKind::Other.into())), None);
        assert!(!monitor.health().accepts_reads());
    }
}
