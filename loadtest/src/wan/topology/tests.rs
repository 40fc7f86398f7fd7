//! Tests of topology files: paths, names, limits and R.

use super::*;

const SMALL: &str = r#"
        name = "t"
        about = "a test"
        replication = 1
        inside = { rtt_ms = 0.5 }
        outside = { rtt_ms = 100, jitter_ms = 20 }
        [[host]]
        name = "a1"
        zone = "a"
        roles = ["storage", "gateway"]
        up_mbit = 10
        [[host]]
        name = "a2"
        zone = "a"
        roles = ["client"]
        [[host]]
        name = "b1"
        zone = "b"
        [[host]]
        name = "c1"
        zone = "c"
        [[between]]
        zones = ["b", "a"]
        rtt_ms = 30
        [[way]]
        from = "a"
        to = "c"
        delay_ms = 70
        loss = 0.01
    "#;

#[test]
fn paths_follow_the_most_specific_rule() {
    let topology = Topology::parse(SMALL).unwrap();
    let ms = |from, to| topology.path(from, to).delay.as_micros();
    assert_eq!((ms(0, 1), ms(0, 2), ms(2, 0)), (250, 15_000, 15_000));
    assert_eq!((ms(0, 3), ms(3, 0), ms(2, 3)), (70_000, 50_000, 50_000));
    assert_eq!(topology.path(3, 0).jitter, Duration::from_millis(10));
    assert_eq!(
        (topology.max_offload_segments(0), topology.max_offload_segments(2)),
        (1, 64),
        "segments must not be batched on a lossy path"
    );
}

#[test]
fn addresses_and_names_resolve_to_hosts() {
    let topology = Topology::parse(SMALL).unwrap();
    for host in 0..4 {
        assert_eq!(topology.host_at(Topology::address(host).octets()), Some(host));
    }
    assert_eq!(topology.host_at([10, 213, 0, 5]), None);
    assert_eq!(topology.host_at([10, 214, 0, 1]), None);
    assert_eq!(topology.named("a").unwrap(), [0, 1]);
    assert_eq!(topology.named("b1").unwrap(), [2]);
    assert!(topology.named("x").is_err());
    assert_eq!(topology.client(), 1);
}

#[test]
fn set_adds_sysctls_and_overrides_congestion_control() {
    let mut topology = Topology::parse(SMALL).unwrap();
    topology.set("net.ipv4.tcp_slow_start_after_idle=0").unwrap();
    topology.set("net.ipv4.tcp_congestion_control=bbr").unwrap();
    assert_eq!((topology.sysctl.len(), topology.congestion.as_str()), (1, "bbr"));
    assert!(topology.set("net.x").is_err() && topology.set("vm.x=1").is_err());
}

#[test]
fn invalid_topologies_are_refused() {
    for (from, to, reason) in [
        ("name = \"a2\"", "name = \"a1\"", "two hosts"),
        ("name = \"a2\"", "name = \"../a\"", "1 to 48"),
        ("rtt_ms = 30", "rtt_ms = nan", "rtt_ms"),
        ("delay_ms = 70", "delay_ms = -1", "delay_ms"),
        ("up_mbit = 10", "shares_link_with = \"b1\"", "same zone"),
        ("up_mbit = 10", "stored_gb = -1", "stored_gb"),
        ("\"storage\", ", "\"storage\", \"bridge\", ", "bridge"),
        ("roles = [\"client\"]", "", "client"),
        ("from = \"a\"", "from = \"x\"", "zone x"),
        ("loss = 0.01", "loss = 1.0", "loss"),
        ("up_mbit = 10", "up_mbit = 0", "not a valid rate"),
        ("replication = 1", "replication = 2", "replication"),
        ("replication = 1", "congestion = \"a; b\"", "congestion"),
        ("replication = 1", "sysctl = { \"net.x\" = \"1; reboot\" }", "plain"),
        ("replication = 1", "sysctl = { \"kernel.x\" = \"1\" }", "net."),
        ("about = \"a test\"", "about = \"a test\"\nunknown = 1", "unknown"),
    ] {
        let error = Topology::parse(&SMALL.replace(from, to)).unwrap_err();
        assert!(format!("{error:#}").contains(reason), "{to}: {error:#}");
    }
}

#[test]
fn the_presets_are_valid() {
    for topology in Topology::presets().unwrap() {
        assert!(!topology.with_role(HostRole::Gateway).is_empty(), "{}", topology.name);
        let client_zone = &topology.hosts[topology.client()].zone;
        let in_client_zone = |host: &usize| topology.hosts[*host].zone == *client_zone;
        let gateways = topology.with_role(HostRole::Gateway);
        assert!(
            gateways.iter().any(in_client_zone),
            "{}: the client has no gateway in its zone",
            topology.name
        );
    }
    let dsl = Topology::load("homes-dsl").unwrap();
    assert_eq!(dsl.max_offload_segments(0), 1);
    assert!(Topology::load("no-such").unwrap_err().to_string().contains("3dc"));
}

#[test]
fn r_is_the_distance_of_the_replica_that_completes_a_quorum() {
    let mut topology = Topology::parse(SMALL).unwrap();
    assert_eq!(topology.quorum_host(), None);
    for host in &mut topology.hosts[2..] {
        host.roles.push(HostRole::Storage);
    }
    topology.replication = 3;
    assert_eq!(topology.quorum_host(), Some(2));
    // The client's zone has no storage now, and the replicas are 30, 100 and 120 ms away.
    topology.hosts[0].zone = "d".into();
    assert_eq!(topology.quorum_host(), Some(0));
    topology.hosts[0].roles = vec![HostRole::Storage];
    let gateway = Host { name: "a3".into(), roles: vec![HostRole::Gateway], ..topology.hosts[1].clone() };
    topology.hosts.push(gateway);
    topology.hosts[0].nat = true;
    assert_eq!(topology.routed_round_trip(0).as_millis(), 100, "hole punching reaches an open gateway");
    topology.hosts[4].nat = true;
    assert_eq!((topology.routed_round_trip(0).as_millis(), topology.quorum_host()), (130, Some(3)));
}

#[test]
fn only_routers_that_keep_ports_admit_a_simultaneous_open() {
    for keeps_ports in [false, true] {
        let mut topology = Topology::load("3dc").unwrap();
        let (a, b) = ((2, 1000), (4, 2000));
        for host in [a.0, b.0] {
            (topology.hosts[host].nat, topology.hosts[host].keeps_ports) = (true, keeps_ports || host == a.0);
        }
        let mut routers = crate::wan::nat::Routers::default();
        let syns = [(a, b), ((b.0, 2001), a), (b, a), (a, (0, 3901))];
        assert_eq!(
            syns.map(|(from, to)| routers.admit(&topology, from, to)),
            [false, false, keeps_ports, true]
        );
    }
}
