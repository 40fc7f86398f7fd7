//! Bucket encryption operations. They report the disk encryption that the operator has declared; clients cannot change it.

use super::{Context, empty, xml_response};
use crate::domain::Bucket;
use crate::s3::S3Response;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::headers::AES256;
use crate::s3::xml::{self, Element, XmlWriter};
use http::StatusCode;
use std::sync::Arc;

const MAX_BODY: usize = 64 << 10;
const ROOT: &str = "ServerSideEncryptionConfiguration";
const DEFAULT: &str = "ApplyServerSideEncryptionByDefault";
pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    if !cx.config.disks_are_encrypted {
        let text = "The server side encryption configuration was not found";
        return Err(S3Error::new(Code::ServerSideEncryptionConfigurationNotFoundError, text)
            .with("BucketName", &bucket.name));
    }
    let mut xml = XmlWriter::with_root(ROOT);
    xml.open("Rule").open(DEFAULT).text("SSEAlgorithm", AES256).close(DEFAULT);
    xml.value("BucketKeyEnabled", false).close("Rule").close(ROOT);
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn put(mut cx: Context, _: Arc<Bucket>) -> S3Result<S3Response> {
    let body = cx.read_xml(MAX_BODY, false).await?;
    let root = xml::parse(&body).map_err(S3Error::malformed_xml)?;
    let child =
        |parent: &Element, name: &str| parent.children.iter().find(|child| child.name == name).cloned();
    let rule = child(&root, "Rule").filter(|_| root.name == ROOT);
    let algorithm = rule.and_then(|rule| child(&rule, DEFAULT)).and_then(|by| child(&by, "SSEAlgorithm"));
    match algorithm.map(|algorithm| algorithm.text) {
        None => Err(S3Error::malformed_xml("there is no SSEAlgorithm")),
        Some(algorithm) if algorithm == AES256 && cx.config.disks_are_encrypted => Ok(empty(StatusCode::OK)),
        Some(algorithm) => Err(S3Error::not_implemented(format_args!("encryption by `{algorithm}`"))),
    }
}

pub(in crate::s3) async fn delete(_: Context, _: Arc<Bucket>) -> S3Result<S3Response> {
    Ok(empty(StatusCode::NO_CONTENT))
}
