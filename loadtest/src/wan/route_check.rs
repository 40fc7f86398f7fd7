//! Waits until an emulated cluster uses the routes of its topology file, because other routes would give other results.

use super::script::Action;
use super::session::Session;
use super::topology::{HostRole, Route, RouteKind, Topology};
use crate::peer::POLL_INTERVAL;
use anyhow::{Context as _, Result, bail};
use hayloft_common::env::Env;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Allows for four attempts at hole punching.
const TIMEOUT: Duration = Duration::from_mins(1);
/// A member gives up a silent bridge within this time.
const DETOUR_TIMEOUT: Duration = Duration::from_secs(25);
/// Members keep the bridge that they have, so their first choice can differ from the file's by chance. Each detour corrects at least one.
const MAX_DETOURS: usize = 6;

/// A connection that is not dialled directly, as the status lists it.
#[derive(Deserialize)]
struct Listed {
    /// `None` for the client's gateway.
    from: Option<String>,
    to: String,
    via: String,
    punched: bool,
}

struct Difference {
    expected: Route,
    seen: Route,
}

/// Compares the routes of all nodes and of the client's gateway. `hosts` has the index of each node's host, by ID.
fn differences(topology: &Topology, hosts: &BTreeMap<&str, usize>, listed: &[Listed]) -> Vec<Difference> {
    let name = |id: &str| hosts.get(id).map(|host| &topology.hosts[*host].name);
    let gateway = topology.nearest_first(HostRole::Gateway).first().map(|host| &topology.hosts[*host].name);
    let nodes = hosts.keys().map(|id| (Some(*id), name(id)));
    let mut found = Vec::new();
    for (caller, host) in nodes.chain([(None, gateway)]) {
        for expected in topology.routes.iter().filter(|route| Some(&route.from) == host) {
            let entry = listed
                .iter()
                .find(|entry| entry.from.as_deref() == caller && name(&entry.to) == Some(&expected.to));
            let (kind, via) = match entry {
                None => (RouteKind::Direct, None),
                Some(entry) if entry.punched => (RouteKind::Punched, None),
                Some(entry) if name(&entry.via) == host => (RouteKind::Reversed, None),
                Some(entry) => (RouteKind::Bridged, name(&entry.via).cloned()),
            };
            let seen = Route { kind, via, ..expected.clone() };
            if !topology.accepts_route(expected, &seen)
                && found.iter().all(|other: &Difference| other.seen != seen)
            {
                found.push(Difference { expected: expected.clone(), seen });
            }
        }
    }
    found
}

async fn current_differences(session: &Session) -> Result<Vec<Difference>> {
    let operator = session.stores[0].operator()?;
    let status = operator.json(&["status"]).await?;
    let listed =
        Option::<Vec<Listed>>::deserialize(&status["routes"]).context("the status has invalid routes")?;
    let hosts = operator.nodes.iter().map(|(host, node)| (node.id.as_str(), *host)).collect();
    Ok(differences(session.emulator.topology(), &hosts, &listed.unwrap_or_default()))
}

/// The link whose loss moves a route off the wrong bridge. It is that of an end which needs this bridge for no other route, if there is one.
fn detour(topology: &Topology, Difference { expected, seen }: &Difference) -> Option<(usize, usize)> {
    let wrong = seen.via.as_ref().filter(|_| expected.via.is_some())?;
    let needs_it = |end: &String| {
        let mut routes = topology.routes.iter();
        routes.any(|route| route.via.as_ref() == Some(wrong) && [&route.from, &route.to].contains(&end))
    };
    let end = if needs_it(&expected.from) { &expected.to } else { &expected.from };
    topology.host_named(end).zip(topology.host_named(wrong))
}

/// Cuts a link until `route` is as the file says, or for at most [`DETOUR_TIMEOUT`].
async fn force(env: &Env, session: &Session, route: &Route, (a, b): (usize, usize)) -> Result<()> {
    session.emulator.apply(&Action::Cut(vec![(a, b), (b, a)]));
    let deadline = env.now() + DETOUR_TIMEOUT;
    while env.now() < deadline
        && current_differences(session).await?.iter().any(|other| other.expected == *route)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    session.emulator.apply(&Action::Heal(vec![(a, b), (b, a)]));
    Ok(())
}

/// Waits until the cluster is healthy and has the file's routes, or fails with those that differ.
pub(super) async fn await_routes(env: &Env, session: &Session) -> Result<()> {
    let (topology, mut detours, mut deadline) = (session.emulator.topology(), 0, None);
    loop {
        // The status lists only open connections, so a missing one would look direct.
        session.stores[0].operator()?.wait_until_healthy().await?;
        let found = current_differences(session).await?;
        if found.is_empty() {
            return Ok(());
        }
        let wrong_bridge = found.iter().find_map(|each| Some((&each.expected, detour(topology, each)?)));
        if let Some((route, link)) = wrong_bridge.filter(|_| detours < MAX_DETOURS) {
            force(env, session, route, link).await?;
            (detours, deadline) = (detours + 1, None);
        } else if env.now() > *deadline.get_or_insert(env.now() + TIMEOUT) {
            let describe = |Difference { expected, seen }: &Difference| {
                format!("{} to {} is {}, not {}", seen.from, seen.to, seen.describe(), expected.describe())
            };
            bail!(
                "the rehearsal's routes differ from the file's, so its results would be wrong: {}. Export the cluster again when its \
                 routes are stable, or correct these routes in the file",
                found.iter().map(describe).collect::<Vec<_>>().join("; ")
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
