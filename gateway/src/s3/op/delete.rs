//! DeleteObject and DeleteObjects.

use super::{Context, empty, lock, set, xml_response};
use crate::access::Answer;
use crate::domain::{Bucket, DeleteOutcome, Deletion, DomainError, Right};
use crate::front::{self, RequestFacts};
use crate::rows;
use crate::s3::error::{S3Error, S3Result};
use crate::s3::xml::{self, DeletedObject, XmlWriter};
use crate::s3::{S3Response, condition};
use http::StatusCode;
use std::sync::Arc;

/// Longest body of DeleteObjects: 1,000 keys, each byte of which may be a reference such as `&#x10;`.
const MAX_BODY: usize = 8 << 20;

pub(in crate::s3) async fn one(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let version = cx.request.version()?;
    let condition = condition::of_delete(&cx.request.headers)?.map(|holds| cx.request.with_call(holds));
    let key = cx.object_key()?;
    let deletion = Deletion { key: key.to_owned(), version, condition, bypass: lock::bypasses(&cx, key)? };
    let deleted = cx.gateway.objects.remove(&bucket, deletion).await?;
    let mut response = empty(StatusCode::NO_CONTENT);
    if deleted.marker.is_some() {
        set(response.headers_mut(), "x-amz-delete-marker", "true");
    }
    if let Some(name) = version.or(deleted.marker) {
        set(response.headers_mut(), "x-amz-version-id", &name.to_string());
    }
    Ok(response)
}

pub(in crate::s3) async fn many(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let body = cx.read_xml(MAX_BODY, true).await?;
    let delete = xml::parse_delete(&body)?;
    drop(body);
    let (allowed, refused) = allowed(&cx, delete.objects).await?;
    let deletion = |DeletedObject { key, version, holds }| {
        let bypass = lock::bypasses(&cx, &key)?;
        Ok(Deletion { key, version, condition: holds.map(|holds| cx.request.with_call(holds)), bypass })
    };
    let allowed = allowed.into_iter().map(deletion).collect::<S3Result<_>>()?;
    let mut outcomes = cx.gateway.objects.remove_many(&bucket, allowed).await;
    outcomes.extend(refused.into_iter().map(|DeletedObject { key, version, .. }| {
        let refusal = DomainError::AccessDenied { bucket: bucket.name.clone(), need: Right::Write };
        DeleteOutcome { key, version, result: Err(refusal) }
    }));
    let mut xml = XmlWriter::with_root("DeleteResult");
    for outcome in outcomes {
        write_outcome(&mut xml, &outcome, delete.quiet);
    }
    xml.close("DeleteResult");
    Ok(xml_response(xml))
}

type Deletes = Vec<DeletedObject>;

/// The objects that the caller may delete, and the others.
async fn allowed(cx: &Context, objects: Deletes) -> S3Result<(Deletes, Deletes)> {
    let Some(standing) = &cx.standing else { return Ok((objects, Vec::new())) };
    let operation = cx.request.operation;
    let judged = objects.into_iter().map(async |object| {
        let whole = operation.asks(Right::Write);
        let action = if object.version.is_some() { operation.asks_of_version(Right::Write) } else { whole };
        let facts = RequestFacts { version: object.version, ..cx.facts() };
        let answer = front::ask_of_object(&cx.gateway, standing, &facts, action, Some(&object.key)).await?;
        Ok::<_, DomainError>((object, answer == Answer::Yes))
    });
    let judged = rows::all(judged.collect()).await?;
    let (allowed, refused): (Vec<_>, Vec<_>) = judged.into_iter().partition(|(_, is_allowed)| *is_allowed);
    let objects = |judged: Vec<(DeletedObject, bool)>| judged.into_iter().map(|(object, _)| object).collect();
    Ok((objects(allowed), objects(refused)))
}

fn write_outcome(xml: &mut XmlWriter, outcome: &DeleteOutcome, quiet: bool) {
    let version = outcome.version.map(|name| name.to_string());
    match &outcome.result {
        Ok(_) if quiet => {}
        Ok(deleted) => {
            xml.open("Deleted").text("Key", &outcome.key).optional("VersionId", version.as_deref());
            if let Some(marker) = deleted.marker {
                xml.text("DeleteMarker", "true").text("DeleteMarkerVersionId", &marker.to_string());
            }
            xml.close("Deleted");
        }
        Err(error) => {
            let error = S3Error::from(error.clone());
            xml.open("Error")
                .text("Key", &outcome.key)
                .optional("VersionId", version.as_deref())
                .text("Code", error.code.name())
                .text("Message", &error.message)
                .close("Error");
        }
    }
}
