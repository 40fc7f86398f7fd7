//! Recognizes virtual-hosted requests for a host name that is not below `root_domain`.
//!
//! A path-style endpoint may begin with the name of a bucket too, so the host name causes a refusal only of writes that are valid in both styles.

use super::S3Config;
use super::error::{Code, S3Error, S3Result};
use super::operation::Level;
use super::operations::{self, SUB_RESOURCES};
use futures::future::try_join_all;
use hayloft_common::schema::KeyRow;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::vhost;
use http::{HeaderMap, Method};
use std::net::Ipv4Addr;

const ADVICE: &str = "use path-style addressing in the client, or set s3_api.root_domain on the gateway.";
const MAX_NAME_BYTES: usize = 63;
/// Parameters that only operations on an object have.
const OBJECT_PARAMETERS: [&str; 3] = ["versionId", "uploadId", "partNumber"];
/// Parameters that only a listing of one bucket has.
const LISTING_PARAMETERS: [&str; 8] = [
    "list-type",
    "delimiter",
    "marker",
    "max-keys",
    "start-after",
    "encoding-type",
    "fetch-owner",
    "key-marker",
];
/// Headers that indicate an object write, where the request would otherwise create a bucket.
const OBJECT_HEADERS: [&str; 2] = ["x-amz-copy-source", "x-amz-sdk-checksum-algorithm"];

/// Refuses a request whose path lacks the bucket, because the client has put the bucket into the host name. The request would
/// otherwise run as an operation one level up: a listing as ListBuckets, which looks like an empty bucket, or DeleteObject as
/// DeleteBucket.
pub(super) fn check(method: &Method, level: Level, query: &Query, headers: &HeaderMap) -> S3Result<()> {
    let is_for_bucket = |name: &str| LISTING_PARAMETERS.contains(&name) || SUB_RESOURCES.contains(&name);
    let declared =
        query.get("x-id").and_then(|name| operations::all().find(|operation| operation.name == name));
    let is_misaddressed = match level {
        Level::Service => {
            query.iter().any(|(name, _)| is_for_bucket(name))
                || query.get("prefix").is_some_and(|prefix| prefix.contains('/'))
                || declared.is_some_and(|declared| declared.level != level)
        }
        Level::Bucket => {
            let is_bare_put = method == Method::PUT && query.iter().next().is_none();
            declared.is_some_and(|declared| declared.level == Level::Object)
                || OBJECT_PARAMETERS.iter().any(|name| query.has(name))
                || is_bare_put && OBJECT_HEADERS.iter().any(|name| headers.contains_key(*name))
        }
        Level::Object => false,
    };
    if !is_misaddressed {
        return Ok(());
    }
    let text = format!("The path of the request does not name its bucket. If the host name does, {ADVICE}");
    Err(S3Error::invalid_request(text))
}

/// Whether an error can result from mistaking a key for a bucket, or a bucket for the service.
pub(super) fn may_be_misaddressed(error: &S3Error) -> bool {
    matches!(error.code, Code::NoSuchBucket | Code::InvalidBucketName | Code::MalformedXML)
}

/// Returns advice if the host name begins with another of the key's buckets than `addressed`, and no setting says what the host name means.
pub(super) async fn hint(
    gateway: &Gateway,
    config: &S3Config,
    key: Option<&KeyRow>,
    host: &str,
    addressed: &str,
) -> S3Result<Option<String>> {
    let (name, root_domain) =
        (vhost::without_port(host).trim_end_matches('.'), config.root_domain.as_deref());
    let public = config.auth.public.as_ref().map(|public| vhost::without_port(&public.host));
    let is_declared = name.parse::<Ipv4Addr>().is_ok()
        || root_domain
            .into_iter()
            .chain(public)
            .any(|endpoint| endpoint.trim_matches('.').eq_ignore_ascii_case(name))
        || vhost::bucket_of_host(host, root_domain).is_some();
    let Some(key) = key.filter(|_| !is_declared) else { return Ok(None) };
    let (name, control) = (name.to_ascii_lowercase(), &gateway.control);
    // The name of a bucket may contain dots.
    let prefixes =
        name.match_indices('.').take_while(|(end, _)| *end <= MAX_NAME_BYTES).map(|(end, _)| &name[..end]);
    let prefixes: Vec<&str> = prefixes.filter(|prefix| *prefix != addressed).collect();
    let buckets = try_join_all(prefixes.iter().map(|prefix| control.granted_bucket(key, prefix))).await?;
    for (bucket, id) in prefixes.into_iter().zip(buckets) {
        if id.is_some() && id != control.granted_bucket(key, addressed).await? {
            // Other clients rely on a root domain that is set.
            let path_style = match root_domain {
                Some(_) => "set s3_api.public_url to this endpoint".to_owned(),
                None => format!("set it to \".{name}\""),
            };
            return Ok(Some(format!(
                "The host name begins with the bucket {bucket}. If you meant that bucket, set s3_api.root_domain = \"{}\" on the gateway. \
                 If the path names the bucket, {path_style}.",
                &name[bucket.len()..]
            )));
        }
    }
    Ok(None)
}
