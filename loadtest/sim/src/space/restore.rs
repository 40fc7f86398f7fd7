//! Checks that a full cluster restores a deleted object, whose blocks it still has.

use crate::admin::AdminClient;
use crate::archive::BucketClient;
use crate::clients::SimContext;
use anyhow::ensure;
use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_proto::admin::{Endpoint, RestoredObjects};
use serde_json::json;

const BUCKET: &str = "restored";

/// Deletes an object while there is space.
pub(super) async fn prepare(ctx: &SimContext) -> anyhow::Result<()> {
    let client = BucketClient::create(ctx, 0, BUCKET.into()).await?;
    client.set(Versioning::NUMBER, Some(json!({"Status": "Enabled"}))).await?;
    client.put("key", None).await?;
    Ok(client.delete("key", None).await?)
}

pub(super) async fn check(ctx: &SimContext) -> anyhow::Result<()> {
    let (admin, request) =
        (AdminClient { world: &ctx.world, gateway: 0 }, json!({"bucket": BUCKET, "missing": true}));
    let response = admin.call::<RestoredObjects>(Endpoint::RestoreObjects, String::new(), request).await;
    ensure!(
        response.as_ref().is_ok_and(|response| response.restored == 1),
        "a full cluster cannot restore: {response:?}"
    );
    ctx.tally("space: restored while full");
    Ok(())
}
