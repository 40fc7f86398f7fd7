//! Tests of the network model's guarantees.

use super::*;
use proptest::prelude::*;

const MS: fn(u64) -> Duration = Duration::from_millis;

fn node(zone: usize, bytes_per_second: Option<u64>) -> Node {
    let pipe = Pipe::new(bytes_per_second, MS(100));
    Node { zone, up: pipe, down: pipe }
}

fn packet_info(from: usize, to: usize, flow: u64, bytes: u64) -> PacketInfo {
    PacketInfo { from, to, flow, bytes, segments: 1 }
}

fn drain(network: &mut Network<u64>) -> Vec<(Duration, u64)> {
    let arrivals = std::iter::from_fn(|| network.arrived(Duration::MAX));
    arrivals.map(|arrival| (arrival.due, arrival.payload)).collect()
}

fn network(rate: Option<u64>, path: PathProperties) -> Network<u64> {
    Network::new(vec![node(0, rate), node(1, rate), node(0, rate)], |_, _| path, 1)
}

#[test]
fn a_packet_arrives_after_the_delay_and_not_before() {
    let mut network = network(None, PathProperties { delay: MS(50), ..PathProperties::default() });
    network.send(MS(10), packet_info(0, 1, 0, 100), 7);
    assert_eq!(network.next(), Some(MS(60)));
    assert_eq!(network.arrived(MS(59)), None);
    assert_eq!(network.arrived(MS(60)), Some(Arrival { to: 1, due: MS(60), payload: 7 }));
    assert_eq!(network.counter(0, 1), Counter { bytes: 100, packets: 1, ..Counter::default() });
    assert_eq!(network.counter(1, 0), Counter::default());
}

#[test]
fn links_limit_traffic_between_zones_but_not_on_the_lan() {
    let mut network = network(Some(1_000_000), PathProperties { delay: MS(10), ..PathProperties::default() });
    network.send(MS(0), packet_info(0, 1, 0, 1000), 1);
    network.send(MS(0), packet_info(0, 1, 1, 1000), 2);
    network.send(MS(0), packet_info(0, 2, 0, 1000), 3);
    // Uplink 1 ms, path 10 ms, downlink 1 ms. The second packet queues only at the sender.
    assert_eq!(drain(&mut network), [(MS(10), 3), (MS(12), 1), (MS(13), 2)]);
}

#[test]
fn downlinks_serve_in_the_order_of_arrival() {
    let path =
        |from, _| PathProperties { delay: MS(if from == 0 { 50 } else { 1 }), ..PathProperties::default() };
    let nodes = vec![node(0, None), node(1, Some(1_000_000)), node(2, None)];
    let mut network = Network::new(nodes, path, 1);
    network.send(MS(0), packet_info(0, 1, 0, 1000), 1);
    network.send(MS(1), packet_info(2, 1, 0, 1000), 2);
    assert_eq!(drain(&mut network), [(MS(3), 2), (MS(51), 1)]);
}

#[test]
fn a_cut_drops_in_flight_and_new_packets_until_it_heals() {
    let mut network = network(None, PathProperties { delay: MS(50), ..PathProperties::default() });
    network.send(MS(0), packet_info(0, 1, 0, 1), 1);
    network.set_cut(0, 1, true);
    network.send(MS(0), packet_info(0, 1, 0, 1), 2);
    network.send(MS(0), packet_info(1, 0, 0, 1), 3);
    assert_eq!(network.arrived(MS(60)).map(|arrival| arrival.payload), Some(3));
    network.set_cut(0, 1, false);
    network.send(MS(60), packet_info(0, 1, 0, 1), 4);
    assert_eq!(drain(&mut network), [(MS(110), 4)]);
    assert_eq!(network.counter(0, 1).cut, 2);
}

#[test]
fn a_full_queue_drops() {
    let mut network = network(Some(1_000_000), PathProperties::default());
    for payload in 0..200 {
        network.send(MS(0), packet_info(0, 1, 0, 1000), payload);
    }
    // The queue holds 100 ms, which is 100 packets. One more packet is being transmitted.
    assert_eq!(drain(&mut network).len(), 101);
    assert_eq!(network.counter(0, 1).overflowed, 99);
}

#[test]
fn the_loss_rate_and_a_changed_delay_are_applied() {
    let mut network = network(None, PathProperties { loss: 0.1, ..PathProperties::default() });
    for payload in 0..10_000 {
        network.send(MS(0), packet_info(0, 1, 0, 1), payload);
    }
    let lost = network.counter(0, 1).lost;
    assert!((800..1200).contains(&lost), "{lost}");
    assert_eq!(drain(&mut network).len() as u64, 10_000 - lost);
    network.set_path(0, 1, PathProperties { delay: MS(300), ..PathProperties::default() });
    network.send(MS(0), packet_info(0, 1, 9, 1), 1);
    assert_eq!(network.next(), Some(MS(300)));
}

#[test]
fn finished_flows_are_pruned() {
    let mut network = network(None, PathProperties { delay: MS(1), ..PathProperties::default() });
    for flow in 0..3 * MAX_TRACKED_FLOWS as u64 {
        network.send(Duration::from_millis(flow), packet_info(0, 1, flow, 1), flow);
    }
    assert!(network.flows.len() <= MAX_TRACKED_FLOWS);
}

#[test]
fn packets_sent_together_travel_together_and_delays_use_the_whole_range() {
    let path = PathProperties { delay: MS(50), jitter: MS(10), ..PathProperties::default() };
    let mut network = Network::new(vec![node(0, None), node(1, None)], |_, _| path, 3);
    let mut delays = Vec::new();
    for round in 1..2000u64 {
        for flow in 0..5 {
            network.send(MS(round * 200), packet_info(0, 1, flow, 1), 0);
        }
        let arrival_times: Vec<_> = drain(&mut network).into_iter().map(|(at, _)| at).collect();
        assert!(arrival_times.iter().all(|at| *at == arrival_times[0]), "{arrival_times:?}");
        delays.push(arrival_times[0].saturating_sub(MS(round * 200)).as_secs_f64() * 1000.0);
    }
    let mean = delays.iter().sum::<f64>() / delays.len() as f64;
    let (lowest, highest) = delays.iter().fold((99.0f64, 0.0f64), |(a, b), ms| (a.min(*ms), b.max(*ms)));
    assert!((49.5..50.5).contains(&mean), "{mean}");
    assert!((40.0..41.0).contains(&lowest) && (59.0..=60.0).contains(&highest), "{lowest} {highest}");
}

#[test]
fn jitter_reorders_packets_if_enabled() {
    let path = PathProperties { delay: MS(50), jitter: MS(10), reorder: true, ..PathProperties::default() };
    let mut network = Network::new(vec![node(0, None), node(1, None)], |_, _| path, 3);
    for payload in 0..20 {
        network.send(MS(payload), packet_info(0, 1, 0, 1), payload);
    }
    let sequence: Vec<_> = drain(&mut network).into_iter().map(|(_, payload)| payload).collect();
    assert!(!sequence.is_sorted(), "{sequence:?}");
}

proptest! {
    #[test]
    fn a_flow_keeps_its_order_and_delays_stay_within_the_jitter(
        sends in proptest::collection::vec((0u64..2000, 0u64..3, 1u64..60_000), 1..300),
        jitter in 0u64..20,
        seed: u64,
    ) {
        let path = PathProperties { delay: MS(20), jitter: MS(jitter), ..PathProperties::default() };
        let mut network = Network::new(vec![node(0, None), node(1, None)], |_, _| path, seed);
        let (mut now, mut sent) = (Duration::ZERO, Vec::new());
        for (index, (gap, flow, bytes)) in sends.iter().enumerate() {
            now += Duration::from_micros(*gap);
            sent.push((now, *flow));
            network.send(now, packet_info(0, 1, *flow, *bytes), index as u64);
        }
        let mut newest = [None; 3];
        let mut before = Duration::ZERO;
        let arrivals = drain(&mut network);
        prop_assert_eq!(arrivals.len(), sent.len());
        for (at, index) in arrivals {
            let (start, flow) = sent[index as usize];
            prop_assert!(at >= before && newest[flow as usize] < Some(index));
            let travelled = at.saturating_sub(start);
            // Waiting behind an earlier packet of the flow cannot exceed the bound, because that packet has the same maximum delay.
            prop_assert!(travelled >= MS(20 - jitter) && travelled <= MS(20 + jitter) , "{travelled:?}");
            (before, newest[flow as usize]) = (at, Some(index));
        }
    }

    #[test]
    fn every_packet_is_delivered_or_counted_as_dropped(
        sends in proptest::collection::vec((0u64..500, 0usize..3, 0usize..3, 1u64..60_000, any::<bool>()), 1..300),
        loss in 0.0f64..0.5,
        seed: u64,
    ) {
        let nodes = vec![node(0, Some(5_000_000)), node(1, Some(1_000_000)), node(2, None)];
        let mut network = Network::new(nodes, |_, _| PathProperties { delay: MS(5), loss, ..PathProperties::default() }, seed);
        let mut now = Duration::ZERO;
        let mut delivered = 0;
        for (gap, from, to, bytes, cut) in &sends {
            now += Duration::from_micros(*gap);
            network.set_cut(*from, *to, *cut);
            network.send(now, packet_info(*from, *to, 0, *bytes), 0);
            while network.arrived(now).is_some() {
                delivered += 1;
            }
        }
        delivered += drain(&mut network).len() as u64;
        let counters: Vec<_> =
            (0..9).map(|pair| network.counter(pair / 3, pair % 3)).collect();
        let dropped: u64 = counters.iter().map(|counter| counter.lost + counter.overflowed + counter.cut).sum();
        prop_assert_eq!(counters.iter().map(|counter| counter.packets).sum::<u64>(), delivered);
        prop_assert_eq!(delivered + dropped, sends.len() as u64);
    }
}
