//! Parses `--event` options: the network and host faults that are injected while a load runs.
//!
//! An event is one line: time, action and target. `NAME` is a host or a zone.
//!
//! ```text
//! 10s cut dc2            no packet in or out of dc2
//! 10s cut dc1 dc2        none between the two
//! 10s cut dc1>dc2        none from dc1 to dc2; the other direction still works
//! 70s heal dc2           undo cut and slow for dc2
//! 10s slow dc1 dc2 300ms every round trip between the two takes 300 ms longer
//! 10s kill dc2a          SIGKILL of the daemons on the host
//! 30s start dc2a         start what was killed
//! 10s upgrade dc2        rolling restart, one host at a time; `all` for every host
//! 10s lose-disk dc2a     delete the data under the running storage node
//! 10s retire dc2b        take the storage node out of the layout
//! 60s admit dc2b         add it to the layout again
//! ```

use super::topology::Topology;
use anyhow::{Context as _, Result, bail, ensure};
use std::time::Duration;

/// The action of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Drops all packets in these directions (from, to).
    Cut(Vec<(usize, usize)>),
    /// Restores these directions to the topology's settings.
    Heal(Vec<(usize, usize)>),
    /// Adds a delay to these directions.
    Slow(Vec<(usize, usize)>, Duration),
    /// The daemons on these hosts are killed.
    Kill(Vec<usize>),
    /// The daemons on these hosts are started again.
    Start(Vec<usize>),
    /// A rolling restart of the daemons on these hosts.
    Upgrade(Vec<usize>),
    /// The storage nodes on these hosts lose their data.
    LoseDisk(Vec<usize>),
    /// The storage nodes on these hosts are removed from the layout.
    Retire(Vec<usize>),
    /// The storage nodes on these hosts are added to the layout.
    Admit(Vec<usize>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// When the event happens, counted from the end of the warm-up.
    pub at: Duration,
    pub action: Action,
    /// The event's original text, without the time.
    pub text: String,
}

/// Reads events and sorts them by time.
pub fn parse(topology: &Topology, lines: &[String]) -> Result<Vec<Event>> {
    let mut events = lines
        .iter()
        .map(|line| event(topology, line).with_context(|| format!("event {line:?}")))
        .collect::<Result<Vec<_>>>()?;
    events.sort_by_key(|event| event.at);
    Ok(events)
}

fn event(topology: &Topology, line: &str) -> Result<Event> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [at, verb, rest @ ..] = words.as_slice() else {
        bail!("write TIME ACTION NAME, such as `10s cut dc2`");
    };
    let action = match (*verb, rest) {
        ("cut", names) => Action::Cut(directions(topology, names)?),
        ("heal", names) => Action::Heal(directions(topology, names)?),
        ("slow", [names @ .., delay]) if !names.is_empty() => {
            Action::Slow(directions(topology, names)?, duration(delay)? / 2)
        }
        ("kill", [name]) => Action::Kill(topology.named(name)?),
        ("start", [name]) => Action::Start(topology.named(name)?),
        ("upgrade", ["all"]) => Action::Upgrade((0..topology.hosts.len()).collect()),
        ("upgrade", [name]) => Action::Upgrade(topology.named(name)?),
        ("lose-disk", [name]) => Action::LoseDisk(topology.named(name)?),
        ("retire", [name]) => Action::Retire(topology.named(name)?),
        ("admit", [name]) => Action::Admit(topology.named(name)?),
        _ => bail!(
            "actions are: cut, heal, slow, kill, start, upgrade, lose-disk, retire, admit, with the names they need"
        ),
    };
    Ok(Event { at: duration(at)?, action, text: words[1..].join(" ") })
}

/// Expands host or zone names to (from, to) pairs of hosts. `A` means all traffic in and out of A, `A B` both directions between the two, and `A>B`
/// one direction.
fn directions(topology: &Topology, names: &[&str]) -> Result<Vec<(usize, usize)>> {
    let all: Vec<usize> = (0..topology.hosts.len()).collect();
    let (from, to, is_bidirectional) = match names {
        [one] => {
            if let Some((from, to)) = one.split_once('>') {
                (topology.named(from)?, topology.named(to)?, false)
            } else {
                let inside = topology.named(one)?;
                let others = all.into_iter().filter(|host| !inside.contains(host)).collect();
                (inside, others, true)
            }
        }
        [one, other] => (topology.named(one)?, topology.named(other)?, true),
        _ => bail!("name one host or zone, two, or A>B"),
    };
    let mut pairs = Vec::new();
    for &a in &from {
        for &b in &to {
            if a != b {
                pairs.push((a, b));
                if is_bidirectional {
                    pairs.push((b, a));
                }
            }
        }
    }
    ensure!(!pairs.is_empty(), "a host has no link to itself");
    pairs.sort_unstable();
    pairs.dedup();
    Ok(pairs)
}

/// Parses a duration such as `1500ms`, `10s` or `2m`.
pub(super) fn duration(text: &str) -> Result<Duration> {
    let units = [("ms", 0.001), ("s", 1.0), ("m", 60.0)];
    let seconds = units.iter().find_map(|(unit, seconds)| {
        let number: f64 = text.strip_suffix(unit)?.parse().ok()?;
        Some(number * seconds)
    });
    let seconds = seconds.filter(|seconds| (0.0..=1e6).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .with_context(|| format!("{text:?} is not a duration: write 10s or 300ms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(lines: &[&str]) -> Result<Vec<Event>> {
        let lines: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        parse(&Topology::load("homes-fibre").unwrap(), &lines)
    }

    #[test]
    fn events_are_read_in_the_order_of_their_times() {
        // Hosts: home1 (0), home2 (1), home3 (2), client (3, in zone home1).
        let events = read(&["70s heal home2", "10s cut home2", "1500ms slow home1>home2 300ms"]).unwrap();
        let at: Vec<_> = events.iter().map(|event| event.at.as_millis()).collect();
        assert_eq!(at, [1500, 10_000, 70_000]);
        let pairs = vec![(0, 1), (1, 0), (1, 2), (1, 3), (2, 1), (3, 1)];
        assert_eq!(events[1].action, Action::Cut(pairs.clone()));
        assert_eq!(events[2].action, Action::Heal(pairs));
        // The 300 ms are a round-trip delay, so the one selected direction gets half.
        assert_eq!(events[0].action, Action::Slow(vec![(0, 1), (3, 1)], Duration::from_millis(150)));
        assert_eq!(events[1].text, "cut home2");
    }

    #[test]
    fn zones_and_hosts_can_be_named() {
        let events = read(&["0s kill home1", "1m start client", "1s cut home1 home3"]).unwrap();
        assert_eq!(events[0].action, Action::Kill(vec![0, 3]));
        assert_eq!(events[1].action, Action::Cut(vec![(0, 2), (2, 0), (2, 3), (3, 2)]));
        assert_eq!(events[2].action, Action::Start(vec![3]));
        let events =
            read(&["1s upgrade all", "2s retire home2", "3s admit home2", "4s lose-disk home3"]).unwrap();
        assert_eq!(events[0].action, Action::Upgrade(vec![0, 1, 2, 3]));
        assert_eq!(events[3].action, Action::LoseDisk(vec![2]));
    }

    #[test]
    fn invalid_events_are_rejected() {
        for line in [
            "",
            "10s",
            "10 cut home2",
            "10s cut",
            "10s cut nowhere",
            "10s slow home1",
            "-1s cut home1",
            "10s burn home1",
            "10s kill home1 home2",
            "10s cut client client",
        ] {
            assert!(read(&[line]).is_err(), "{line}");
        }
    }
}
