//! Nodes that accept no connections are reached through those that do.

use crate::homes::{Home, Machine, Network, within};
use crate::support::secret;
use bytes::Bytes;
use hayloft_common::env::Net as _;
use hayloft_proto::message::Class;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

fn machine(address: &'static str) -> Machine {
    Machine::new(address, Some(secret(1)))
}

async fn three_homes(paris: &Machine) -> (Arc<Network>, [Arc<Home>; 3]) {
    let network = Network::with_closed(&["lyon", "nantes"]);
    let paris = paris.start(&network, &[]).await;
    let lyon = machine("lyon").start(&network, &["paris"]).await;
    let nantes = machine("nantes").start(&network, &["paris"]).await;
    (network, [paris, lyon, nantes])
}

#[tokio::test(start_paused = true)]
async fn nodes_behind_nat_are_reached_by_bridge_or_connection_reversal() {
    let (_network, homes) = three_homes(&machine("paris")).await;
    let [paris, lyon, nantes] = &homes;
    within(3, "all are connected", || homes.iter().all(|a| homes.iter().all(|b| a.reaches(b)))).await;
    let data: Bytes = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
    for (from, to, via) in
        [(lyon, nantes, Some(paris.id)), (paris, lyon, Some(paris.id)), (lyon, paris, None)]
    {
        assert!(from.echo(to, Class::Bulk, data.clone()).await.unwrap() == data);
        assert_eq!(from.pool.bridge_to(to.id), via);
    }
}

#[tokio::test(start_paused = true)]
async fn a_direct_route_replaces_the_bridge_without_a_failed_call() {
    let (network, [paris, lyon, nantes]) = three_homes(&machine("paris")).await;
    within(3, "bridged", || lyon.reaches(&nantes) && nantes.reaches(&lyon)).await;
    network.open("nantes");
    let routes = || (lyon.pool.bridge_to(nantes.id), nantes.pool.bridge_to(lyon.id));
    for _ in 0..300 {
        lyon.echo(&nantes, Class::Small, "hello".into()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(routes(), (None, Some(nantes.id)));
    paris.crash();
    nantes.echo(&lyon, Class::Bulk, "hello".into()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn calls_fail_at_once_while_the_only_bridge_is_down_and_work_again_after_its_restart() {
    let machine = machine("paris");
    let (network, [paris, lyon, nantes]) = three_homes(&machine).await;
    within(3, "bridged", || lyon.reaches(&nantes)).await;
    paris.crash();
    within(2, "the loss is noticed", || !lyon.reaches(&nantes)).await;
    for _ in 0..60 {
        let began = tokio::time::Instant::now();
        lyon.echo(&nantes, Class::Small, "hello".into()).await.unwrap_err();
        assert!(began.elapsed() < Duration::from_millis(100));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let paris = machine.start(&network, &[]).await;
    within(15, "bridged again", || lyon.reaches(&nantes) && paris.reaches(&lyon)).await;
}

#[tokio::test(start_paused = true)]
async fn another_bridge_takes_over() {
    let (network, [paris, lyon, nantes]) = three_homes(&machine("paris")).await;
    within(3, "bridged", || lyon.reaches(&nantes)).await;
    let rented = machine("rented").start(&network, &["paris"]).await;
    within(10, "the second bridge is known", || lyon.reaches(&rented) && nantes.reaches(&rented)).await;
    paris.crash();
    within(2, "it takes over", || lyon.pool.bridge_to(nantes.id) == Some(rented.id)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_bridging_disabled_still_calls_peers_behind_nat() {
    let mut machine = machine("paris");
    machine.limits.max_bridged = 0;
    let (_network, [paris, lyon, nantes]) = three_homes(&machine).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(paris.reaches(&lyon) && !lyon.reaches(&nantes));
}

#[tokio::test(start_paused = true)]
async fn a_node_stays_reachable_after_its_long_polls_expire() {
    let (network, [paris, lyon, _nantes]) = three_homes(&machine("paris")).await;
    tokio::time::sleep(Duration::from_mins(11)).await;
    network.close("late");
    let late = machine("late").start(&network, &["paris"]).await;
    within(3, "bridged", || late.pool.bridge_to(lyon.id) == Some(paris.id)).await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_or_truncated_ticket_closes_the_connection() {
    let (network, _homes) = three_homes(&machine("paris")).await;
    for preamble in [&b"HAYLOFTB0123456789abcdef"[..], b"HAYLOFTB01", b"HAYL"] {
        let mut stream = network.dial("paris").await.unwrap();
        stream.write_all(preamble).await.unwrap();
        let closed = tokio::time::timeout(Duration::from_secs(6), stream.read(&mut [0; 1])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    }
}
