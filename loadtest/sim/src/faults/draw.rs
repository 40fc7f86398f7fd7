//! Helpers that pick a fault's victim and duration, and schedule its end.

use super::super::knobs::pick;
use super::super::net::HostId;
use super::super::world::World;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// How long a fault lasts.
pub(super) fn fault_duration(random: &mut StdRng) -> Duration {
    let max_ms = [300, 3_000, 15_000][random.random_range(0..3)];
    Duration::from_millis(random.random_range(50..max_ms))
}

/// Picks a random element. An empty slice consumes no random number.
pub(in super::super) fn any<T: Clone>(random: &mut StdRng, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| pick(random, items))
}

/// A storage node that faults may affect.
pub(super) fn any_storage(world: &World, random: &mut StdRng) -> Option<HostId> {
    any(random, &world.victims(true, false))
}

/// Runs `then` after the delay `after`.
pub(in super::super) fn later(world: &World, after: Duration, then: impl FnOnce(&World) + Send + 'static) {
    let this = world.clone();
    world.tester.spawn("end fault", async move {
        tokio::time::sleep(after).await;
        then(&this);
    });
}
