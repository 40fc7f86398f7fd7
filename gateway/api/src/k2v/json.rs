//! K2V's JSON bodies. Unknown fields are rejected. Values are base64, converted without an extra copy.

use super::error::{K2vFailure, K2vResult};
use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hayloft_common::k2v::{Context, Item};
use hayloft_gateway_data::{K2vDelete, K2vSearch, RangePoll, RangePollResult};
use hayloft_proto::quorum::k2v::{IndexPage, Insert, RangePage, insert_of};
use serde::de::{self, DeserializeOwned, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

pub fn parse<T: DeserializeOwned>(body: &[u8]) -> K2vResult<T> {
    serde_json::from_slice(body).map_err(|e| K2vFailure::invalid(format!("invalid JSON body: {e}")))
}

/// Serializes a response into a buffer with an initial capacity of `size` bytes.
pub fn write<T: Serialize>(value: &T, size: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(size);
    // Writing these types into memory can't fail.
    let _ = serde_json::to_writer(&mut out, value);
    out
}

/// A base64 value. A deletion needs an explicit `null`.
fn value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
    struct Base64Visitor;
    impl<'de> Visitor<'de> for Base64Visitor {
        type Value = Option<Bytes>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a value in base64, or null")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
            let bytes = STANDARD.decode(text);
            bytes
                .map(|bytes| Some(bytes.into()))
                .map_err(|e| E::custom(format!("the value is not base64: {e}")))
        }

        fn visit_none<E: de::Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
            deserializer.deserialize_str(self)
        }
    }
    deserializer.deserialize_option(Base64Visitor)
}

/// An item of an InsertBatch: partition key, sort key, causality token and value.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchItem {
    pk: String,
    sk: String,
    #[serde(default)]
    ct: Option<String>,
    #[serde(deserialize_with = "value")]
    v: Option<Bytes>,
}

impl BatchItem {
    pub fn is_deletion(&self) -> bool {
        self.v.is_none()
    }

    /// `index` is the item's position in the batch, for errors.
    pub fn into_insert(self, index: usize) -> K2vResult<Insert> {
        let context = match &self.ct {
            None => Context::new(),
            Some(token) => Context::from_token(token).map_err(|error| {
                let error = K2vFailure::from(error);
                K2vFailure { message: format!("item {index} (counted from 0): {}", error.message), ..error }
            })?,
        };
        Ok(insert_of(&self.pk, &self.sk, context, self.v))
    }
}

/// A ReadBatch search. The response echoes it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Search {
    partition_key: String,
    #[serde(default)]
    prefix: Option<String>,
    #[serde(default)]
    start: Option<String>,
    #[serde(default)]
    end: Option<String>,
    #[serde(default)]
    limit: Option<u64>,
    #[serde(default)]
    reverse: bool,
    #[serde(default)]
    single_item: bool,
    #[serde(default)]
    conflicts_only: bool,
    #[serde(default)]
    tombstones: bool,
}

impl From<&Search> for K2vSearch {
    fn from(search: &Search) -> Self {
        Self {
            partition_key: search.partition_key.clone(),
            prefix: search.prefix.clone(),
            start: search.start.clone(),
            end: search.end.clone(),
            limit: search.limit.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX)),
            reverse: search.reverse,
            single_item: search.single_item,
            conflicts_only: search.conflicts_only,
            tombstones: search.tombstones,
        }
    }
}

/// A DeleteBatch range. The response echoes it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Delete {
    partition_key: String,
    #[serde(default)]
    prefix: Option<String>,
    #[serde(default)]
    start: Option<String>,
    #[serde(default)]
    end: Option<String>,
    #[serde(default)]
    single_item: bool,
}

impl From<&Delete> for K2vDelete {
    fn from(delete: &Delete) -> Self {
        let Delete { partition_key, prefix, start, end, single_item } = delete.clone();
        Self { partition_key, prefix, start, end, single_item }
    }
}

/// A deleted range.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Deleted {
    #[serde(flatten)]
    pub range: Delete,
    pub deleted_items: u64,
}

/// The body of a PollRange.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Poll {
    prefix: Option<String>,
    start: Option<String>,
    end: Option<String>,
    pub timeout: Option<u64>,
    seen_marker: Option<String>,
}

impl Poll {
    pub fn into_poll(self, partition_key: String) -> RangePoll {
        let Self { prefix, start, end, seen_marker: marker, .. } = self;
        RangePoll { partition_key, prefix, start, end, marker }
    }
}

/// The values of an item as a list of base64 and null.
pub struct Values<'a>(pub &'a Item);

struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

impl Serialize for Values<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.values().into_iter().map(|value| value.map(|bytes| Base64(bytes))))
    }
}

/// An item of a list.
#[derive(Serialize)]
struct Entry<'a> {
    sk: &'a str,
    ct: String,
    v: Values<'a>,
}

struct Entries<'a>(&'a [(String, Item)]);

impl Serialize for Entries<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(key, item)| Entry {
            sk: key,
            ct: item.context().to_token(),
            v: Values(item),
        }))
    }
}

/// A search with its results.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SearchResult<'a> {
    #[serde(flatten)]
    search: &'a Search,
    items: Entries<'a>,
    more: bool,
    next_start: Option<&'a str>,
}

pub struct ReadBatchResponse<'a>(pub &'a [Search], pub &'a [RangePage]);

impl Serialize for ReadBatchResponse<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().zip(self.1).map(|(search, page)| SearchResult {
            search,
            items: Entries(&page.items),
            more: page.next.is_some(),
            next_start: page.next.as_deref(),
        }))
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PollRangeResponse<'a> {
    seen_marker: &'a str,
    items: Entries<'a>,
}

impl<'a> PollRangeResponse<'a> {
    pub fn new(result: &'a RangePollResult) -> Self {
        Self { seen_marker: &result.marker, items: Entries(&result.items) }
    }
}

/// The ReadIndex parameters that the response echoes.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct IndexParameters<'a> {
    pub prefix: Option<&'a str>,
    pub start: Option<&'a str>,
    pub end: Option<&'a str>,
    pub limit: Option<u64>,
    pub reverse: bool,
}

#[derive(Serialize)]
struct PartitionCounts<'a> {
    pk: &'a str,
    entries: u64,
    conflicts: u64,
    values: u64,
    bytes: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct IndexResponse<'a> {
    #[serde(flatten)]
    parameters: IndexParameters<'a>,
    partition_keys: Vec<PartitionCounts<'a>>,
    more: bool,
    next_start: Option<&'a str>,
}

impl<'a> IndexResponse<'a> {
    pub fn new(parameters: IndexParameters<'a>, page: &'a IndexPage) -> Self {
        let partitions = page.entries.iter().map(|(pk, counts)| PartitionCounts {
            pk,
            entries: counts.entries,
            conflicts: counts.conflicts,
            values: counts.values,
            bytes: counts.bytes,
        });
        let next_start = page.next.as_deref();
        Self { parameters, partition_keys: partitions.collect(), more: next_start.is_some(), next_start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn batch(value: &serde_json::Value) -> K2vResult<Vec<BatchItem>> {
        parse(value.to_string().as_bytes())
    }

    #[test]
    fn batch_deletion_requires_an_explicit_null() {
        let good =
            batch(&json!([{"pk": "p", "sk": "s", "ct": null, "v": null}, {"pk": "", "sk": "", "v": "AAE="}]));
        let good = good.unwrap();
        assert_eq!(good[0].v, None);
        assert_eq!(good[1].v.as_deref(), Some(&[0, 1][..]));
        for bad in [
            json!([{"pk": "p", "sk": "s", "ct": null}]),
            json!([{"pk": "p", "sk": "s", "v": "AAE"}]),
            json!([{"pk": "p", "sk": "s", "v": 3}]),
            json!([{"pk": "p", "sk": "s", "v": null, "ttl": 3}]),
            json!([{"pk": "p", "v": null}]),
            json!({"pk": "p", "sk": "s", "v": null}),
        ] {
            assert_eq!(batch(&bad).unwrap_err().status, 400, "{bad}");
        }
        let bad = batch(&json!([{"pk": "p", "sk": "s", "ct": "xyz", "v": null}])).unwrap().pop().unwrap();
        let error = bad.into_insert(7).unwrap_err();
        assert_eq!(error.code, "InvalidCausalityToken");
        assert!(error.message.starts_with("item 7 "), "{}", error.message);
    }

    #[test]
    fn response_echoes_searches_with_defaults() {
        let searches: Vec<Search> = parse(br#"[{"partitionKey": "p", "limit": 3}]"#).unwrap();
        let text = write(&ReadBatchResponse(&searches, &[RangePage::default()]), 0);
        let expected = json!([{
            "partitionKey": "p", "prefix": null, "start": null, "end": null, "limit": 3, "reverse": false,
            "singleItem": false, "conflictsOnly": false, "tombstones": false,
            "items": [], "more": false, "nextStart": null,
        }]);
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&text).unwrap(), expected);
        assert!(parse::<Vec<Search>>(br#"[{"partitionKey": "p", "offset": 3}]"#).is_err());
        assert!(parse::<Vec<Search>>(br#"[{"prefix": "p"}]"#).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_body_does_not_panic(body in proptest::collection::vec(any::<u8>(), 0..200), text in any::<String>()) {
            let _ = (parse::<Vec<BatchItem>>(&body), parse::<Vec<Search>>(&body), parse::<Poll>(&body));
            let item = json!([{"pk": text, "sk": text, "ct": text, "v": text}]).to_string();
            for item in parse::<Vec<BatchItem>>(item.as_bytes()).unwrap_or_default() {
                let _ = item.into_insert(0);
            }
        }
    }

    #[test]
    fn values_are_base64_and_null() {
        use hayloft_common::k2v::WriterId;
        let mut item = Item::new();
        item.insert(WriterId(1), 1, &Context::new(), Some(Bytes::from_static(&[0xfb, 0xff])));
        item.insert(WriterId(1), 2, &Context::new(), None);
        assert_eq!(write(&Values(&item), 0), br#"["+/8=",null]"#);
    }
}
