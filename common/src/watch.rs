//! A watch channel that wakes its receivers in a fixed order.
//!
//! Tokio's channel spreads waiting receivers over several lists by a random number that cannot be seeded. With more than one receiver, two
//! runs of a simulator seed would then differ.

use std::sync::Arc;
use tokio::sync::watch::{Ref, error::RecvError};
use tokio::sync::{Notify, watch};

/// As [`tokio::sync::watch::Sender`].
#[derive(Debug, Default)]
pub struct Sender<T> {
    value: watch::Sender<T>,
    /// Declared after `value` so that it is dropped last. The receivers that its drop wakes then find the channel closed.
    waiters: Waiters,
}

#[derive(Clone, Debug, Default)]
struct Waiters(Arc<Notify>);

impl Drop for Waiters {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), waiters: self.waiters.clone() }
    }
}

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Self { value: watch::Sender::new(value), waiters: Waiters::default() }
    }

    #[expect(clippy::disallowed_methods, reason = "the receiver never waits on tokio's channel")]
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), waiters: self.waiters.0.clone() }
    }

    pub fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    pub fn receiver_count(&self) -> usize {
        self.value.receiver_count()
    }

    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.value.send_if_modified(modify);
        if is_modified {
            self.waiters.0.notify_waiters();
        }
        is_modified
    }

    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.value.send_modify(modify);
        self.waiters.0.notify_waiters();
    }

    pub fn send_replace(&self, value: T) {
        self.send_modify(|old| *old = value);
    }
}

/// For a value whose owner also waits on it, which needs no [`Receiver`].
impl<T: Clone> Sender<T> {
    /// A copy of the current value.
    pub fn get(&self) -> T {
        self.borrow().clone()
    }

    /// Reads the value without copying it.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.borrow())
    }

    /// Short for [`Sender::send_replace`].
    pub fn set(&self, value: T) {
        self.send_replace(value);
    }

    /// Short for [`Sender::send_if_modified`].
    pub fn modify(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        self.send_if_modified(change)
    }

    /// Waits until the value satisfies `predicate`. A short-lived value may be missed.
    pub async fn wait_for(&self, predicate: impl Fn(&T) -> bool) -> T {
        loop {
            // Created before the check, so that a later change is not missed.
            let woken = self.waiters.0.notified();
            let current = self.get();
            if predicate(&current) {
                return current;
            }
            woken.await;
        }
    }
}

/// As [`tokio::sync::watch::Receiver`].
#[derive(Debug)]
pub struct Receiver<T> {
    value: watch::Receiver<T>,
    waiters: Arc<Notify>,
}

impl<T> Receiver<T> {
    pub fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.value.borrow_and_update()
    }

    pub fn mark_unchanged(&mut self) {
        self.value.mark_unchanged();
    }

    /// Waits for a value that this receiver has not seen. Fails when all senders are gone.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let woken = self.waiters.notified();
            if !matches!(self.value.has_changed(), Ok(false)) {
                return self.value.changed().await;
            }
            woken.await;
        }
    }

    /// Waits until a value satisfies `is_wanted`, and returns the newest one.
    pub async fn wait_for(&mut self, mut is_wanted: impl FnMut(&T) -> bool) -> Result<Ref<'_, T>, RecvError> {
        while !is_wanted(&self.value.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(self.value.borrow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use futures::stream::{FuturesUnordered, StreamExt as _};

    #[tokio::test]
    async fn receivers_wake_in_fifo_order_and_detect_a_dropped_sender() {
        let sender = Sender::new(0);
        let wait = |number| {
            let mut receiver = sender.subscribe();
            async move { (number, receiver.changed().await.is_ok()) }
        };
        let mut waiting: FuturesUnordered<_> = (0..32).map(wait).collect();
        assert!(futures::poll!(waiting.next()).is_pending());
        sender.send_replace(1);
        assert_eq!(
            waiting.collect::<Vec<_>>().await,
            (0..32).map(|number| (number, true)).collect::<Vec<_>>()
        );
        let last = wait(0);
        assert_eq!(tokio::join!(last, async { drop(sender) }).0, (0, false));
    }

    #[test]
    fn waiters_wake_only_when_the_predicate_holds() {
        let watched = Sender::new(1);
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
