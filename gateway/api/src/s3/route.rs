//! Routes a request to an operation by its method, path and query.
//!
//! In S3 the query selects the operation: `PUT /bucket/key?tagging` must never be treated as PutObject. Unsupported subresources are
//! therefore rejected. So is any unknown parameter without a value on a request that modifies data, because it may be a future
//! subresource. Other unknown parameters are ignored, as in S3, because applications add their own to URLs.

use super::addressing;
use super::error::{S3Error, S3Result};
use super::operation::{Level, Operation};
use super::operations::{self, Row, SUB_RESOURCES};
use hayloft_gateway_http::query::Query;
use http::header::ALLOW;
use http::{HeaderMap, Method};

/// The parameter that selects ListenBucketNotification. Clients repeat it for each event name.
const EVENTS: &str = "events";

/// Finds the operation. `query` must not include the parameters of a presigned URL.
pub(super) fn route(
    method: &Method,
    level: Level,
    query: &Query,
    headers: &HeaderMap,
) -> S3Result<&'static Row> {
    if level == Level::Service && query.has(EVENTS) {
        return Err(S3Error::not_implemented(
            "ListenNotification, which listens to all buckets (name one bucket)",
        ));
    }
    addressing::check(method, level, query, headers)?;
    let is_candidate = |row: &&Row| row.operation.level == level && row.operation.method == method.as_str();
    let mut candidates = operations::rows().filter(is_candidate).peekable();
    if candidates.peek().is_none() {
        return Err(wrong_method(method, level));
    }
    let row = candidates
        .find(|row| is_selected(&row.operation, query, headers))
        .ok_or_else(|| unsupported_query(method, query))?;
    let only_reads = [Method::GET, Method::HEAD].contains(method);
    for (name, value) in query.iter() {
        if row.operation.has_param(name) {
            if name != EVENTS && query.iter().filter(|(other, _)| *other == name).count() > 1 {
                return Err(S3Error::argument(name, "", "A query parameter is given more than once."));
            }
        } else if SUB_RESOURCES.contains(&name) || (value.is_empty() && !only_reads) {
            return Err(S3Error::not_implemented(format_args!(
                "`?{name}` for {method} requests of this kind"
            )));
        }
    }
    Ok(row)
}

fn is_selected(operation: &Operation, query: &Query, headers: &HeaderMap) -> bool {
    let selects = |selector: &&str| match selector.split_once('=') {
        Some((name, value)) => query.get(name) == Some(value),
        None => query.has(selector),
    };
    let has = |header: &&str| {
        let (name, start) = header.split_once('=').unwrap_or((header, ""));
        headers.get(name).is_some_and(|value| value.as_bytes().starts_with(start.as_bytes()))
    };
    (operation.selected_by.is_empty() || operation.selected_by.iter().any(selects))
        && operation.required_headers.iter().all(has)
}

fn wrong_method(method: &Method, level: Level) -> S3Error {
    let mut allowed: Vec<&str> = operations::all().filter(|o| o.level == level).map(|o| o.method).collect();
    allowed.sort_unstable();
    allowed.dedup();
    S3Error::method_not_allowed().with("Method", method.as_str()).with_header(ALLOW, allowed.join(", "))
}

/// The error for a supported method and level with an unsupported query.
fn unsupported_query(method: &Method, query: &Query) -> S3Error {
    let name = query.iter().next().map_or("no sub-resource", |parameter| parameter.0);
    S3Error::not_implemented(format_args!("{method} requests of this kind with `{name}`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::error::Code;
    use crate::s3::operations::{OPERATIONS, SETTINGS, UNSUPPORTED_SETTINGS};
    use http::{HeaderName, HeaderValue};

    const COPY: &str = "x-amz-copy-source";

    fn find(method: &Method, level: Level, query: &str, header: &'static str) -> Result<&'static str, Code> {
        let value = if header == "content-type" { "multipart/form-data; boundary=a" } else { "b/k" };
        let sent =
            (!header.is_empty()).then(|| (HeaderName::from_static(header), HeaderValue::from_static(value)));
        let headers = sent.into_iter().collect();
        let found = route(method, level, &Query::parse(query).unwrap(), &headers);
        found.map(|row| row.operation.name).map_err(|e| e.code)
    }

    #[test]
    fn each_operation_is_found() {
        use Level::{Bucket, Object, Service};
        let table: [(Method, Level, &str, &str, &str); 53] = [
            (Method::GET, Service, "", "", "ListBuckets"),
            (Method::GET, Service, "x-id=ListBuckets&max-buckets=3", "", "ListBuckets"),
            (Method::PUT, Bucket, "", "", "CreateBucket"),
            (Method::HEAD, Bucket, "", "", "HeadBucket"),
            (Method::DELETE, Bucket, "", "", "DeleteBucket"),
            (Method::GET, Bucket, "location", "", "GetBucketLocation"),
            (Method::GET, Bucket, "versioning=", "", "GetBucketVersioning"),
            (Method::PUT, Bucket, "versioning", "", "PutBucketVersioning"),
            (Method::GET, Bucket, "acl", "", "GetBucketAcl"),
            (Method::GET, Bucket, "", "", "ListObjects"),
            (Method::GET, Bucket, "prefix=a&marker=b", "", "ListObjects"),
            (Method::GET, Bucket, "list-type=2&fetch-owner=true", "", "ListObjectsV2"),
            (Method::GET, Bucket, "uploads&prefix=a", "", "ListMultipartUploads"),
            (Method::GET, Bucket, "versions&key-marker=a", "", "ListObjectVersions"),
            (Method::GET, Bucket, "events=a&events=b&prefix=&ping=10", "", "ListenBucketNotification"),
            (Method::POST, Bucket, "delete", "", "DeleteObjects"),
            (Method::POST, Bucket, "", "content-type", "PostObject"),
            (Method::GET, Bucket, "encryption", "", "GetBucketEncryption"),
            (Method::PUT, Bucket, "encryption", "", "PutBucketEncryption"),
            (Method::DELETE, Bucket, "encryption", "", "DeleteBucketEncryption"),
            (Method::PUT, Bucket, "acl", "", "PutBucketAcl"),
            (Method::GET, Bucket, "policyStatus", "", "GetBucketPolicyStatus"),
            (Method::GET, Bucket, "policy", "", "GetBucketPolicy"),
            (Method::PUT, Bucket, "policy", "", "PutBucketPolicy"),
            (Method::DELETE, Bucket, "policy", "", "DeleteBucketPolicy"),
            (Method::GET, Bucket, "object-lock", "", "GetObjectLockConfiguration"),
            (Method::PUT, Bucket, "object-lock", "", "PutObjectLockConfiguration"),
            (Method::GET, Bucket, "lifecycle", "", "GetBucketLifecycleConfiguration"),
            (Method::PUT, Bucket, "lifecycle", "", "PutBucketLifecycleConfiguration"),
            (Method::DELETE, Bucket, "lifecycle", "", "DeleteBucketLifecycle"),
            (Method::GET, Object, "retention", "", "GetObjectRetention"),
            (Method::PUT, Object, "retention", "", "PutObjectRetention"),
            (Method::GET, Object, "legal-hold", "", "GetObjectLegalHold"),
            (Method::PUT, Object, "legal-hold", "", "PutObjectLegalHold"),
            (Method::PUT, Object, "acl", "", "PutObjectAcl"),
            (Method::GET, Object, "", "", "GetObject"),
            (Method::GET, Object, "versionId=null&partNumber=1", "", "GetObject"),
            (Method::HEAD, Object, "", "", "HeadObject"),
            (Method::GET, Object, "acl", "", "GetObjectAcl"),
            (Method::GET, Object, "tagging", "", "GetObjectTagging"),
            (Method::PUT, Object, "tagging", "", "PutObjectTagging"),
            (Method::DELETE, Object, "tagging", "", "DeleteObjectTagging"),
            (Method::GET, Object, "attributes", "", "GetObjectAttributes"),
            (Method::PUT, Object, "", "", "PutObject"),
            (Method::PUT, Object, "x-id=PutObject", "", "PutObject"),
            (Method::PUT, Object, "", COPY, "CopyObject"),
            (Method::DELETE, Object, "", "", "DeleteObject"),
            (Method::POST, Object, "uploads", "", "CreateMultipartUpload"),
            (Method::PUT, Object, "partNumber=1&uploadId=x", "", "UploadPart"),
            (Method::PUT, Object, "partNumber=1&uploadId=x", COPY, "UploadPartCopy"),
            (Method::GET, Object, "uploadId=x", "", "ListParts"),
            (Method::POST, Object, "uploadId=x", "", "CompleteMultipartUpload"),
            (Method::DELETE, Object, "uploadId=x", "", "AbortMultipartUpload"),
        ];
        for (method, level, query, header, operation) in &table {
            assert_eq!(find(method, *level, query, header), Ok(*operation), "{method} {query}");
        }
        for Row { operation: Operation { name, .. }, .. } in OPERATIONS {
            assert!(table.iter().any(|row| row.4 == *name), "{name} is not in the table");
        }
    }

    #[test]
    fn virtual_hosted_request_to_an_unknown_domain_is_not_misrouted() {
        for (method, level, query, header) in [
            (Method::GET, Level::Service, "list-type=2&prefix=", ""),
            (Method::GET, Level::Service, "prefix=a&delimiter=/", ""),
            (Method::GET, Level::Service, "versions", ""),
            (Method::GET, Level::Service, "x-id=ListObjects", ""),
            (Method::POST, Level::Service, "delete", ""),
            (Method::DELETE, Level::Bucket, "x-id=DeleteObject", ""),
            (Method::GET, Level::Bucket, "x-id=GetObject", ""),
            (Method::PUT, Level::Bucket, "", COPY),
            (Method::PUT, Level::Bucket, "", "x-amz-sdk-checksum-algorithm"),
        ] {
            assert_eq!(find(&method, level, query, header), Err(Code::InvalidRequest), "{method} ?{query}");
        }
        assert_eq!(find(&Method::GET, Level::Service, "prefix=a", ""), Ok("ListBuckets"));
        assert_eq!(
            find(&Method::PUT, Level::Bucket, "cors", "x-amz-sdk-checksum-algorithm"),
            Ok("PutBucketCors")
        );
    }

    #[test]
    fn settings_are_found_by_their_names() {
        for row in SETTINGS.iter().chain(UNSUPPORTED_SETTINGS).copied().flatten() {
            let Operation { name, method, selected_by, .. } = &row.operation;
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            assert_eq!(find(&method, Level::Bucket, selected_by[0], ""), Ok(*name));
        }
        for (method, query, name) in [
            (Method::GET, "cors", "GetBucketCors"),
            (Method::DELETE, "replication", "DeleteBucketReplication"),
            (Method::PUT, "tagging", "PutBucketTagging"),
            (Method::GET, "accelerate", "GetBucketAccelerateConfiguration"),
        ] {
            assert_eq!(find(&method, Level::Bucket, query, ""), Ok(name));
        }
    }

    #[test]
    fn every_subresource_selects_its_own_operation_or_is_rejected() {
        let methods = [Method::GET, Method::PUT, Method::DELETE, Method::POST, Method::HEAD];
        for name in SUB_RESOURCES {
            for (method, level) in methods.iter().flat_map(|m| [(m, Level::Bucket), (m, Level::Object)]) {
                let is_candidate = |o: &&Operation| {
                    (o.level, o.method) == (level, method.as_str()) && o.selected_by.contains(name)
                };
                let expected =
                    operations::all().find(is_candidate).map(|o| o.name).ok_or(Code::NotImplemented);
                for query in [
                    name.to_string(),
                    format!("{name}="),
                    format!("{name}&x-id=Any"),
                    format!("{name}=2&id=1"),
                ] {
                    let found = find(method, level, &query, "");
                    assert_eq!(found, expected, "{method} {level:?} ?{query}");
                }
            }
        }
        for (method, level, query) in [
            (Method::PUT, Level::Bucket, "logging"),
            (Method::GET, Level::Service, "events=s3:ObjectCreated:*"),
            (Method::GET, Level::Bucket, "uploads&location"),
            (Method::POST, Level::Bucket, ""),
            (Method::DELETE, Level::Bucket, "versioning"),
        ] {
            assert_eq!(find(&method, level, query, ""), Err(Code::NotImplemented), "{method} ?{query}");
        }
    }

    #[test]
    fn unknown_parameters_are_ignored_except_valueless_ones_on_writes() {
        for (method, level, operation) in [
            (Method::GET, Level::Service, "ListBuckets"),
            (Method::GET, Level::Bucket, "ListObjects"),
            (Method::PUT, Level::Bucket, "CreateBucket"),
            (Method::DELETE, Level::Bucket, "DeleteBucket"),
            (Method::GET, Level::Object, "GetObject"),
            (Method::HEAD, Level::Object, "HeadObject"),
            (Method::PUT, Level::Object, "PutObject"),
            (Method::DELETE, Level::Object, "DeleteObject"),
        ] {
            for query in ["utm_source=mail&utm_source=web", "metadata=true", "x-id=Any", "Uploads=1"] {
                assert_eq!(find(&method, level, query, ""), Ok(operation), "{method} {level:?} ?{query}");
            }
            let reads = [Method::GET, Method::HEAD].contains(&method);
            let expected = if reads { Ok(operation) } else { Err(Code::NotImplemented) };
            for query in ["garbage", "12345", "Uploads="] {
                assert_eq!(find(&method, level, query, ""), expected, "{method} {level:?} ?{query}");
            }
        }
    }

    #[test]
    fn duplicate_parameters_and_unsupported_methods_are_rejected() {
        let found = find(&Method::GET, Level::Bucket, "prefix=a&prefix=b", "");
        assert_eq!(found, Err(Code::InvalidArgument));
        assert_eq!(find(&Method::PUT, Level::Service, "", ""), Err(Code::MethodNotAllowed));
        assert_eq!(find(&Method::PATCH, Level::Object, "", ""), Err(Code::MethodNotAllowed));
    }
}
