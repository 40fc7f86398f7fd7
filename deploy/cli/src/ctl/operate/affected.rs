//! Looks up the buckets that a report of lost blocks names.

use crate::client::Client;
use hayloft_proto::admin::{BucketFeed, BucketListItem, Endpoint};
use std::collections::BTreeMap;

/// Advice to repair from the replica, if an affected bucket is replicated. Empty if the token may not list feeds.
pub(super) async fn replica_advice(client: &Client, is_affected: impl Fn(&str) -> bool) -> &'static str {
    let (_, feeds) =
        client.get_as::<Vec<BucketFeed>>(Endpoint::ListBucketFeeds, &[]).await.unwrap_or_default();
    let affected = feeds.iter().filter(|feed| is_affected(&feed.bucket_id.to_string()));
    if affected.flat_map(|feed| &feed.subscribers).any(|subscriber| subscriber.replication.is_some()) {
        "A replica may have these objects: first run `hayloft bucket repair`, which fetches them back. A purge never changes the replica.\n"
    } else {
        ""
    }
}

/// Names by bucket ID. Empty if the token may not list buckets; the report then shows the IDs.
pub(super) async fn bucket_names(client: &Client) -> BTreeMap<String, String> {
    let (_, buckets) = client.get_as::<Vec<_>>(Endpoint::ListBuckets, &[]).await.unwrap_or_default();
    let name =
        |bucket: BucketListItem| Some((bucket.id.to_string(), bucket.global_aliases.into_iter().next()?));
    buckets.into_iter().filter_map(name).collect()
}
