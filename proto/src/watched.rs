//! A value that tasks wait on.
//!
//! Like tokio's `watch`, but waiters wake in FIFO order. tokio wakes them in random order, which would make simulation runs nondeterministic.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A value whose changes wake its waiters.
pub struct Watched<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T: Clone> Watched<T> {
    pub fn new(value: T) -> Self {
        Self { value: Mutex::new(value), changed: Notify::new() }
    }

    /// A copy of the current value.
    pub fn get(&self) -> T {
        self.value.lock().clone()
    }

    /// Reads the value without copying it.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.value.lock())
    }

    /// Replaces the value and wakes all waiters.
    pub fn set(&self, value: T) {
        *self.value.lock() = value;
        self.changed.notify_waiters();
    }

    /// Applies `change`, and wakes all waiters if it returns true. Returns its result.
    pub fn modify(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let changed = change(&mut self.value.lock());
        if changed {
            self.changed.notify_waiters();
        }
        changed
    }

    /// Waits until the value satisfies `predicate`. A short-lived value may be missed.
    pub async fn wait_for(&self, predicate: impl Fn(&T) -> bool) -> T {
        loop {
            // Created before the check, so that a later change is not missed.
            let changed = self.changed.notified();
            let current = self.get();
            if predicate(&current) {
                return current;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn waiters_wake_only_when_the_predicate_holds() {
        let watched = Watched::new(1);
        let mut wait = Box::pin(watched.wait_for(|value| *value == 3));
        assert!(wait.as_mut().now_or_never().is_none());
        watched.set(2);
        assert!(wait.as_mut().now_or_never().is_none());
        assert!(!watched.modify(|_| false));
        assert!(watched.modify(|value| {
            *value = 3;
            true
        }));
        assert_eq!(wait.as_mut().now_or_never(), Some(3));
    }
}
