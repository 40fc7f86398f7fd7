//! Builds the JSON of an event notification: S3's `Records` list with a single record, inside MinIO's envelope. Consumers written
//! for either S3 or MinIO can parse it.

use super::headers::DEFAULT_TYPE;
use hayloft_common::boxed;
use hayloft_common::date::write_iso;
use hayloft_common::percent;
use hayloft_common::schema::feed::{Cause, ChangeKind, Event};
use hayloft_common::schema::setting::{Dialect, EventName};
use hayloft_gateway_data::feed::Gap;
use hayloft_gateway_data::{Bucket, DomainError, Gateway};
use serde::Serialize;
use std::collections::BTreeMap;

/// The name of the record which says that events were dropped before delivery.
pub const GAP: &str = "hayloft:Gap";
/// The source address that AWS reports for its own actions. AWS's event parsers accept only this string or an IP address.
const AWS_SERVICE: &str = "s3.amazonaws.com";

/// A record's context: the fields that do not come from the event.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub bucket: &'a str,
    pub region: &'a str,
    pub configuration_id: &'a str,
    pub dialect: Dialect,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Message {
    event_name: &'static str,
    /// `BUCKET/KEY`, not encoded.
    key: String,
    records: [Record; 1],
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    event_version: &'static str,
    event_source: &'static str,
    aws_region: String,
    event_time: String,
    event_name: &'static str,
    user_identity: Identity,
    request_parameters: RequestParameters,
    response_elements: ResponseElements,
    s3: Entity,
    source: Client,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<Period>,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    principal_id: String,
}

#[derive(Clone, Debug, Default, Serialize)]
struct RequestParameters {
    #[serde(rename = "sourceIPAddress")]
    address: String,
    /// This field and `region` are set only in the MinIO dialect.
    #[serde(rename = "principalId", skip_serializing_if = "Option::is_none")]
    principal_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    region: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct ResponseElements {
    #[serde(rename = "x-amz-request-id")]
    request_id: String,
    /// Always empty. Some parsers require the field.
    #[serde(rename = "x-amz-id-2")]
    host_id: &'static str,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Entity {
    s3_schema_version: &'static str,
    configuration_id: String,
    bucket: BucketEntity,
    object: ObjectEntity,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct BucketEntity {
    name: String,
    /// Empty for AWS, because a bucket has no single owner. MinIO names the writer here.
    owner_identity: Identity,
    arn: String,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ObjectEntity {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    e_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    user_metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version_id: Option<String>,
    sequencer: String,
}

/// MinIO's description of the client. The feed records only its address.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Client {
    host: String,
    port: &'static str,
    user_agent: &'static str,
}

/// The approximate times between which events are missing.
#[derive(Clone, Debug, Serialize)]
struct Period {
    from: String,
    to: String,
}

impl Record {
    fn new(source: &Source<'_>, event_name: &'static str, time_ms: u64, cause: &Cause) -> Self {
        let (event_version, event_source) = match source.dialect {
            Dialect::Aws => ("2.1", "aws:s3"),
            Dialect::Minio => ("2.0", "minio:s3"),
        };
        let is_minio = source.dialect == Dialect::Minio;
        let or_aws_service = |value: &str| {
            if !is_minio && value.is_empty() && cause.address.is_empty() { AWS_SERVICE } else { value }
                .to_owned()
        };
        let principal_id = is_minio.then(|| cause.access_key.clone());
        let configuration_id =
            if is_minio && source.configuration_id.is_empty() { "Config" } else { source.configuration_id };
        let bucket = BucketEntity {
            name: source.bucket.to_owned(),
            owner_identity: Identity { principal_id: principal_id.clone().unwrap_or_default() },
            arn: format!("arn:aws:s3:::{}", source.bucket),
        };
        Self {
            event_version,
            event_source,
            aws_region: source.region.to_owned(),
            event_time: write_iso(time_ms),
            event_name,
            s3: Entity {
                s3_schema_version: "1.0",
                configuration_id: configuration_id.to_owned(),
                bucket,
                object: ObjectEntity::default(),
            },
            user_identity: Identity { principal_id: or_aws_service(&cause.access_key) },
            request_parameters: RequestParameters {
                address: or_aws_service(&cause.address),
                principal_id,
                region: is_minio.then(|| source.region.to_owned()),
            },
            response_elements: ResponseElements { request_id: cause.request_id.clone(), host_id: "" },
            source: Client { host: cause.address.clone(), ..Client::default() },
            gap: None,
        }
    }
}

pub fn event(source: &Source<'_>, name: EventName, event: &Event) -> Message {
    let (change, cause) = (&event.change, &event.cause);
    let record_name = if source.dialect == Dialect::Aws { name.without_prefix() } else { name.as_str() };
    let mut record = Record::new(source, record_name, event.time_ms, cause);
    let has_content = !matches!(change.kind, ChangeKind::Delete | ChangeKind::DeleteMarker);
    record.s3.object = ObjectEntity {
        // Form encoding, so a space is `+`. Only MinIO encodes slashes.
        key: percent::encode(&change.key, source.dialect == Dialect::Minio).replace("%20", "+"),
        size: has_content.then_some(change.size),
        e_tag: has_content.then(|| change.etag.clone()),
        version_id: change.version.clone(),
        sequencer: event.sequencer(),
        ..ObjectEntity::default()
    };
    Message { event_name: name.as_str(), key: format!("{}/{}", source.bucket, change.key), records: [record] }
}

/// Builds the message that reports dropped events. It looks like an event with an empty key, so that a consumer's parser accepts it.
pub fn gap(source: &Source<'_>, gap: &Gap, now_ms: u64) -> Message {
    let period = Period { from: write_iso(gap.from / 1000), to: write_iso(gap.to / 1000) };
    let mut record = Record { gap: Some(period), ..Record::new(source, GAP, now_ms, &Cause::default()) };
    record.s3.object = ObjectEntity { size: Some(0), e_tag: Some(String::new()), ..ObjectEntity::default() };
    Message { event_name: GAP, key: source.bucket.to_owned(), records: [record] }
}

/// As [`event`], but with the key not encoded. MinIO's ListenBucketNotification sends literal keys, and `mc` does not decode them.
pub fn listen_event(source: &Source<'_>, name: EventName, feed_event: &Event) -> Message {
    let mut message = event(source, name, feed_event);
    message.records[0].s3.object.key.clone_from(&feed_event.change.key);
    message
}

/// A stored header's name as MinIO spells it: `X-Amz-Meta-Room`, but `content-type`.
fn minio_name(name: &str) -> String {
    if !name.starts_with("x-amz-") {
        return name.to_owned();
    }
    let previous = std::iter::once('-').chain(name.chars());
    name.chars()
        .zip(previous)
        .map(|(c, previous)| if previous == '-' { c.to_ascii_uppercase() } else { c })
        .collect()
}

impl Message {
    /// Adds MinIO's `contentType` and `userMetadata`, unless the event's version no longer exists. Both are read from the object (one round trip),
    /// so that the change feed need not store a copy. Fails only if a retry may succeed.
    #[boxed]
    pub async fn add_metadata(
        &mut self,
        gateway: &Gateway,
        bucket: &Bucket,
        event: &Event,
    ) -> Result<(), DomainError> {
        let (object, change) = (&mut self.records[0].s3.object, &event.change);
        if object.size.is_none() {
            return Ok(());
        }
        let version = change.version.as_deref().and_then(|name| name.parse().ok());
        let head = match gateway.objects.head_version(bucket, &change.key, version, None).await {
            Ok(head) => head,
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => {
                tracing::debug!(%error, "an event is sent without its object's metadata");
                return Ok(());
            }
        };
        // Check that the object is still the one that the event describes. Retagging changes its write stamp but not its
        // modification time, whereas uploading the same content again changes both.
        let is_same_write = head.stamp == event.stamp || head.version.modified_ms <= event.time_ms;
        if is_same_write && head.version.etag == change.etag {
            // HEAD shows the user metadata of an SSE-C object only to the holder of its key.
            let needs_customer_key = head.verified_key().is_err();
            let headers =
                head.metadata().headers().filter(|(name, _)| !needs_customer_key || *name == "content-type");
            object.user_metadata =
                headers.map(|(name, value)| (minio_name(name), value.to_owned())).collect();
            let content_type =
                object.user_metadata.entry("content-type".into()).or_insert_with(|| DEFAULT_TYPE.into());
            object.content_type = Some(content_type.clone());
        }
        Ok(())
    }

    /// A human-readable line. Control characters in the key are replaced, so that a key cannot forge further lines.
    pub fn text(&self) -> String {
        let [record] = &self.records;
        let key = self.key.replace(char::is_control, "\u{fffd}");
        let name = self.event_name.trim_start_matches("s3:");
        match (&record.gap, record.s3.object.size) {
            (Some(Period { from, to }), _) => {
                format!(
                    "Events of bucket {key} between {from} and {to} were dropped before they could be delivered."
                )
            }
            (None, Some(1)) => format!("{name} {key} (1 byte)"),
            (None, Some(size)) => format!("{name} {key} ({size} bytes)"),
            (None, None) => format!("{name} {key}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::feed::Change;
    use hayloft_common::stamp::Stamp;
    use serde_json::{Value, json};

    fn source(dialect: Dialect) -> Source<'static> {
        Source { bucket: "photos", region: "eu", configuration_id: "thumbs", dialect }
    }

    fn sample(kind: ChangeKind, key: &str) -> Event {
        let change = Change { kind, key: key.into(), version: None, size: 5, etag: "abc".into() };
        let cause = Cause { access_key: "HK1".into(), request_id: "R1".into(), ..Cause::default() };
        Event { date: 1, stamp: Stamp::default(), time_ms: 1500, change, cause }
    }

    fn to_json(message: &Message) -> Value {
        serde_json::to_value(message).unwrap()
    }

    #[test]
    fn the_key_is_encoded_in_the_record_and_plain_in_the_envelope() {
        let put = sample(ChangeKind::Put, "a/b c+é%20.jpg");
        let message = to_json(&event(&source(Dialect::Aws), EventName::Put, &put));
        assert_eq!(message["Key"], "photos/a/b c+é%20.jpg");
        let record = &message["Records"][0];
        let object =
            json!({"key": "a/b+c%2B%C3%A9%2520.jpg", "size": 5, "eTag": "abc", "sequencer": put.sequencer()});
        assert_eq!(record["s3"]["object"], object);
        assert_eq!(record["s3"]["s3SchemaVersion"], "1.0");
        assert_eq!(record["eventTime"], "1970-01-01T00:00:01.500Z");
        assert_eq!(record["responseElements"]["x-amz-request-id"], "R1");
    }

    #[test]
    fn a_listener_gets_the_literal_key() {
        let put = sample(ChangeKind::Put, "a/b c+é%20.jpg");
        let message = to_json(&listen_event(&source(Dialect::Minio), EventName::Put, &put));
        assert_eq!(message["Records"][0]["s3"]["object"]["key"], "a/b c+é%20.jpg");
    }

    #[test]
    fn the_dialect_decides_the_name_and_a_deletion_has_no_size() {
        for (dialect, name) in
            [(Dialect::Aws, "ObjectRemoved:Delete"), (Dialect::Minio, "s3:ObjectRemoved:Delete")]
        {
            let message = event(&source(dialect), EventName::Delete, &sample(ChangeKind::Delete, "a\nb"));
            let record = &to_json(&message)["Records"][0];
            assert_eq!(record["eventName"], name);
            assert!(record["s3"]["object"].get("size").is_none());
            assert_eq!(message.text(), "ObjectRemoved:Delete photos/a\u{fffd}b");
        }
    }

    #[test]
    fn a_gap_has_both_times() {
        let message = to_json(&gap(&source(Dialect::Aws), &Gap { from: 1_000_000, to: 2_000_000 }, 0));
        let record = &message["Records"][0];
        assert_eq!((&message["EventName"], &record["eventName"]), (&json!(GAP), &json!(GAP)));
        // AWS Lambda Powertools requires these of every record that is not a deletion.
        assert_eq!(record["requestParameters"], json!({"sourceIPAddress": AWS_SERVICE}));
        assert_eq!(record["s3"]["object"], json!({"key": "", "size": 0, "eTag": "", "sequencer": ""}));
        assert_eq!(
            record["gap"],
            json!({"from": "1970-01-01T00:00:01.000Z", "to": "1970-01-01T00:00:02.000Z"})
        );
    }
}
