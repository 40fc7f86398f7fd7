//! The object workload: requests on a few shared keys, drawn with the seed's weights. The request count is capped, because requests dominate the
//! cost of a run, and many short runs find more bugs than a few long ones.

use super::clients::SimContext;
use hayloft_common::limits::MIN_PART_SIZE;
use hayloft_gateway::data::ClientRead;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::time::Duration;

fn size(ctx: &SimContext, random: &mut StdRng) -> u64 {
    let (block, inline) = (ctx.world.knobs.size_unit(), ctx.world.knobs.domain.inline_max as u64);
    // Layout churn runs prefer inline objects: each takes one message, so more writes fit around a layout change.
    let size_classes = if ctx.world.knobs.layout_churn && random.random_bool(0.7) { 5..6 } else { 0..20 };
    match random.random_range(size_classes) {
        0 => 0,
        // Equal lengths expose bugs that confuse two versions.
        1 | 5..9 => inline,
        2 => inline + 1,
        3 => block,
        4 => 2 * block + 1,
        9..12 => random.random_range(0..=inline.max(100)),
        12..19 => random.random_range(0..5 * block),
        // Too many blocks to list in the object's row, so the object needs a manifest.
        _ if block <= 4 << 10 => random.random_range(64 * block..80 * block),
        _ => random.random_range(0..8 * block),
    }
}

enum Request {
    Put,
    Delete,
    Copy,
    Multipart,
    Abandon,
    List,
    Get,
}

fn draw(ctx: &SimContext, random: &mut StdRng) -> Request {
    let weights = &ctx.world.knobs.requests;
    let kinds = [
        (Request::Put, weights.put),
        (Request::Delete, weights.delete),
        (Request::Copy, weights.copy),
        (Request::Multipart, weights.multipart),
        (Request::Abandon, weights.abandon),
        (Request::List, weights.list),
    ];
    let total = weights.get + kinds.iter().map(|(_, weight)| weight).sum::<u32>();
    let mut at = random.random_range(0..total.max(1));
    for (request, weight) in kinds {
        if at < weight {
            return request;
        }
        at -= weight;
    }
    Request::Get
}

/// The number of requests that a client may send ahead of its throttled rate.
const BURST: f64 = 5.0;

/// Throttles a client, so that its request budget lasts for the whole round.
struct Throttle {
    began: Duration,
    interval: Duration,
    done: f64,
}

impl Throttle {
    fn new(ctx: &SimContext, until: Duration) -> Self {
        let (began, knobs) = (ctx.world.log.now(), &ctx.world.knobs);
        let share = f64::from(knobs.budget) / knobs.clients as f64;
        Self { began, interval: until.saturating_sub(began).div_f64(share.max(1.0)), done: 0.0 }
    }

    /// Counts a request, and returns the earliest time for the next one.
    fn next(&mut self) -> Duration {
        self.done += 1.0;
        self.began + self.interval.mul_f64((self.done - BURST).max(0.0))
    }
}

/// Runs one client, which sends random requests until the time `until`.
pub(super) async fn run(ctx: SimContext, client: usize, until: Duration) {
    let actor = format!("c{client}");
    let mut random = ctx.world.rng(&actor);
    let keys = ctx.keys();
    let knobs = ctx.world.knobs.clone();
    let gateways = knobs.gateways.len();
    let think_time = knobs.think_time.as_micros() as u64;
    let mut throttle = Throttle::new(&ctx, until);
    while ctx.world.log.now() < until {
        tokio::time::sleep(Duration::from_micros(random.random_range(0..=think_time))).await;
        tokio::time::sleep(throttle.next().saturating_sub(ctx.world.log.now())).await;
        let random = &mut random;
        let key = keys[random.random_range(0..keys.len())].clone();
        // A client usually uses the same gateway, and sometimes a random one.
        let gateway =
            if random.random_bool(0.7) { client % gateways } else { random.random_range(0..gateways) };
        let len = size(&ctx, random);
        match draw(&ctx, random) {
            Request::Put if random.random_bool(knobs.requests.duplicate_fraction) => {
                ctx.put_duplicate(&actor, gateway, &key, random.next_u64()).await;
            }
            Request::Put => {
                let chunking = if random.random_bool(0.1) { 500 } else { random.random_range(0..8) };
                ctx.put(&actor, gateway, &key, len, chunking).await;
            }
            Request::Delete => drop(ctx.delete(&actor, gateway, &key, random.random_bool(0.3)).await),
            Request::Copy => {
                let from = keys[random.random_range(0..keys.len())].clone();
                ctx.copy(&actor, gateway, &from, &key).await;
            }
            Request::Multipart => {
                let large = knobs.large_parts && random.random_bool(0.3);
                let len = if large { MIN_PART_SIZE + len } else { len };
                ctx.multipart(&actor, random, &key, len).await;
            }
            Request::Abandon => ctx.abandon(&actor, random, gateway, &key, len).await,
            Request::List if random.random_bool(0.3) => drop(ctx.list_with_delimiter(&actor, gateway).await),
            Request::List => drop(ctx.list(&actor, gateway, random.random_range(1..=10)).await),
            Request::Get => {
                let part = random.random_bool(0.12).then(|| random.random_range(0.0..1.0));
                let client = ClientRead { customer_key: None, gets_body: &|_, _| true };
                drop(ctx.get_as(Some(client), &actor, gateway, &key, part).await);
            }
        }
    }
}
