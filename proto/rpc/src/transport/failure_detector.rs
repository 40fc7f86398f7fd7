//! The failure detector: decides when to ping a connection (heartbeat), and when it is dead. Pure.
//!
//! Any received data shows that the peer is alive, so only a quiet connection is pinged. The client pings sooner than the server, which therefore
//! rarely has to. An idle bulk connection is pinged rarely, because the same peer's other connection, which carries small calls, detects an outage.

use crate::limits::Limits;
use crate::transport::multiplex::End;
use std::time::Duration;

/// The idle time before a ping, in ping intervals. A bridge (a node that forwards a connection) closes it after ten idle intervals.
const QUIET_INTERVALS: u32 = 2;
const IDLE_BULK_INTERVALS: u32 = 8;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Alive,
    Ping,
    Dead,
}

/// How a connection is being used.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    Small,
    Bulk,
    IdleBulk,
}

/// Decides what to do with a connection that has received nothing for `silence`. `unanswered` is the age of the oldest ping sent since data was
/// last received.
pub(crate) fn check(
    limits: &Limits,
    end: End,
    activity: Activity,
    silence: Duration,
    unanswered: Option<Duration>,
) -> Verdict {
    let intervals = match activity {
        Activity::Small => QUIET_INTERVALS,
        Activity::Bulk => 1,
        Activity::IdleBulk => IDLE_BULK_INTERVALS,
    };
    let quiet = limits.ping_interval * (intervals + u32::from(end == End::Server));
    match unanswered {
        Some(age) if silence >= limits.dead_after && age + limits.ping_interval >= limits.dead_after => {
            Verdict::Dead
        }
        // A ping was due long ago but never sent, so this process must have been suspended. Close the connection, because its buffered data may be
        // too old to act on.
        None if silence >= limits.ping_interval * IDLE_BULK_INTERVALS + limits.dead_after => Verdict::Dead,
        None if silence >= quiet => Verdict::Ping,
        _ => Verdict::Alive,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of silence after which a connection is pinged, and after which it is dead.
    fn times(end: End, activity: Activity) -> (u64, u64) {
        let (limits, secs) = (Limits::default(), Duration::from_secs);
        let ping =
            (0..99).find(|at| check(&limits, end, activity, secs(*at), None) == Verdict::Ping).unwrap();
        let is_dead =
            |at: &u64| check(&limits, end, activity, secs(*at), Some(secs(at - ping))) == Verdict::Dead;
        (ping, (ping..99).find(is_dead).unwrap())
    }

    #[test]
    fn a_ping_always_times_out_after_seven_seconds() {
        assert_eq!(times(End::Client, Activity::Bulk), (3, 10));
        assert_eq!(times(End::Client, Activity::Small), (6, 13));
        assert_eq!(times(End::Server, Activity::Small), (9, 16));
        assert_eq!(times(End::Client, Activity::IdleBulk), (24, 31));
    }

    #[test]
    fn connections_are_dead_after_a_process_pause() {
        let pause = Duration::from_secs(34);
        assert_eq!(check(&Limits::default(), End::Server, Activity::Small, pause, None), Verdict::Dead);
    }
}
