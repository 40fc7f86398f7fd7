//! Formats the client settings (endpoint and credentials) for a newly created bucket and its access key.

use super::table::quoted;
use crate::client::Client;
use hayloft_proto::admin::KeyInfo;

/// Shell `export` lines, which the AWS CLI, restic and most SDKs understand.
pub(super) fn settings(client: &Client, bucket: &str, key: &KeyInfo) -> String {
    let endpoint = key.public_url.as_deref().or(client.s3_url.as_deref()).unwrap_or("http://GATEWAY:3900");
    let advice = match key.public_url {
        Some(_) => "",
        None => "On another machine, replace the host and port with those at which it reaches the gateway. ",
    };
    format!(
        "# {advice}Use path-style addressing.\n\
         export AWS_ENDPOINT_URL={}\nexport AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}\nexport AWS_DEFAULT_REGION=us-east-1\n\
         export RESTIC_REPOSITORY=\"s3:$AWS_ENDPOINT_URL/{bucket}\"\n",
        quoted(endpoint.trim_end_matches('/')),
        key.access_key_id,
        key.secret_access_key.as_deref().unwrap_or_default(),
    )
}
