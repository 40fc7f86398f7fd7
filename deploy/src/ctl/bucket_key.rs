//! Creates the key of a new bucket, and shows the settings with which a client uses both.

use super::table::quoted;
use crate::client::{Client, read};
use hayloft_proto::admin::{
    BucketInfo, BucketKeyPermissions, BucketPermissions, Endpoint, KeyInfo, KeySettings,
};
use serde_json::Value;

/// Creates a key that can read and write the bucket, but not change its settings.
pub(super) async fn create(
    client: &Client,
    name: &str,
    bucket: &BucketInfo,
) -> anyhow::Result<(Value, KeyInfo)> {
    let settings = KeySettings { name: Some(name.to_owned()), ..KeySettings::default() };
    let json = client.post(Endpoint::CreateKey, &[], &settings).await?;
    let key: KeyInfo = read(Endpoint::CreateKey, &json)?;
    let permissions = BucketPermissions { read: true, write: true, owner: false };
    let allow =
        BucketKeyPermissions { bucket_id: bucket.id, access_key_id: key.access_key_id.clone(), permissions };
    client.post(Endpoint::AllowBucketKey, &[], &allow).await?;
    Ok((json, key))
}

/// Lines for a shell, which the AWS CLI, restic and most SDKs understand.
pub(super) fn settings(client: &Client, bucket: &str, key: &KeyInfo) -> String {
    let endpoint = client.s3_url.as_deref().unwrap_or("http://GATEWAY:3900");
    format!(
        "# On another machine, replace the host and port with those at which it reaches the gateway. Use path-style addressing.\n\
         export AWS_ENDPOINT_URL={}\nexport AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}\nexport AWS_DEFAULT_REGION=us-east-1\n\
         export RESTIC_REPOSITORY=\"s3:$AWS_ENDPOINT_URL/{bucket}\"\n",
        quoted(endpoint),
        key.access_key_id,
        key.secret_access_key.as_deref().unwrap_or_default(),
    )
}
