//! When events are stored, in a gateway whose periodic job does not run.

use hayloft_gateway_data::{EventState, Gateway};
use hayloft_gateway_testing::fixtures::{gateway, setup};

async fn listed(gateway: &Gateway) -> Vec<String> {
    let list = gateway.events.list(&gateway.items, None, 10).await.unwrap();
    let mut all: Vec<_> = list.events.into_iter().map(|event| event.what).collect();
    all.sort_unstable();
    all
}

#[tokio::test(start_paused = true)]
async fn a_change_is_stored_at_once_or_else_when_its_gateway_stops() {
    let (replicas, ours, _) = setup(1, 1);
    let (other, events, items) = (gateway(&replicas), &ours.events, &ours.items);
    assert_eq!(events.store_change(items, "anna", "a".into()).await, EventState::Stored);
    assert_eq!(listed(&other).await, ["a"]);
    replicas.items.set_dead(true);
    assert_eq!(events.store_change(items, "anna", "b".into()).await, EventState::Pending);
    replicas.items.set_dead(false);
    events.record_change("anna", "c".into());
    assert_eq!(listed(&other).await, ["a"]);
    events.close(items).await;
    assert_eq!(listed(&other).await, ["a", "b", "c"]);
}
