//! DeleteObject and DeleteObjects.

use super::{Context, empty, lock, set, xml_response};
use crate::authorize::Permit;
use crate::s3::error::{S3Error, S3Result};
use crate::s3::xml::{DeletedObject, XmlWriter};
use crate::s3::{S3Response, conceal, condition};
use hayloft_gateway_data::{Bucket, DeleteOutcome, Deletion, VersionName};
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
    let deleted = cx.gateway.overlay.remove(&bucket, deletion).await?;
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
    let outcomes = cx.gateway.overlay.remove_many(&bucket, allowed).await;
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
