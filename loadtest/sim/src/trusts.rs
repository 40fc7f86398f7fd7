//! Checks trusts and the counts of their keys under faults.
//!
//! A client adds and removes trusts through any gateway. Every gateway must admit the session of a trust that exists, and refuse that of one
//! whose removal was acknowledged `control_max_age` ago. Each check counts as a request, and no node may record more than were made.

use super::clients::SimContext;
use hayloft_common::schema::KeyId;
use hayloft_common::schema::setting::key_trust::{KeyTrust, TrustRule};
use hayloft_gateway::admin::ActivityCounter;
use hayloft_gateway::http::attribution::{Attribution, KeyStatus};
use hayloft_gateway::http::observe::Finished;
use hayloft_proto::message::activity::{Party, ReadActivity};
use rand::RngExt as _;
use std::time::Duration;

const READ_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST: Finished = Finished {
    api: "s3",
    endpoint: "GetObject",
    status: 200,
    latency: Duration::ZERO,
    duration: Duration::ZERO,
    bytes_sent: 0,
    bytes_received: 0,
};

#[derive(Clone, Copy)]
enum State {
    Added,
    /// A removal has failed, and may still take effect.
    Unknown,
    RemovedAt(Duration),
}

/// Returns whether the gateway admits the trust's session, and the highest count of its key on any node.
async fn use_session(ctx: &SimContext, gateway: usize, trust: KeyTrust) -> Option<(bool, u64)> {
    let used = ctx.call(gateway, move |daemon| async move {
        let is_admitted = daemon.gateway.control.is_trusted(&trust.key, trust.id(), trust.nonce).await?;
        let counter = ActivityCounter::new(daemon.env.clone(), daemon.membership.clone());
        let key = Some((trust.key.clone(), KeyStatus::Authenticated));
        counter.count(&REQUEST, Attribution { key, ..Attribution::default() });
        counter.report(&daemon.gateway).await;
        let (request, mut highest) = (ReadActivity { party: Some(Party::Key(trust.key)) }, 0);
        for node in daemon.membership.connected_nodes().into_iter().take(3) {
            let reply = daemon.membership.cluster().request(node, &request, READ_TIMEOUT).await;
            for (_, activity) in reply.unwrap_or_default().entries {
                highest = highest.max(activity.days.values().map(|day| day.requests).sum());
            }
        }
        Ok((is_admitted, highest))
    });
    used.await.ok()
}

pub(super) async fn run(ctx: SimContext, until: Duration) {
    let (world, mut trusts, mut requests) = (&ctx.world, Vec::<(KeyTrust, State)>::new(), 0);
    let (mut random, max_age) = (world.rng("trusts"), world.knobs.domain.control_max_age);
    let key = KeyId(format!("key-{}-{}", random.random::<u64>(), until.as_millis()));
    for number in 0_u32.. {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..4000))).await;
        let (began, gateway) = (world.log.now(), random.random_range(0..world.knobs.gateways.len()));
        if began >= until {
            return;
        }
        if trusts.is_empty() || random.random_ratio(1, 8) {
            let (key, issuer) = (key.clone(), "https://issuer.invalid".to_owned());
            let subject = Some(number.to_string());
            let rule = TrustRule { issuer, audience: "s3".to_owned(), subject, ..TrustRule::default() };
            let add =
                ctx.call(gateway, |daemon| async move { daemon.gateway.control.add_trust(&key, rule).await });
            trusts.extend(add.await.ok().map(|trust| (trust, State::Added)));
            continue;
        }
        let chosen = random.random_range(0..trusts.len());
        let (trust, state) = &mut trusts[chosen];
        if matches!(state, State::Added) && random.random_ratio(1, 5) {
            let id = trust.id();
            let remove =
                ctx.call(gateway, move |daemon| async move { daemon.gateway.control.remove_trust(id).await });
            *state = remove.await.map_or(State::Unknown, |()| State::RemovedAt(world.log.now()));
            continue;
        }
        requests += 1;
        let Some((is_admitted, counted)) = use_session(&ctx, gateway, trust.clone()).await else { continue };
        ctx.tally(if is_admitted { "trusts: admitted" } else { "trusts: refused" });
        let fault = match *state {
            State::Added if !is_admitted => "refused the session of a trust that exists".to_owned(),
            State::RemovedAt(at) if is_admitted && at + max_age < began => {
                format!("admitted the session of a trust that was removed at {at:?}")
            }
            _ if counted > requests => {
                format!("found {counted} requests recorded, of {requests} that were made")
            }
            _ => continue,
        };
        return ctx.record_violation("trusts", format!("at {began:?}, gateway {gateway} {fault}"));
    }
}
