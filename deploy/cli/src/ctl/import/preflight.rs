//! Checks an import plan against this cluster and the source store before anything is changed. A dry run performs these checks too.

use super::plan::{Bucket, Key, Plan, Reader};
use crate::client::{Client, ClientError, none_if_not_found};
use crate::http::HttpError;
use crate::s3::{Access, S3Error, S3Object};
use hayloft_common::env::Env;
use hayloft_common::schema::KeyId;
use hayloft_proto::admin::{BucketInfo, Endpoint, KeyInfo};
use hayloft_proto::http::signer::Credentials;
use serde_json::Value;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const NO_READER: &str = "no imported key may list it and read all of its objects in the old store";

/// The state of a planned bucket in this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BucketState {
    /// No bucket, or an empty one.
    Empty,
    /// A bucket that is already being migrated from an origin.
    Migrating,
    /// A bucket with objects, from an earlier import.
    InUse,
    /// A bucket with objects or keys that do not come from the old store.
    Unrelated,
}

/// The statements of a bucket's policy.
pub(super) fn policy_statements(info: &BucketInfo) -> serde_json::Result<Vec<Value>> {
    let Some(text) = info.settings.get("policy").and_then(|policy| policy["Policy"].as_str()) else {
        return Ok(Vec::new());
    };
    let policy: Value = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
    Ok(match &policy["Statement"] {
        Value::Array(all) => all.clone(),
        one => vec![one.clone()],
    })
}

/// Removes from the plan the keys that are invalid in Hayloft, and those whose id is taken by a different key.
pub(super) async fn check_keys(client: &Client, plan: &mut Plan) -> Result<(), ClientError> {
    for key in std::mem::take(&mut plan.keys) {
        match skip_reason(client, &key).await? {
            Some(reason) => plan.skipped.push(format!("key {}: {reason}", key.id)),
            None => plan.keys.push(key),
        }
    }
    plan.drop_unknown_keys();
    Ok(())
}

async fn skip_reason(client: &Client, key: &Key) -> Result<Option<&'static str>, ClientError> {
    if !KeyId::is_well_formed(&key.id) || !KeyId::is_valid_secret(&key.secret) {
        return Ok(Some(KeyId::RULES));
    }
    // Check that the key exists before requesting its secret, because reading secrets needs an additional scope in the admin token.
    if none_if_not_found(client.get(Endpoint::GetKeyInfo, &[("id", &key.id)]).await)?.is_none() {
        return Ok(None);
    }
    let (_, existing) =
        client.get_as::<KeyInfo>(Endpoint::GetKeyInfo, &[("id", &key.id), ("showSecretKey", "true")]).await?;
    let has_different_secret = existing.secret_access_key.as_ref() != Some(&key.secret);
    Ok(has_different_secret.then_some("a key with this id and another secret exists here; it gets no rights"))
}

pub(super) async fn bucket_state(
    client: &Client,
    bucket: &Bucket,
    keys: &[Key],
) -> anyhow::Result<BucketState> {
    let Some(info) = none_if_not_found(client.bucket_named(&bucket.name).await)? else {
        return Ok(BucketState::Empty);
    };
    let id = info.id.to_string();
    let has_origin =
        none_if_not_found(client.get(Endpoint::GetBucketOrigin, &[("id", &id)]).await)?.is_some();
    let is_granted = |id: &str| bucket.rights.contains_key(id) || bucket.statements.contains_key(id);
    let is_in_policy = policy_statements(&info)?.iter().any(|statement| {
        let principals = statement["Principal"]["AWS"].as_array().into_iter().flatten();
        principals.filter_map(Value::as_str).any(|id| is_granted(id) && keys.iter().any(|key| key.id == id))
    });
    let was_imported = is_in_policy || info.keys.iter().any(|key| is_granted(&key.access_key_id));
    let is_unused = info.keys.is_empty() && (info.objects == 0 || has_origin);
    Ok(if !was_imported && !is_unused {
        BucketState::Unrelated
    } else if has_origin {
        BucketState::Migrating
    } else if info.objects > 0 {
        BucketState::InUse
    } else {
        BucketState::Empty
    })
}

/// Tries to list the bucket in the source store with each key in `bucket.readers`. Returns the first key that succeeds, or the last error.
pub(super) async fn probe<'a>(
    bucket: &'a Bucket,
    endpoint: &str,
    region: &str,
) -> Result<&'a Reader, String> {
    let mut reason = NO_READER.to_owned();
    for reader in &bucket.readers {
        let access = Access {
            endpoint: endpoint.to_owned(),
            credentials: Credentials::new(region, &reader.key.id, &reader.key.secret),
        };
        // A GET without an object key is a listing. `--ca-cert` does not apply, because the gateways will not have it.
        let listing = S3Object::new(Env::real(), access, None, (&reader.bucket, ""), PROBE_TIMEOUT)
            .map_err(|error| format!("{error:#}"))?;
        match listing.put_or_get(None).await {
            Ok(()) => return Ok(reader),
            Err(S3Error::Http(HttpError::UntrustedCertificate { url })) => {
                return Err(format!(
                    "the certificate of {url} is not issued by a trusted CA. Install the CA on this machine and the gateways, \
                     or use `hayloft bucket origin set --ca-file`"
                ));
            }
            Err(error) => reason = format!("listing it with the key {} failed: {error}", reader.key.id),
        }
    }
    Err(reason)
}
