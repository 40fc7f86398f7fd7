//! The emulated network with real packets. Needs root, `/dev/net/tun` and `ip`; says so where they are missing.

use hayloft_common::env::Env;
use hayloft_loadtest::wan::{Emulator, Topology, parse_events, round_trips, unsupported_reason};
use std::process::Command;
use std::time::Duration;

const TWO_SITES: &str = r#"
    name = "test"
    about = "two sites"
    replication = 1
    inside = { rtt_ms = 1 }
    outside = { rtt_ms = 40 }
    [[host]]
    name = "a1"
    zone = "a"
    roles = ["storage", "gateway"]
    [[host]]
    name = "b1"
    zone = "b"
    [[host]]
    name = "me"
    zone = "a"
    roles = ["client"]
"#;

/// Starts the emulator, waiting for any other on this machine to end, because only one can run at a time.
async fn start(env: &Env, topology: &Topology) -> Emulator {
    for _ in 0..240 {
        match Emulator::start(env, topology, 1) {
            Err(error) if error.to_string().contains("another emulated network") => {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            other => return other.expect("the network can be built"),
        }
    }
    panic!("another emulated network stands on this machine for too long");
}

#[tokio::test(flavor = "multi_thread")]
async fn packets_are_delayed_counted_and_can_be_cut() {
    if let Some(why) = unsupported_reason() {
        println!("SKIPPED, the emulated network is not tested: {why}");
        return;
    }
    let env = Env::real();
    let topology = Topology::parse(TWO_SITES).unwrap();
    let emulator = start(&env, &topology).await;
    let ping = async |host: usize| {
        round_trips(&env, Topology::address(host), 5, Duration::from_millis(1)).await.unwrap()
    };
    let (near, far) = (ping(0).await, ping(1).await);
    assert_eq!((near.lost, far.lost), (0, 0));
    assert!(near.min_ms >= 1.0 && far.min_ms >= 40.0, "{near:?} {far:?}");
    let counted = emulator.counters()[2 * 3 + 1];
    // Five echo requests of 16 bytes, each with an IP header.
    assert_eq!((counted.packets, counted.bytes), (5, 5 * 36));

    // A process on a host sees that host's device and nothing of this machine.
    let enter = emulator.command_prefix(1);
    let output = Command::new(&enter[0]).args(&enter[1..]).args(["ip", "-o", "link"]).output().unwrap();
    let links = String::from_utf8(output.stdout).unwrap();
    assert!(links.contains("hlw1") && links.lines().count() < 12 && !links.contains("eth0"), "{links}");

    let events = parse_events(&topology, &["0s cut b".to_owned(), "1s heal b".to_owned()]).unwrap();
    emulator.apply(&events[0].action);
    assert_eq!(round_trips(&env, Topology::address(1), 1, Duration::ZERO).await.unwrap().lost, 1);
    assert_eq!(ping(0).await.lost, 0, "the cut must not affect the LAN");
    emulator.apply(&events[1].action);
    assert_eq!(ping(1).await.lost, 0);
    assert_eq!(emulator.lateness().refused, 0);

    drop(emulator);
    let left = Command::new("ip").args(["netns", "list"]).output().unwrap();
    assert!(!String::from_utf8_lossy(&left.stdout).contains("hlw-"), "namespaces are left behind");
}
