//! Strict request handling for the admin API. Unknown fields and parameters, and oversized values, are rejected by name.
//!
//! Extension fields are the response fields that Hayloft adds to Garage's admin API. They are omitted from responses to generated
//! clients, which may reject fields that they do not know.

use super::action::{is_read_only, short};
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::query::Query;
use hayloft_proto::admin::{Endpoint, openapi};
use http::header::USER_AGENT;
use http::{HeaderMap, Response};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The extension fields of both a layout and its preview.
const LAYOUT_EXTENSIONS: &[&str] = &[
    "hostnames",
    "warnings",
    "coding",
    "witness",
    "usableBytes",
    "codedUsableBytes",
    "codedCapacity",
    "codedCapacityBound",
    "changedShares",
];

/// The longest text of a request, in bytes. It is far above any valid name, and below the longest key of a node's metadata.
const MAX_TEXT: usize = 8 << 10;
/// The longest cursor. It may be a key, or carry the failures of earlier pages.
const MAX_CURSOR: usize = 60_000;
/// The fields and parameters that hold documents or lists, which have their own limits.
const DOCUMENTS: &[&str] =
    &["caCertificates", "consent", "ids", "order", "roster", "sessionToken", "settings"];

/// Refuses a change with a query parameter that its endpoint does not have. Reads ignore those, because clients add cache busters, and the
/// options of later releases.
pub(super) fn check_parameters(endpoint: Endpoint, query: &Query) -> Result<(), String> {
    match query.iter().find(|(name, _)| !is_read_only(endpoint) && !openapi::has_parameter(endpoint, name)) {
        Some((name, _)) => Err(format!(
            "nothing was changed, because {} has no query parameter `{}`: leave it out",
            endpoint.name(),
            short(name)
        )),
        None => Ok(()),
    }
}

/// Refuses oversized names before they are sent to a node. The handler refuses a body that is not JSON.
pub(super) fn check_lengths(query: &Query, body: &[u8]) -> Result<(), String> {
    query.iter().try_for_each(|(name, value)| check_length(name, value))?;
    check_texts("the body", &serde_json::from_slice(body).unwrap_or_default())
}

fn check_texts(name: &str, value: &Value) -> Result<(), String> {
    match value {
        Value::String(text) => check_length(name, text),
        Value::Array(items) => items.iter().try_for_each(|item| check_texts(name, item)),
        Value::Object(fields) if !DOCUMENTS.contains(&name) => {
            fields.iter().try_for_each(|(name, value)| check_texts(name, value))
        }
        _ => Ok(()),
    }
}

fn check_length(name: &str, text: &str) -> Result<(), String> {
    let max = if matches!(name, "after" | "changesAfter") { MAX_CURSOR } else { MAX_TEXT };
    if text.len() > max && !DOCUMENTS.contains(&name) {
        return Err(format!(
            "`{}` is too long: it has {} bytes, and may have at most {max}",
            short(name),
            text.len()
        ));
    }
    Ok(())
}

/// Parses a request body, and rejects unknown fields by name.
pub(super) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let mut unknown = Vec::new();
    let mut json = serde_json::Deserializer::from_slice(body);
    let read = serde_ignored::deserialize(&mut json, |path| unknown.push(path.to_string()));
    let value = read.and_then(|value| json.end().map(|()| value));
    let value = value.map_err(|e| format!("the request body is invalid: {e}"))?;
    match &unknown[..] {
        [] => Ok(value),
        names => Err(format!("unknown fields, so nothing was changed: `{}`", names.join("`, `"))),
    }
}

/// Whether to omit extension fields: generated clients are recognized by user agent; others can send `extended=false`.
pub(super) fn omits_extensions(headers: &HeaderMap, query: &Query) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    match query.get("extended") {
        Some(extended) => extended == "false",
        None => agent.starts_with("OpenAPI-Generator/"),
    }
}

/// The extension fields of an endpoint's response.
fn extension_fields(endpoint: Endpoint) -> Vec<&'static str> {
    use Endpoint as E;
    let names: &[&str] = match endpoint {
        E::GetBucketInfo
        | E::ListBucketsInfo
        | E::CreateBucket
        | E::UpdateBucket
        | E::AddBucketAlias
        | E::RemoveBucketAlias
        | E::AllowBucketKey
        | E::DenyBucketKey => &[
            "monotonicReads",
            "offlineReads",
            "indexShards",
            "settings",
            "items",
            "itemBytes",
            "hasOrigin",
            "storageClass",
            "classConversion",
            "hasCoding",
        ],
        E::GetClusterHealth => &[
            "problems",
            "advice",
            "manual",
            "summary",
            "warnings",
            "warningManual",
            "warningDetails",
            "problemDetails",
            "needsAttention",
            "verdicts",
            "redundancy",
            "capacity",
            "stored",
            "nodes",
            "failedLinks",
            "encryption",
            "feeds",
            "shares",
            "witness",
        ],
        E::GetClusterStatus | E::GetNodeInfo => &[
            "resyncSecsLeft",
            "usedBytes",
            "disks",
            "machine",
            "bridgeOnly",
            "removed",
            "stagedRole",
            "routes",
            "nextSteps",
            "bandwidth",
            "witness",
        ],
        E::ListWorkers | E::GetWorkerInfo => &["items", "bytes", "etaSecs", "gateway"],
        E::GetKeyInfo | E::CreateKey | E::ImportKey => &["publicUrl"],
        E::ListBlockErrors => &["lastError"],
        E::PurgeBlocks => &["versionsKept"],
        E::GetBlockInfo => &["fragment"],
        E::GetClusterLayout | E::UpdateClusterLayout | E::RevertClusterLayout | E::ApplyClusterLayout => {
            return [LAYOUT_EXTENSIONS, &["replicationFactor", "partitionBits", "state"]].concat();
        }
        E::PreviewClusterLayoutChanges => LAYOUT_EXTENSIONS,
        _ => &[],
    };
    names.to_vec()
}

fn remove_fields(value: &mut Value, names: &[&str]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !names.contains(&name.as_str()));
            fields.values_mut().for_each(|value| remove_fields(value, names));
        }
        Value::Array(items) => items.iter_mut().for_each(|value| remove_fields(value, names)),
        _ => {}
    }
}

pub(super) fn remove_extensions(endpoint: Endpoint, response: &mut Response<ResponseBody>) {
    let names = extension_fields(endpoint);
    let ResponseBody::Full(text) = response.body() else { return };
    let is_variable = endpoint == Endpoint::SetWorkerVariable;
    if (is_variable || !names.is_empty())
        && let Ok(mut value) = serde_json::from_slice::<Value>(text)
    {
        remove_fields(&mut value, &names);
        if let Some(nodes) = value.get_mut("success").and_then(Value::as_object_mut).filter(|_| is_variable) {
            for fields in nodes.values_mut().filter_map(Value::as_object_mut) {
                fields.retain(|name, _| name == "variable" || name == "value");
            }
        }
        *response.body_mut() = ResponseBody::from(value.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_proto::admin::{KeySettings, UpdateBucket};

    #[test]
    fn unknown_fields_are_named_in_the_error() {
        assert!(read::<KeySettings>(br#"{"name": "a", "neverExpires": true}"#).is_ok());
        let error = read::<UpdateBucket>(
            br#"{"quotas": null, "colour": 1, "websiteAccess": {"enabled": true, "x": 1}}"#,
        );
        let error = error.unwrap_err();
        assert!(error.contains("`colour`, `websiteAccess.?.x`"), "{error}");
        assert!(read::<KeySettings>(b"{} x").is_err());
    }

    #[test]
    fn every_documented_extension_of_health_and_status_is_left_out() {
        let api: Value =
            serde_json::from_str(include_str!("../../../deploy/docs/reference/openapi.json")).unwrap();
        for (endpoint, schema) in
            [(Endpoint::GetClusterHealth, "ClusterHealth"), (Endpoint::GetClusterStatus, "ClusterStatus")]
        {
            let fields = api["components"]["schemas"][schema]["properties"].as_object().unwrap();
            let is_extension =
                |field: &Value| field["description"].as_str().is_some_and(|text| text.contains("Extension*"));
            let extensions: Vec<_> =
                fields.iter().filter(|(_, field)| is_extension(field)).map(|(name, _)| name).collect();
            assert!(extensions.len() > 1);
            for name in extensions {
                assert!(extension_fields(endpoint).contains(&name.as_str()), "{schema}.{name}");
            }
        }
    }

    #[test]
    fn extension_fields_are_removed_at_every_depth() {
        let bucket = r#"[{"id": "1", "items": 3, "keys": [{"name": "items"}]}]"#;
        let mut response = Response::new(ResponseBody::from(bucket));
        remove_extensions(Endpoint::ListBucketsInfo, &mut response);
        let ResponseBody::Full(text) = response.into_body() else { panic!() };
        assert_eq!(text, r#"[{"id":"1","keys":[{"name":"items"}]}]"#);
    }
}
