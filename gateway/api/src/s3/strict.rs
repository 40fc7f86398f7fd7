//! Rejects unsupported headers that would change what an operation does, before anything is stored. The error names the header.
//!
//! All other headers pass. SDKs and proxies add their own to every request, and S3 ignores unknown headers and those of other operations.
//! Rejecting them would break every application that uses such an SDK.

use super::error::{S3Error, S3Result};
use super::operation::{Operation, UnsupportedHeader};
use super::{encryption, storage_class};
use http::{HeaderMap, HeaderValue};

/// MinIO-specific headers that change an operation's meaning: the header, the affected operations, and the advice for the error
/// message.
const MINIO_EXTENSIONS: [(&str, &[&str], &str); 3] = [
    (
        "x-amz-meta-snowball-auto-extract",
        &["PutObject", "CreateMultipartUpload"],
        "upload the archive's files one by one",
    ),
    (
        "x-minio-force-delete",
        &["DeleteObject", "DeleteObjects"],
        "delete each version, as `mc rm --versions` does,",
    ),
    ("x-minio-extract", &["GetObject", "HeadObject", "ListObjectsV2"], "download the ZIP file"),
];

impl UnsupportedHeader {
    fn matches(&self, header: &str) -> bool {
        match self.header.strip_suffix('*') {
            Some(prefix) => header.starts_with(prefix),
            None => header == self.header,
        }
    }

    fn is_no_op(&self, value: &HeaderValue) -> bool {
        self.no_op_values.iter().any(|no_op| value.as_bytes().eq_ignore_ascii_case(no_op.as_bytes()))
    }
}

/// Refuses headers that the operation can't honour.
pub fn check(operation: &Operation, headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in headers {
        let header = name.as_str();
        if let Some((.., alternative)) = MINIO_EXTENSIONS
            .iter()
            .find(|(name, affected, _)| *name == header && affected.contains(&operation.name))
            && value.as_bytes().eq_ignore_ascii_case(b"true")
        {
            let text = format_args!("MinIO's header `{header}` ({alternative} instead)");
            return Err(S3Error::not_implemented(text).with("Header", header));
        }
        let may_affect_result =
            header.starts_with("x-amz-") || header.starts_with("if-") || header == "content-range";
        if !may_affect_result || encryption::is_known(header) {
            continue;
        }
        let mut unsupported = operation.rejects.iter().copied().flatten();
        match unsupported.find(|unsupported| unsupported.matches(header)) {
            None => {}
            Some(_) if header == storage_class::HEADER => storage_class::parse(value).map(drop)?,
            Some(unsupported) if unsupported.is_no_op(value) => {}
            Some(unsupported) => {
                let what = if unsupported.no_op_values.is_empty() { "" } else { "this value of " };
                let text = format_args!("{what}the header `{header}` for {}", operation.name);
                return Err(S3Error::not_implemented(text).with("Header", header));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::error::Code;
    use crate::s3::operations;
    use http::HeaderName;

    fn run(operation: &str, name: &'static str, value: &'static str) -> Result<(), Code> {
        let headers =
            [(HeaderName::from_static(name), HeaderValue::from_static(value))].into_iter().collect();
        let operation = operations::all().find(|o| o.name == operation).expect(operation);
        check(operation, &headers).map_err(|e| e.code)
    }

    #[test]
    fn unsupported_headers_are_rejected() {
        let refused = [
            ("if-modified-since", "x"),
            ("if-unmodified-since", "x"),
            ("x-amz-storage-class", "GLACIER"),
            ("x-amz-server-side-encryption-future-option", "1"),
        ];
        for operation in ["PutObject", "CopyObject", "CreateMultipartUpload"] {
            for (name, value) in refused {
                assert_eq!(run(operation, name, value), Err(Code::NotImplemented), "{operation:?} {name}");
            }
        }
        for operation in ["CreateMultipartUpload", "UploadPart", "DeleteObjects"] {
            assert_eq!(run(operation, "if-match", "x"), Err(Code::NotImplemented));
            assert_eq!(run(operation, "if-none-match", "*"), Err(Code::NotImplemented));
        }
        assert_eq!(run("DeleteObject", "if-none-match", "*"), Err(Code::NotImplemented));
        let hold = "x-amz-object-lock-event-hold";
        assert_eq!(run("PutObject", hold, "ON"), Err(Code::NotImplemented));
        for (name, value) in [("x-amz-write-offset-bytes", "3"), ("content-range", "bytes 0-1/2")] {
            assert_eq!(run("PutObject", name, value), Err(Code::NotImplemented), "{name}");
        }
        for operation in ["GetObject", "UploadPart", "ListParts"] {
            let name = "x-amz-server-side-encryption-customer-future-option";
            assert_eq!(run(operation, name, "1"), Err(Code::NotImplemented), "{operation:?}");
        }
        assert_eq!(run("PutObject", "x-amz-storage-class", "FAST"), Err(Code::InvalidStorageClass));
        assert_eq!(run("CreateBucket", "x-amz-bucket-object-lock-enabled", "1"), Err(Code::NotImplemented));
    }

    #[test]
    fn supported_headers_are_accepted() {
        for (operation, name, value) in [
            ("PutObject", "x-amz-acl", "private"),
            ("PutObject", "x-amz-storage-class", "STANDARD"),
            ("CopyObject", "x-amz-storage-class", "STANDARD_IA"),
            ("PutObject", "x-amz-meta-a", "1"),
            ("PutObject", "x-amz-checksum-sha1", "x"),
            ("PutObject", "x-amz-tagging", "a=b"),
            ("PutObject", "cache-control", "no-cache"),
            ("GetObject", "if-none-match", "x"),
            ("GetObject", "range", "bytes=0-"),
            ("GetObject", "x-amz-checksum-mode", "ENABLED"),
            ("ListObjectsV2", "if-modified-since", "x"),
            ("CopyObject", "x-amz-copy-source-if-match", "x"),
            ("PutObject", "if-none-match", "*"),
            ("CopyObject", "if-match", "\"a\""),
            ("CompleteMultipartUpload", "if-none-match", "*"),
            ("DeleteObject", "if-match", "*"),
            ("CreateBucket", "x-amz-object-ownership", "BucketOwnerEnforced"),
            ("CreateBucket", "x-amz-bucket-object-lock-enabled", "False"),
        ] {
            assert_eq!(run(operation, name, value), Ok(()), "{operation:?} {name}");
        }
    }

    /// These headers were found in the traffic or source code of SDKs and proxies.
    #[test]
    fn sdk_and_proxy_headers_are_accepted_on_every_operation() {
        for Operation { name: operation, .. } in operations::all() {
            for (name, value) in [
                ("x-amz-api-version", "2006-03-01"),
                ("x-amz-te", "append-md5"),
                ("x-amz-checksum-crc32", "AAAAAA=="),
                ("x-amz-sdk-checksum-algorithm", "CRC32"),
                ("x-amz-checksum-algorithm", "CRC32C"),
                ("x-amz-checksum-type", "full_object"),
                ("x-amz-checksum-mode", "enabled"),
                ("x-amz-request-payer", "requester"),
                ("x-amz-bypass-governance-retention", "true"),
                ("x-amz-mfa", "20899872 301749"),
                ("x-amz-user-agent", "aws-sdk-js/3"),
                ("x-amz-cf-id", "a"),
                ("x-amzn-trace-id", "Root=1-67891233-abcdef012345678912345678"),
                ("x-amz-future-option", "1"),
                ("amz-sdk-invocation-id", "a"),
                ("range", "bytes=0-"),
                ("if-range", "x"),
            ] {
                assert_eq!(run(operation, name, value), Ok(()), "{operation:?} {name}");
            }
        }
        // Headers of other operations are ignored, as in S3.
        for (operation, name, value) in [
            ("UploadPart", "x-amz-meta-a", "1"),
            ("UploadPart", "x-amz-acl", "public-read"),
            ("GetObject", "x-amz-tagging", "a=b"),
            ("DeleteObject", "x-amz-storage-class", "GLACIER"),
        ] {
            assert_eq!(run(operation, name, value), Ok(()), "{operation:?} {name}");
        }
    }
}
