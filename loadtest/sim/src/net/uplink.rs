//! Simulates low-bandwidth uplinks. A connection's bytes wait in its socket buffer, then in the modem's queue, and then travel with the link's
//! latency.
//!
//! Connections take turns, as TCP flows share a bottleneck. A small call therefore waits for the modem's queue, but not for the socket buffers of
//! other connections. Downlinks are unlimited, and packet headers and acknowledgements are not counted.

use super::pipe::Item;
use super::{HostId, SimNetwork, State, Uplink};
use hayloft_common::env::Env;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The time that a full modem queue takes to drain.
const MODEM_QUEUE: Duration = Duration::from_millis(300);
/// The bytes that a connection sends in one turn.
const BYTES_PER_TURN: usize = 8 << 10;

impl SimNetwork {
    /// Makes `hosts` share one uplink to all others. It is driven by a task of `env`.
    pub(crate) fn add_uplink(&self, env: &Env, hosts: impl Iterator<Item = HostId>, bytes_per_second: u64) {
        let (network, wake) = (self.clone(), Arc::new(Notify::new()));
        let mut state = self.0.lock();
        let index = state.uplinks.len();
        let (idle_at, waiting) = (Instant::now(), VecDeque::new());
        state.uplinks.push(Uplink { bytes_per_second, idle_at, waiting, wake: wake.clone(), sent: 0 });
        state.uplink_of.extend(hosts.map(|host| (host, index)));
        env.spawn("uplink", async move {
            loop {
                let mut woken = Vec::new();
                let full_for = network.0.lock().fill_modem(index, &mut woken);
                woken.into_iter().for_each(Waker::wake);
                match full_for {
                    Some(time) => tokio::time::sleep(time).await,
                    None => wake.notified().await,
                }
            }
        });
    }

    /// The bytes that each uplink has taken so far.
    #[cfg(test)]
    pub(crate) fn sent_by_uplinks(&self) -> Vec<u64> {
        self.0.lock().uplinks.iter().map(|uplink| uplink.sent).collect()
    }
}

impl State {
    /// Moves bytes from socket buffers into the modem's queue. Returns how long the queue is full, or `None` if nothing is left to send.
    fn fill_modem(&mut self, index: usize, woken: &mut Vec<Waker>) -> Option<Duration> {
        let (now, mut stalled) = (Instant::now(), Vec::new());
        let full_for = loop {
            let uplink = &mut self.uplinks[index];
            let queued = uplink.idle_at.saturating_duration_since(now);
            if queued > MODEM_QUEUE {
                break Some(queued.saturating_sub(MODEM_QUEUE));
            }
            let Some((link, weak)) = uplink.waiting.pop_front() else { break None };
            let Some(pipe) = weak.upgrade() else { continue };
            let mut pipe = pipe.lock();
            // A connection with a lost NAT mapping or an unresponsive end gets no acknowledgements, so it stops sending.
            let is_dead = pipe.unmapped || self.silent.contains(&link.0) || self.silent.contains(&link.1);
            if is_dead || pipe.unsent.is_empty() {
                continue;
            }
            if self.is_cut(link) {
                stalled.push((link, weak));
                continue;
            }
            woken.extend(pipe.writer.take());
            if pipe.reader_gone.is_some_and(|at| at <= now) {
                pipe.unsent.clear();
                continue;
            }
            let len = pipe.unsent.len().min(BYTES_PER_TURN);
            let (data, delay) = (pipe.unsent.split_to(len).freeze(), self.delay(link));
            let uplink = &mut self.uplinks[index];
            uplink.idle_at =
                now + queued + Duration::from_nanos(len as u64 * 1_000_000_000 / uplink.bytes_per_second);
            uplink.sent += len as u64;
            pipe.push(uplink.idle_at + delay, Item::Data(data));
            if !pipe.unsent.is_empty() {
                uplink.waiting.push_back((link, weak));
            } else if pipe.ended {
                pipe.push(uplink.idle_at + delay, Item::End);
            }
            woken.extend(pipe.reader.take());
        };
        self.uplinks[index].waiting.extend(stalled);
        full_for
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::env::{BoxStream, Net as _};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const RATE: usize = 250_000;

    /// Hosts 0 and 1 share an uplink.
    fn network() -> SimNetwork {
        let network = SimNetwork::new(1);
        network.add_uplink(&Env::real(), 0..2, RATE as u64);
        network
    }

    async fn connect(network: &SimNetwork, from: HostId, to: HostId) -> (BoxStream, BoxStream) {
        let listener = network.host(to).listen(&format!("host{to}:0")).await.unwrap();
        let dialled = network.host(from).dial(&listener.local_addr()).await.unwrap();
        (dialled, listener.accept().await.unwrap().stream)
    }

    /// The seconds until `len` bytes were written, and until they were read.
    async fn send(network: &SimNetwork, from: HostId, to: HostId, len: usize) -> (f64, f64) {
        let ((mut writer, mut reader), start) = (connect(network, from, to).await, Instant::now());
        let write = async move {
            writer.write_all(&vec![7; len]).await.unwrap();
            start.elapsed().as_secs_f64()
        };
        let read = async {
            assert_eq!(reader.read_to_end(&mut Vec::new()).await.unwrap(), len);
            start.elapsed().as_secs_f64()
        };
        futures::future::join(write, read).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_zone_shares_its_uplink_and_writers_wait_for_it() {
        let network = network();
        let transfers = [(0, 2), (1, 3), (0, 1), (2, 0)].map(|(from, to)| send(&network, from, to, 5 * RATE));
        let times = futures::future::join_all(transfers).await;
        for (written, read) in &times[..2] {
            assert!(*written > 7.0 && (9.9..10.1).contains(read), "{times:?}");
        }
        assert!(times[2..].iter().all(|(_, read)| *read < 0.1), "{times:?}");
        assert_eq!(network.sent_by_uplinks(), [10 * RATE as u64]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_message_waits_only_for_the_modem_queue() {
        let network = network();
        let small = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            send(&network, 0, 2, 100).await.1
        };
        let (_, took) = futures::future::join(send(&network, 0, 2, 5 * RATE), small).await;
        assert!((0.25..0.4).contains(&took), "{took}");
    }
}
