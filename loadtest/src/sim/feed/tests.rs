//! Staged situations that random runs seldom meet. Each passes the checks of a run, and fails them with its planted bug.

use super::Consumers;
use crate::sim::clients::Site;
use crate::sim::knobs::{FeedKnobs, Knobs};
use crate::sim::options::Bug;
use crate::sim::quiet::on_a_changed_cluster;
use std::time::Duration;

const KEY: &str = "key";
const SECOND: Duration = Duration::from_secs(1);

/// Runs `test` on a quiet cluster with two gateways and these consumers.
fn with_consumers<T>(bug: Option<Bug>, feed: FeedKnobs, test: impl AsyncFnOnce(&Site, &Consumers) -> T) -> T {
    let change = |knobs: &mut Knobs| {
        (knobs.feed, knobs.versions) = (Some(feed), false);
        knobs.domain.planted = bug.map(Bug::planted).unwrap_or_default();
    };
    on_a_changed_cluster((bug, &[Duration::ZERO; 2], true), change, |site| async move {
        let consumers = Consumers::start(&site).await.unwrap().unwrap();
        test(&site, &consumers).await
    })
}

/// The object is replaced during its upload. No event can mend the copy, because readers have stopped sealing. Returns the size of
/// the copy.
async fn replaced_during_its_upload(site: &Site, consumers: &Consumers) -> Option<u64> {
    let store = &consumers.targets.store;
    tokio::time::sleep(30 * SECOND).await;
    store.delay_next_upload(20 * SECOND);
    assert!(site.put("t", 0, KEY, 10, 0).await);
    tokio::time::sleep(10 * SECOND).await;
    assert_eq!(store.current(KEY), None);
    site.world.on_gateway_start(|front| front.gateway.feed.set_seal_delay(Duration::from_hours(1)));
    assert!(site.put("t", 0, KEY, 20, 0).await);
    tokio::time::sleep(40 * SECOND).await;
    store.current(KEY).map(|(size, _)| size)
}

#[test]
fn replication_reads_an_object_again_after_it_has_sent_it() {
    let feed = FeedKnobs { has_replication: true, ..FeedKnobs::default() };
    assert_eq!(with_consumers(None, feed, replaced_during_its_upload), Some(20));
    assert_eq!(with_consumers(Some(Bug::NoSecondRead), feed, replaced_during_its_upload), Some(10));
}
