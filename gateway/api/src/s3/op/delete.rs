//! DeleteObject and DeleteObjects.

use super::{Context, empty, lock, set, xml_response};
use crate::authorize::Permit;
use crate::s3::error::{S3Error, S3Result};
use crate::s3::xml::{DeletedObject, XmlWriter};
use crate::s3::{S3Response, conceal, condition};
use hayloft_gateway_data::{
    Bucket, DeleteOutcome, Deleted, Deletion, DomainError, DomainResult, Etags, Precondition, VersionName,
};
use hayloft_gateway_http::access_log::{self, BatchKey};
use http::StatusCode;
use std::sync::Arc;

pub(in crate::s3) async fn object(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    lock::check_clock(&cx, &bucket).await?;
    let version = cx.version();
    let condition =
        condition::of_delete(&cx.request.headers)?.map(|precondition| cx.request.with_token(precondition));
    let key = cx.object_key()?;
    let deletion = Deletion {
        key: key.to_owned(),
        version,
        condition,
        bypass: lock::bypasses_governance(&cx, cx.permit()?)?,
    };
    let requires_object = requires_any_object(&deletion, cx.permit()?);
    let mut result = cx.gateway.overlay.remove(&bucket, deletion).await;
    if requires_object {
        Box::pin(fail_on_delete_marker(&cx, &bucket, key, &mut result)).await;
    }
    let deleted = result?;
    let mut response = empty(StatusCode::NO_CONTENT);
    if deleted.marker.is_some() {
        set(response.headers_mut(), "x-amz-delete-marker", "true");
    }
    if let Some(name) = version.or(deleted.marker) {
        set(response.headers_mut(), "x-amz-version-id", &name.to_string());
    }
    Ok(response)
}

pub(in crate::s3) async fn objects(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    lock::check_clock(&cx, &bucket).await?;
    let batch = cx.take_batch();
    let (mut allowed, mut permits, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    for (DeletedObject { key, version, precondition, .. }, decided) in batch.entries {
        match decided {
            Ok(permit) => {
                let condition = precondition.map(|precondition| cx.request.with_token(precondition));
                allowed.push(Deletion {
                    key,
                    version,
                    condition,
                    bypass: lock::bypasses_governance(&cx, &permit)?,
                });
                permits.push(permit);
            }
            Err(error) => refused.push((key, version, cx.refusal(error))),
        }
    }
    let mut xml = XmlWriter::with_root("DeleteResult");
    // Add the keys to the access log before deleting them, because they may be deleted even if the client disconnects.
    let record = access_log::current();
    if let Some(record) = &record {
        let pending = allowed.iter().map(|deletion| (&deletion.key, deletion.version, "Unknown"));
        let entries =
            pending.chain(refused.iter().map(|(key, version, error)| (key, *version, error.code.name())));
        let logged = |(key, version, result): (&String, Option<VersionName>, _)| BatchKey {
            key: key.clone(),
            version_id: version.map(|name| name.to_string()),
            result,
        };
        record.lock().batch = entries.map(logged).collect();
    }
    let requires_object: Vec<bool> = allowed
        .iter()
        .zip(&permits)
        .map(|(deletion, permit)| requires_any_object(deletion, permit))
        .collect();
    let mut outcomes = cx.gateway.overlay.remove_many(&bucket, allowed).await;
    for (outcome, requires_object) in outcomes.iter_mut().zip(requires_object) {
        if requires_object {
            fail_on_delete_marker(&cx, &bucket, &outcome.key, &mut outcome.result).await;
        }
    }
    if let Some(record) = &record {
        for (logged, outcome) in record.lock().batch.iter_mut().zip(&outcomes) {
            logged.result = outcome
                .result
                .as_ref()
                .map_or_else(|error| S3Error::from(error.clone()).code.name(), |_| "Deleted");
        }
    }
    for (outcome, permit) in outcomes.iter().zip(&permits) {
        write_outcome(&mut xml, outcome, permit, batch.quiet);
    }
    for (key, version, error) in refused {
        write_error(&mut xml, &key, version, &error);
    }
    xml.close("DeleteResult");
    Ok(xml_response(xml))
}

/// Whether the deletion has `If-Match: *`, and its caller may learn that the key has no current object.
fn requires_any_object(deletion: &Deletion, permit: &Permit) -> bool {
    let is_wildcard = deletion.condition.as_ref().is_some_and(|condition| match &condition.precondition {
        Precondition::Present => true,
        Precondition::Compound(compound) => compound.if_match == Some(Etags::Any),
        Precondition::Absent | Precondition::Etag(_) => false,
    });
    is_wildcard && deletion.version.is_none() && permit.reveals_absence()
}

/// S3 answers `If-Match: *` with 412 if the latest version is a delete marker, and with 404 only if the key has no version.
async fn fail_on_delete_marker(cx: &Context, bucket: &Bucket, key: &str, result: &mut DomainResult<Deleted>) {
    if matches!(result, Err(DomainError::NoSuchKey { .. }))
        && let Ok(Some(_)) = cx.gateway.objects.latest_marker(bucket, key).await
    {
        *result = Err(DomainError::PreconditionFailed { condition: "If-Match" });
    }
}

fn write_outcome(xml: &mut XmlWriter, outcome: &DeleteOutcome, permit: &Permit, quiet: bool) {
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
            write_error(xml, &outcome.key, outcome.version, &conceal::error(permit, error.clone().into()));
        }
    }
}

fn write_error(xml: &mut XmlWriter, key: &str, version: Option<VersionName>, error: &S3Error) {
    xml.open("Error")
        .text("Key", key)
        .optional("VersionId", version.map(|name| name.to_string()).as_deref())
        .text("Code", error.code.name())
        .text("Message", &error.message)
        .close("Error");
}
