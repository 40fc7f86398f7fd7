//! Maps the `x-amz-storage-class` header to and from Hayloft's storage classes: `STANDARD` is replicated, and `STANDARD_IA` is
//! erasure-coded.

use super::error::{Code, S3Error, S3Result};
use hayloft_common::schema::StorageClass;
use http::{HeaderMap, HeaderValue};

pub(super) const HEADER: &str = "x-amz-storage-class";

/// The class that a request names, if any.
pub(super) fn requested(headers: &HeaderMap) -> S3Result<Option<StorageClass>> {
    headers.get(HEADER).map(parse).transpose()
}

pub(super) fn parse(value: &HeaderValue) -> S3Result<StorageClass> {
    match value.as_bytes() {
        // MinIO accepts `REDUCED_REDUNDANCY` and an empty value, and some programs always send them.
        b"STANDARD" | b"REDUCED_REDUNDANCY" | b"" => Ok(StorageClass::Standard),
        b"STANDARD_IA" => Ok(StorageClass::Coded),
        b"ONEZONE_IA"
        | b"INTELLIGENT_TIERING"
        | b"GLACIER"
        | b"DEEP_ARCHIVE"
        | b"OUTPOSTS"
        | b"GLACIER_IR"
        | b"SNOW"
        | b"EXPRESS_ONEZONE"
        | b"FSX_OPENZFS" => {
            Err(S3Error::not_implemented("storage classes other than STANDARD and STANDARD_IA"))
        }
        _ => Err(S3Error::new(Code::InvalidStorageClass, "The storage class you specified is not valid")),
    }
}

/// Reports an object's class. S3 leaves the header out for the standard class.
pub(super) fn report(headers: &mut HeaderMap, class: StorageClass) {
    if !class.is_standard() {
        headers.insert(HEADER, HeaderValue::from_static(class.s3_name()));
    }
}
