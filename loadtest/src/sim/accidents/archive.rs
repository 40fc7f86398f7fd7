//! A bucket whose old version a lifecycle rule may delete only after a month, so that a wrong clock has something to destroy.

use crate::sim::clients::Site;
use crate::sim::content::{Named, body};
use hayloft_common::schema::setting::{Lifecycle, Setting as _, Versioning};
use hayloft_gateway::daemon::with_cluster_time;
use hayloft_gateway::domain::{BodyChecks, Gateway, NewBucket, PutObject};
use hayloft_gateway::lifecycle;
use hayloft_gateway::store::cluster::ClusterStore;
use std::sync::Arc;

const BUCKET: &str = "archive";
const KEY: &str = "ledger";
const VERSIONING: &[u8] = br#"{"Status":"Enabled"}"#;
const RULES: &[u8] =
    br#"{"Rule":[{"Prefix":"","Status":"Enabled","NoncurrentVersionExpiration":{"NoncurrentDays":30}}]}"#;

/// Its first version is from before versioning.
pub(super) async fn create(site: &Site) -> anyhow::Result<()> {
    let len = 2 * site.world.knobs.size_unit();
    let created = site.call(0, move |front| {
        Box::pin(async move {
            let Gateway { control, objects, .. } = &*front.gateway;
            control
                .create_bucket(NewBucket { global_alias: Some(BUCKET.into()), ..NewBucket::default() })
                .await?;
            let bucket = control.resolve(BUCKET).await?;
            for (generation, (setting, document)) in
                (1..).zip([(Versioning::NUMBER, VERSIONING), (Lifecycle::NUMBER, RULES)])
            {
                let named = Named::fresh(KEY, generation, len);
                let (bucket, metadata) = (bucket.clone(), named.metadata());
                let id = bucket.id();
                let put = PutObject {
                    bucket,
                    key: KEY.into(),
                    metadata,
                    checks: BodyChecks::default(),
                    class: None,
                };
                objects.put(put, body(&named, 0..len, 0)).await?;
                control.set_setting(id, setting, Some(document.to_vec())).await?;
            }
            Ok(())
        })
    });
    created.await.map_err(|failure| anyhow::anyhow!("the archive cannot be created: {failure}"))
}

/// Applies the lifecycle rules through the first gateway, by the cluster's time.
pub(super) async fn expire(site: &Site) {
    let domain = site.world.knobs.domain.clone();
    let done = site.call(0, move |front| {
        Box::pin(async move {
            let env = with_cluster_time(front.env, front.membership.clone());
            let store = Arc::new(ClusterStore::new(front.membership.cluster().clone(), domain.block_relay));
            let idle: lifecycle::Answered = Arc::new(|| 0);
            lifecycle::run_due(&Gateway::new(env.clone(), store, domain), &env, &idle).await
        })
    });
    site.count("lifecycle", &done.await);
}
