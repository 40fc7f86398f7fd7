//! Generic get, put and delete operations for bucket settings, and the responses for settings that are not set.

use super::{Context, acl, empty, replication, xml_response};
use crate::s3::S3Response;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::xml::{self, XmlWriter};
use hayloft_common::limits::MAX_SETTING;
use hayloft_common::schema::setting::{self, Acl, OwnershipControls, Replication, Setting};
use hayloft_gateway_data::{Bucket, DomainError};
use http::StatusCode;
use std::any::Any;
use std::sync::Arc;

/// The limit on the XML, which is longer than the stored encoding.
const MAX_BODY: usize = 4 * MAX_SETTING;

/// The response for a setting that is not set.
#[derive(Debug, Clone, Copy)]
pub(in crate::s3) enum Unset {
    Missing(Code, &'static str),
    /// An empty document.
    Empty,
    /// A document with one element and its text.
    DefaultValue(&'static str, &'static str),
}

impl Unset {
    /// `root` is the name of the XML root element.
    pub(in crate::s3) fn into_response(self, root: &str, bucket: &Bucket) -> S3Result<S3Response> {
        let mut xml = XmlWriter::with_root(root);
        match self {
            Self::Missing(code, text) => {
                return Err(S3Error::new(code, text).with("BucketName", &bucket.name));
            }
            Self::Empty => {}
            Self::DefaultValue(name, text) => {
                xml.text(name, text);
            }
        }
        xml.close(root);
        Ok(xml_response(xml))
    }
}

pub(in crate::s3) async fn get<S: Setting>(
    cx: Context,
    bucket: Arc<Bucket>,
    unset: Unset,
) -> S3Result<S3Response> {
    match cx.gateway.control.setting::<S>(&bucket).await? {
        None => unset.into_response(S::ELEMENT, &bucket),
        Some(setting) => response(&setting),
    }
}

pub(in crate::s3) async fn put<S: Setting>(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    put_with_defaults(cx, bucket, |_: &mut S| {}).await
}

/// As `put`, but `fill_defaults` fills in omitted values.
pub(super) async fn put_with_defaults<S: Setting>(
    mut cx: Context,
    bucket: Arc<Bucket>,
    fill_defaults: fn(&mut S),
) -> S3Result<S3Response> {
    let body = cx.read_xml(MAX_BODY, false).await?;
    let mut setting = xml::read_setting::<S>(&body)?;
    fill_defaults(&mut setting);
    let document = setting::encode(&setting)?;
    let controls = (&setting as &dyn Any).downcast_ref::<OwnershipControls>();
    if let Some(controls) = controls
        && let Some(acl) = cx.gateway.control.setting::<Acl>(&bucket).await?
    {
        acl::check_ownership(controls, &acl.canned)?;
    }
    let rules = (&setting as &dyn Any).downcast_ref::<Replication>();
    let warning = match rules {
        Some(rules) => Box::pin(replication::test_destination(&cx.gateway, &bucket, rules)).await?,
        None => None,
    };
    cx.gateway.control.set_setting(bucket.id(), S::NUMBER, Some(document)).await?;
    let mut response = empty(StatusCode::OK);
    if let Some(warning) = warning {
        response.headers_mut().insert(replication::WARNING, warning);
    }
    Ok(response)
}

pub(in crate::s3) async fn delete<S: Setting>(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    cx.gateway.control.set_setting(bucket.id(), S::NUMBER, None).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// A 200 response with the setting as its XML body.
pub(super) fn response<S: Setting>(setting: &S) -> S3Result<S3Response> {
    let xml = xml::write_setting(setting).map_err(|error| DomainError::Internal(error.to_string()))?;
    Ok(xml_response(xml))
}
