//! Simulates the file in which a host keeps its roster, the signed list of cluster members. The file survives simulated crashes, writes replace it
//! atomically, and tests can inject write faults.

use async_trait::async_trait;
use hayloft_common::env::Env;
use hayloft_proto::roster::file::{RosterFileError, RosterStore, SavedRoster};
use hayloft_proto::roster::{Roster, RosterError};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const WRITE_TIME: Duration = Duration::from_millis(5);

/// A fault to inject into writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteFault {
    Slow(Duration),
    /// The write fails, and the file keeps its old content.
    FailsBefore,
    /// The write reports failure although the file has the new content, as when the directory's fsync fails.
    FailsAfter,
}

/// The point in a write at which an observer is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WritePhase {
    BeforeWrite,
    AfterWrite,
}

type Observer = Arc<dyn Fn(&Roster, WritePhase) + Send + Sync>;

#[derive(Default)]
struct State {
    content: Option<Vec<u8>>,
    fault: Option<WriteFault>,
    observers: Vec<Observer>,
    /// The sequence numbers of the last save that started and the last save that was written.
    started: u64,
    written: u64,
}

/// One host's simulated roster file. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct RosterDisk(Arc<Mutex<State>>);

impl RosterDisk {
    pub(crate) fn load(&self) -> Result<Option<SavedRoster>, RosterError> {
        self.0.lock().content.as_deref().map(SavedRoster::decode).transpose()
    }

    /// Writes the file while no daemon runs, as `hayloft init` and `hayloft join` do.
    pub(crate) fn install(&self, saved: &SavedRoster) {
        self.0.lock().content = Some(saved.encode());
    }

    pub(crate) fn set_fault(&self, fault: Option<WriteFault>) {
        self.0.lock().fault = fault;
    }

    /// Registers a callback that runs before and after each write. The callback may crash the host, which aborts the write.
    pub(crate) fn observe(&self, observer: impl Fn(&Roster, WritePhase) + Send + Sync + 'static) {
        self.0.lock().observers.push(Arc::new(observer));
    }

    /// Breaks the reference cycle: observers hold the world, which holds this disk.
    pub(super) fn forget_observers(&self) {
        self.0.lock().observers.clear();
    }

    /// The number of saves that have started.
    #[cfg(test)]
    pub(crate) fn saves(&self) -> u64 {
        self.0.lock().started
    }

    /// The store of a daemon that runs on `env`.
    pub(super) fn store(&self, env: Env) -> Arc<dyn RosterStore> {
        Arc::new(Store { disk: self.clone(), env })
    }

    async fn notify(&self, roster: &Roster, phase: WritePhase) {
        let observers = self.0.lock().observers.clone();
        for observer in observers {
            observer(roster, phase);
        }
        // The task of a host that has crashed is dropped here.
        tokio::task::yield_now().await;
    }

    /// Performs one write with any injected fault. Returns whether it reports success.
    async fn write(&self, sequence: u64, saved: SavedRoster) -> bool {
        let fault = self.0.lock().fault;
        tokio::time::sleep(if let Some(WriteFault::Slow(delay)) = fault { delay } else { WRITE_TIME }).await;
        if fault == Some(WriteFault::FailsBefore) {
            return false;
        }
        self.notify(&saved.roster, WritePhase::BeforeWrite).await;
        {
            let mut state = self.0.lock();
            if state.written < sequence {
                (state.written, state.content) = (sequence, Some(saved.encode()));
            }
        }
        self.notify(&saved.roster, WritePhase::AfterWrite).await;
        fault != Some(WriteFault::FailsAfter)
    }
}

struct Store {
    disk: RosterDisk,
    env: Env,
}

#[async_trait]
impl RosterStore for Store {
    /// As with a real file, the write continues if the caller is cancelled.
    async fn save(&self, saved: SavedRoster) -> Result<(), RosterFileError> {
        let sequence = {
            let mut state = self.disk.0.lock();
            state.started += 1;
            state.started
        };
        let (disk, (done, result)) = (self.disk.clone(), tokio::sync::oneshot::channel());
        self.env.spawn("write the roster", async move {
            let _ = done.send(disk.write(sequence, saved).await);
        });
        if result.await == Ok(true) {
            return Ok(());
        }
        Err(RosterFileError::Write { path: "roster".into(), reason: io::Error::other("simulated failure") })
    }
}
