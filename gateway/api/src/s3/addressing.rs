//! Recognizes virtual-hosted requests for a host name that is not below `root_domain`.
//!
//! The host name alone never causes a refusal: a path-style endpoint may begin with the name of a bucket too.

use super::error::{Code, S3Error, S3Result};
use super::operation::Level;
use super::operations::{self, SUB_RESOURCES};
use hayloft_common::schema::KeyRow;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::vhost;
use http::{HeaderMap, Method};
use std::net::Ipv4Addr;

const ADVICE: &str = "use path-style addressing in the client, or set s3_api.root_domain on the gateway.";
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

/// Whether a CreateBucket request has the metadata of an object. This suggests a misaddressed PutObject but does not prove it,
/// because some clients add headers to every request.
pub(super) fn has_object_metadata(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with("x-amz-meta-"))
}

/// Returns a hint if the host name starts with a different bucket than the path. Only reveals buckets that the key has rights on.
pub(super) async fn hint(
    gateway: &Gateway,
    key: Option<&KeyRow>,
    host: &str,
    addressed: &str,
) -> Option<String> {
    let name = vhost::without_port(host).to_ascii_lowercase();
    let (label, _) =
        name.split_once('.').filter(|(label, _)| *label != addressed && name.parse::<Ipv4Addr>().is_err())?;
    let access = gateway.control.bucket_access(Some(&key?.id), label, false).await.ok()?;
    access
        .permissions
        .any()
        .then(|| format!("The host name begins with the bucket {label}. If you meant that bucket, {ADVICE}"))
}
