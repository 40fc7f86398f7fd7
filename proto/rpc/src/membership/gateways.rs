//! The gateways that were heard from in the last hour, and their traffic.
//!
//! Gateways do not talk to each other. Each announces itself to the storage nodes, which keep a [`Directory`] in memory, and any
//! gateway can read it there. Health reports use it, but request handling and garbage collection do not depend on it.

use crate::message::membership::{
    AnnounceGateway, BandwidthReport, GatewayInfo, GatewayRecord, TrafficSamples,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a silent gateway is listed, and how far back its traffic is kept.
pub const RETENTION: Duration = Duration::from_hours(1);
/// The interval that one traffic sample covers.
pub const STEP: Duration = Duration::from_secs(15);
/// Samples per gateway.
pub const MAX_SAMPLES: usize = (RETENTION.as_secs() / STEP.as_secs()) as usize;
/// The maximum number of listed gateways. A new one evicts one that has deregistered, or else the one that has been silent longest.
const MAX_GATEWAYS: usize = 64;

/// What identifies a gateway across restarts, which change its ID: zone, host name and S3 address.
pub type GatewayKey = (Option<String>, String, String);

impl GatewayInfo {
    /// The gateways of a pool share their ID.
    pub fn is_same_process(&self, other: &Self) -> bool {
        (self.id, &self.hostname, &self.address) == (other.id, &other.hostname, &other.address)
    }

    pub fn key(&self) -> GatewayKey {
        (self.zone.clone(), self.hostname.clone(), self.address.clone())
    }
}

/// The gateways that have announced themselves to one storage node.
#[derive(Default)]
pub struct Directory(Mutex<BTreeMap<GatewayKey, Entry>>);

struct Entry {
    info: GatewayInfo,
    last_seen: Duration,
    has_deregistered: bool,
    traffic: TrafficSamples,
    bandwidth: Option<BandwidthReport>,
}

impl Directory {
    /// Records an announcement. `now` is monotonic time.
    pub fn record(
        &self,
        AnnounceGateway { info, traffic: samples, bandwidth }: AnnounceGateway,
        now: Duration,
    ) {
        let mut entries = self.0.lock();
        // A pool's gateway changes its zone when it has measured it.
        let earlier =
            entries.extract_if(.., |key, entry| *key == info.key() || entry.info.is_same_process(&info));
        let mut traffic = earlier.last().map_or_default(|(_, entry)| entry.traffic);
        merge_samples(&mut traffic, samples);
        if entries.len() >= MAX_GATEWAYS
            && let Some(oldest) = entries
                .iter()
                .min_by_key(|(_, entry)| (!entry.has_deregistered, entry.last_seen))
                .map(|(key, _)| key.clone())
        {
            entries.remove(&oldest);
        }
        entries
            .insert(info.key(), Entry { info, last_seen: now, has_deregistered: false, traffic, bandwidth });
    }

    pub fn deregister(&self, info: &GatewayInfo) {
        for entry in self.0.lock().values_mut() {
            entry.has_deregistered |= entry.info.is_same_process(info);
        }
    }

    /// The gateways that were heard from within [`RETENTION`].
    pub fn list(&self, with_traffic: bool, now: Duration) -> Vec<GatewayRecord> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| now.saturating_sub(entry.last_seen) < RETENTION);
        let record = |entry: &Entry| GatewayRecord {
            info: entry.info.clone(),
            silent_secs: if entry.has_deregistered { RETENTION } else { now.saturating_sub(entry.last_seen) }
                .as_secs(),
            traffic: if with_traffic { entry.traffic.clone() } else { TrafficSamples::new() },
            bandwidth: entry.bandwidth,
        };
        entries.values().map(record).collect()
    }
}

/// Merges samples of one gateway and keeps the newest [`MAX_SAMPLES`]. A sample is announced repeatedly while it grows, so the
/// copy with more requests is the newer.
pub fn merge_samples(all: &mut TrafficSamples, samples_to_add: TrafficSamples) {
    for (step, sample) in samples_to_add {
        let known = all.entry(step).or_default();
        if known.requests <= sample.requests {
            *known = sample;
        }
    }
    while all.len() > MAX_SAMPLES {
        all.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::NodeId;
    use hayloft_common::telemetry::totals::RequestTotals;

    fn announcement(host: usize, id: u8, step: u64, requests: u64) -> AnnounceGateway {
        let info = GatewayInfo {
            id: NodeId([id; 32]),
            hostname: format!("host{host}"),
            zone: None,
            address: "[::]:3900".into(),
            version: "0.3.0".into(),
            start_peers: Vec::new(),
        };
        AnnounceGateway {
            info,
            traffic: [(step, RequestTotals { requests, ..RequestTotals::default() })].into(),
            bandwidth: None,
        }
    }

    #[test]
    fn a_restarted_gateway_keeps_its_entry_and_a_silent_one_expires() {
        let (directory, at) = (Directory::default(), Duration::from_secs);
        directory.record(announcement(0, 1, 7, 5), at(0));
        directory.record(announcement(0, 1, 7, 3), at(1));
        directory.record(announcement(0, 2, 8, 1), at(10));
        let [record] = &directory.list(true, at(40))[..] else { panic!("not one gateway") };
        assert_eq!((record.info.id, record.silent_secs), (NodeId([2; 32]), 30));
        assert_eq!(record.traffic.values().map(|sample| sample.requests).collect::<Vec<_>>(), [5, 1]);
        assert!(directory.list(false, at(40))[0].traffic.is_empty());
        assert!(directory.list(true, at(10) + RETENTION).is_empty());
    }

    #[test]
    fn gateways_and_samples_are_bounded() {
        let directory = Directory::default();
        for n in 0..1000 {
            directory.record(announcement(n + 1, 1, 0, 1), Duration::from_secs(n as u64));
            directory.record(announcement(0, 1, n as u64, 1), Duration::from_secs(n as u64));
        }
        let all = directory.list(true, Duration::from_secs(1000));
        assert_eq!((all.len(), all[0].traffic.len()), (MAX_GATEWAYS, MAX_SAMPLES));
        assert!(all[0].traffic.contains_key(&999));
    }
}
