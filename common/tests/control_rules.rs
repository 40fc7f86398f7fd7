//! The removal of grants from a key's row, and the prefixes that lifecycle rules can match.

use hayloft_common::crdt::{Lww, LwwMap};
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Lifecycle, LifecycleItem};
use hayloft_common::schema::{KeyId, KeyRow, Permissions, Row as _};
use hayloft_common::stamp::Stamp;
use proptest::prelude::*;
use serde_json::json;

const LIVE: u8 = 200;

fn key(buckets: impl Iterator<Item = u8>) -> KeyRow {
    let grant = |n| (BucketId([n; 16]), Lww::new(Stamp { micros: 1, writer: 2 }, Permissions::ALL));
    KeyRow {
        id: KeyId("key".into()),
        secret: String::new(),
        created_ms: 0,
        deleted: false,
        name: Lww::default(),
        expires_ms: Lww::default(),
        create_bucket: Lww::default(),
        buckets: buckets.map(grant).collect(),
        local_aliases: LwwMap::new(),
        sealed: None,
    }
}

proptest! {
    #[test]
    fn replicas_converge_and_keep_live_grants_whichever_removals_they_miss(
        removals in prop::collection::vec((0..LIVE, 2..50_u64, any::<[bool; 2]>()), 0..150),
    ) {
        let mut replicas = [key(0..=LIVE), key(0..=LIVE), key(0..=LIVE)];
        for (bucket, micros, reaches) in &removals {
            let mut change = key(0..0);
            change.remove_grant(BucketId([*bucket; 16]), Stamp { micros: *micros, writer: 0 });
            for (replica, _) in replicas.iter_mut().zip([true, reaches[0], reaches[1]]).filter(|(_, reaches)| *reaches) {
                replica.merge(&change);
            }
        }
        let complete = &replicas[0];
        prop_assert!(complete.buckets.len() <= complete.grants().count() + 32);
        prop_assert!(complete.grants().all(|(id, _)| removals.iter().all(|(bucket, ..)| *bucket != id.0[0])));
        for (to, from) in [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)].repeat(3) {
            let other = replicas[from].clone();
            replicas[to].merge(&other);
        }
        prop_assert!(replicas.iter().all(|replica| *replica == replicas[0]));
        prop_assert_eq!(replicas[0].buckets[&BucketId([LIVE; 16])].value, Permissions::ALL);
    }

    #[test]
    fn a_key_that_a_rule_expires_is_under_exactly_one_prefix(
        rules in prop::collection::vec(("[ab]{0,2}", 0..3, any::<bool>()), 1..5),
        key in "[ab]{1,3}",
    ) {
        let rule = |(prefix, form, is_enabled): &(String, i32, bool)| {
            let mut rule = match form {
                0 => json!({ "Prefix": prefix }),
                1 => json!({ "Filter": { "Prefix": prefix } }),
                _ => json!({ "Filter": { "And": { "Prefix": prefix, "ObjectSizeGreaterThan": 0 } } }),
            };
            rule["Status"] = if *is_enabled { "Enabled" } else { "Disabled" }.into();
            rule["NoncurrentVersionExpiration"] = json!({ "NoncurrentDays": 1 });
            rule
        };
        let rules: Lifecycle = serde_json::from_value(json!({ "Rule": rules.iter().map(rule).collect::<Vec<_>>() })).unwrap();
        let is_expired = rules.expires_noncurrent(&LifecycleItem { key: &key, size: 1, tags: None, since_ms: 0 }, 0, u64::MAX);
        let under = rules.version_prefixes(true).into_iter().filter(|prefix| key.starts_with(prefix)).count();
        prop_assert_eq!(under, usize::from(is_expired));
        prop_assert!(rules.version_prefixes(false).is_empty() && rules.upload_prefixes().is_empty());
    }
}
