//! Encryption tests on a cluster without faults. They verify that the plaintext scan finds unencrypted data, and that every kind of forgery is
//! rejected.

use super::marked::{self, Phase};
use super::{dishonest, secrecy, set_up};
use crate::clients::SimContext;
use crate::knobs::Knobs;
use crate::options::{Dishonesty, Encryption, Members};
use crate::quiet::QuietCluster;
use hayloft_common::k2v::KeyRange;
use hayloft_proto::quorum::k2v::RangeQuery;
use std::collections::BTreeSet;
use std::time::Duration;

/// Runs `test` with node 0 as the dishonest node. That node is in the gateway's zone, so every read queries it.
fn on_a_cluster<F: Future<Output = ()>>(
    mode: Encryption,
    dishonesty: Dishonesty,
    test: impl FnOnce(SimContext) -> F,
) {
    let change = |knobs: &mut Knobs| {
        (knobs.members.kind, knobs.victims, knobs.domain.compression) = (Members::Roster, None, Some(1));
        (knobs.encryption.mode, knobs.encryption.dishonesty, knobs.encryption.forger) = (mode, dishonesty, 0);
        knobs.workers.anti_entropy_interval = Duration::from_secs(20);
    };
    QuietCluster::with(change).run(test);
}

fn count(ctx: &SimContext, what: &str) -> u64 {
    ctx.counts.lock().get(what).copied().unwrap_or_default()
}

#[test]
fn the_scan_finds_all_marked_data_without_encryption_and_none_with_it() {
    let all: BTreeSet<&str> = marked::needles(Some(1)).into_iter().map(|(name, _)| name).collect();
    assert!(all.contains("a compressed block"));
    for (mode, expected) in [(Encryption::Off, all), (Encryption::On, BTreeSet::new())] {
        on_a_cluster(mode, Dishonesty::Off, |ctx| async move {
            secrecy::watch_network(&ctx.world);
            marked::store(&ctx).await.unwrap();
            marked::check(&ctx, 0, Phase::Quiescent).await;
            assert_eq!(ctx.world.network.found(), expected, "sent");
            assert_eq!(secrecy::stored_on(&ctx.world, 0).unwrap(), expected, "stored");
        });
    }
}

async fn read_item_range(ctx: &SimContext) {
    let range = ctx.call(0, |daemon| async move {
        let bucket = daemon.gateway.control.resolve(marked::BUCKET).await?;
        let query = RangeQuery {
            partition_key: "p".into(),
            range: KeyRange::all(),
            limit: None,
            conflicts_only: false,
            tombstones: false,
        };
        Ok(daemon.k2v.range(bucket.id(), &query, false).await.unwrap().items.len())
    });
    assert_eq!(range.await.unwrap(), 1);
}

#[test]
fn every_kind_of_forged_reply_is_rejected_and_all_requests_succeed() {
    on_a_cluster(Encryption::On, Dishonesty::Replies, |ctx| async move {
        let world = &ctx.world;
        set_up(&ctx).await.unwrap();
        dishonest::start(&ctx);
        // The forger has one counter for each of its seven techniques, one for each of six message types, and one for injected rows.
        let (kinds, mut rounds) = (7 + 6 + 1, 0);
        while world.forger.counts().len() < kinds {
            rounds += 1;
            assert!(rounds <= 50, "{:?}", world.forger.counts());
            marked::rewrite(&ctx, 0).await;
            marked::check(&ctx, 0, Phase::Quiescent).await;
            dishonest::check_forged_rows(&ctx, 0, Phase::Quiescent).await;
            read_item_range(&ctx).await;
        }
        assert_eq!(count(&ctx, "marked put: ok"), rounds);
        let reported: Vec<_> = world.rejections().into_iter().map(|(node, _)| node).collect();
        assert_eq!(reported, [world.id(0)]);
    });
}

#[test]
fn forged_rows_that_honest_nodes_have_copied_take_no_effect() {
    on_a_cluster(Encryption::On, Dishonesty::Tables, |ctx| async move {
        set_up(&ctx).await.unwrap();
        dishonest::store_forged_rows(ctx.clone()).await;
        assert_eq!(count(&ctx, "forgery: stored"), ctx.world.forger.forged_rows().len() as u64);
        tokio::time::sleep(Duration::from_mins(2)).await;
        dishonest::check_forged_rows(&ctx, 0, Phase::Quiescent).await;
        marked::check(&ctx, 0, Phase::Quiescent).await;
        assert!(count(&ctx, "forgery: reported as damaged") > 0);
        assert!(ctx.world.rejections().len() > 1, "the rows have not spread");
    });
}
