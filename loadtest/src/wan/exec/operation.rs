//! Names the S3 operation of a path-style request. Pure.

/// The subresources of objects that have rows of their own, with the names for GET and for other methods.
const OBJECT_SUBRESOURCES: [(&str, [&str; 2]); 5] = [
    ("tagging", ["GetObjectTagging", "write of object settings"]),
    ("acl", ["GetObjectAcl", "write of object settings"]),
    ("attributes", ["GetObjectAttributes", "write of object settings"]),
    ("retention", ["GetObjectRetention", "write of object settings"]),
    ("legal-hold", ["GetObjectLegalHold", "write of object settings"]),
];
/// The parameters of a listing. SDKs add `x-id` to any request, and signed URLs have `X-Amz-…`, `AWSAccessKeyId`, `Signature` and `Expires`.
const PLAIN_PARAMETERS: [&str; 10] = [
    "list-type",
    "prefix",
    "delimiter",
    "marker",
    "max-keys",
    "encoding-type",
    "x-id",
    "AWSAccessKeyId",
    "Signature",
    "Expires",
];

pub(super) fn name(method: &str, target: &str, has_header: impl Fn(&str) -> bool) -> &'static str {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let parameters =
        || query.split('&').filter_map(|pair| pair.split('=').next()).filter(|name| !name.is_empty());
    let has = |name: &str| parameters().any(|other| other == name);
    let path = path.trim_start_matches('/');
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    if bucket.is_empty() {
        return if method == "GET" { "ListBuckets" } else { "other" };
    }
    if key.is_empty() {
        let is_plain =
            parameters().all(|name| PLAIN_PARAMETERS.contains(&name) || name.starts_with("X-Amz-"));
        return match method {
            "GET" if has("uploads") => "ListMultipartUploads",
            "GET" if has("versions") => "ListObjectVersions",
            "GET" if is_plain || has("list-type") => "ListObjects",
            "GET" => "read of bucket settings",
            "HEAD" => "HeadBucket",
            "POST" if has("delete") => "DeleteObjects",
            "POST" if is_plain => "PostObject",
            "PUT" if is_plain => "CreateBucket",
            "DELETE" if is_plain => "DeleteBucket",
            "PUT" | "DELETE" => "write of bucket settings",
            _ => "other",
        };
    }
    if let Some((_, [read, write])) = OBJECT_SUBRESOURCES.iter().find(|(name, _)| has(name)) {
        return if method == "GET" { read } else { write };
    }
    match (method, has("uploadId"), has_header("x-amz-copy-source")) {
        ("GET", true, _) => "ListParts",
        ("GET", ..) if has_header("range") => "GetObject, range",
        ("GET", ..) => "GetObject",
        ("HEAD", ..) => "HeadObject",
        ("PUT", true, true) => "UploadPartCopy",
        ("PUT", true, false) => "UploadPart",
        ("PUT", false, true) => "CopyObject",
        ("PUT", false, false) => "PutObject",
        ("POST", true, _) => "CompleteMultipartUpload",
        ("POST", ..) if has("uploads") => "CreateMultipartUpload",
        ("DELETE", true, _) => "AbortMultipartUpload",
        ("DELETE", ..) => "DeleteObject",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_method_path_query_and_headers_decide() {
        for (method, target, header, expected) in [
            ("GET", "/", "", "ListBuckets"),
            ("GET", "/b/?prefix=a%2Fb&delimiter=%2F", "", "ListObjects"),
            ("GET", "/b?location", "", "read of bucket settings"),
            ("PUT", "/b", "", "CreateBucket"),
            ("POST", "/b?delete=", "", "DeleteObjects"),
            ("GET", "/b/uploads?x-id=GetObject", "range", "GetObject, range"),
            ("GET", "/b/k?tagging", "", "GetObjectTagging"),
            ("PUT", "/b/k?partNumber=1&uploadId=u", "", "UploadPart"),
            ("PUT", "/b/k", "x-amz-copy-source", "CopyObject"),
            ("POST", "/b/k?uploads", "", "CreateMultipartUpload"),
            ("OPTIONS", "*", "", "other"),
        ] {
            assert_eq!(name(method, target, |name| name == header), expected, "{method} {target}");
        }
    }
}
