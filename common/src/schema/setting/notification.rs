//! S3 event notifications: which events of a bucket go to which webhook.
//!
//! Queue, topic and function configurations are treated alike. Their ARN names a [`Target`], a webhook that the operator has defined,
//! and never contains an address.

use super::{Dialect, EventFilter, EventSet, Refusal, Setting, Target};
use crate::percent;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeSet;

const MAX_CONFIGURATIONS: usize = 100;
const MAX_ID: usize = 255;
const MAX_FILTER: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Notification {
    #[serde(rename = "QueueConfiguration", default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "normalized_queues")]
    pub queues: Vec<NotificationConfiguration>,
    #[serde(rename = "TopicConfiguration", default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<NotificationConfiguration>,
    #[serde(rename = "CloudFunctionConfiguration", default, skip_serializing_if = "Vec::is_empty")]
    pub functions: Vec<NotificationConfiguration>,
    /// Parsed only so that the error can name it.
    #[serde(rename = "EventBridgeConfiguration", default, skip_serializing_if = "Option::is_none")]
    event_bridge: Option<serde_json::Value>,
}

/// One queue, topic or function configuration. Only the ARN field of that kind may be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct NotificationConfiguration {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    queue: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cloud_function: Option<String>,
    #[serde(rename = "Event", default)]
    events: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    filter: Option<Filter>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Filter {
    #[serde(rename = "S3Key", default)]
    key: KeyFilter,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFilter {
    #[serde(rename = "FilterRule", default)]
    rules: Vec<FilterRule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct FilterRule {
    name: String,
    #[serde(default)]
    value: String,
}

/// A parsed configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotificationRule {
    /// Empty if the configuration has none.
    pub id: String,
    pub target: String,
    pub filter: EventFilter,
}

impl Setting for Notification {
    const NUMBER: u16 = super::number::NOTIFICATION;
    const NAME: &'static str = "notification";
    const ELEMENT: &'static str = "NotificationConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        if self.event_bridge.is_some() {
            return Err(Refusal::NotSupported("EventBridgeConfiguration"));
        }
        let rules = self.rules()?;
        if rules.len() > MAX_CONFIGURATIONS {
            let reason =
                format!("a bucket can have at most {MAX_CONFIGURATIONS} notification configurations");
            return Err(Refusal::Argument(reason));
        }
        let mut ids = BTreeSet::new();
        match rules.iter().find(|rule| !rule.id.is_empty() && !ids.insert(&rule.id)) {
            Some(rule) => Err(Refusal::Argument(format!("two configurations have the Id `{}`", rule.id))),
            None => Ok(()),
        }
    }
}

impl Notification {
    /// Whether there are no configurations. S3 has no call to delete the setting, so clients write an empty one instead.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.topics.is_empty() && self.functions.is_empty()
    }

    /// The parsed configurations, in order. Fails only for a value that [`Setting::check`] refuses.
    pub fn rules(&self) -> Result<Vec<NotificationRule>, Refusal> {
        let lists = [("Queue", &self.queues), ("Topic", &self.topics), ("CloudFunction", &self.functions)];
        let all = lists
            .into_iter()
            .flat_map(|(element, list)| list.iter().map(move |config| config.parse(element)));
        all.collect()
    }

    /// Adds a configuration with an ARN of MinIO's form. `events` are S3's names.
    pub fn add(&mut self, target: &str, events: Vec<String>, prefix: &str, suffix: &str) {
        let given =
            [("prefix", prefix), ("suffix", suffix)].into_iter().filter(|(_, value)| !value.is_empty());
        let rules: Vec<_> =
            given.map(|(name, value)| FilterRule { name: name.into(), value: value.into() }).collect();
        let configuration = NotificationConfiguration {
            queue: Some(format!("arn:minio:sqs::{target}:webhook")),
            events,
            filter: (!rules.is_empty()).then_some(Filter { key: KeyFilter { rules } }),
            ..NotificationConfiguration::default()
        };
        if !self.queues.contains(&configuration) {
            self.queues.push(configuration);
        }
    }

    /// Removes the configurations that name `target`.
    pub fn remove(&mut self, target: &str) {
        for list in [&mut self.queues, &mut self.topics, &mut self.functions] {
            list.retain(|config| {
                !config.arns().any(|(_, arn)| parse_arn(arn).is_ok_and(|(name, _)| name == target))
            });
        }
    }
}

impl NotificationConfiguration {
    /// The ARNs that are set, each with the name of its element.
    fn arns(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let fields =
            [("Queue", &self.queue), ("Topic", &self.topic), ("CloudFunction", &self.cloud_function)];
        fields.into_iter().filter_map(|(element, arn)| Some((element, arn.as_deref()?)))
    }

    fn parse(&self, element: &str) -> Result<NotificationRule, Refusal> {
        let (target, dialect) = match self.arns().collect::<Vec<_>>()[..] {
            [(found, arn)] if found == element && !self.events.is_empty() => parse_arn(arn)?,
            _ => {
                let reason = format!("a {element}Configuration needs one {element} and at least one Event");
                return Err(Refusal::Malformed(reason));
            }
        };
        let id = self.id.clone().unwrap_or_default();
        if id.len() > MAX_ID {
            return Err(Refusal::Argument(format!("a configuration's Id can have at most {MAX_ID} bytes")));
        }
        let mut events = EventSet::default();
        for name in &self.events {
            events =
                events.union(EventSet::parse(name.trim()).map_err(|e| Refusal::Argument(e.to_string()))?);
        }
        let (mut prefix, mut suffix) = (None, None);
        for rule in self.filter.iter().flat_map(|filter| &filter.key.rules) {
            let slot = match rule.name.to_ascii_lowercase().as_str() {
                "prefix" => &mut prefix,
                "suffix" => &mut suffix,
                _ => return Err(Refusal::Argument("a FilterRule's Name must be prefix or suffix".into())),
            };
            if rule.value.len() > MAX_FILTER || slot.replace(rule.value.as_str()).is_some() {
                let reason = format!(
                    "a filter can have one prefix and one suffix, of at most {MAX_FILTER} bytes each"
                );
                return Err(Refusal::Argument(reason));
            }
        }
        let (prefix, suffix) = (filter_value(prefix, dialect), filter_value(suffix, dialect));
        Ok(NotificationRule {
            id,
            target: target.into(),
            filter: EventFilter { events, prefix, suffix, dialect },
        })
    }
}

/// Deserializes queue configurations, and drops two things that `mc event add` sends: the unsupported `ObjectAccessed` events among its
/// defaults, and the duplicate configuration that it adds when run again. Reading the setting back then shows only what is in effect.
fn normalized_queues<'de, D: Deserializer<'de>>(
    document: D,
) -> Result<Vec<NotificationConfiguration>, D::Error> {
    let is_change = |name: &String| !name.trim().starts_with("s3:ObjectAccessed:");
    let (mut queues, mut seen) = (Vec::<NotificationConfiguration>::deserialize(document)?, Vec::new());
    queues.retain_mut(|config| {
        let is_minio = matches!(config.queue.as_deref().map(parse_arn), Some(Ok((_, Dialect::Minio))));
        // Leave a configuration with only read events, or an overlong list, unchanged, so that `check` rejects it.
        if !is_minio || !config.events.iter().any(is_change) || seen.len() > MAX_CONFIGURATIONS {
            return true;
        }
        config.events.retain(is_change);
        let Ok(rule) = config.parse("Queue") else { return true };
        let is_new = !seen.contains(&rule);
        seen.extend(is_new.then_some(rule));
        is_new
    });
    Ok(queues)
}

/// AWS expects filter values URL-encoded, like the keys in its records. Decoding is skipped for the MinIO dialect, and whenever
/// the value is not valid URL encoding.
fn filter_value(value: Option<&str>, dialect: Dialect) -> String {
    let value = value.unwrap_or_default();
    match dialect {
        Dialect::Aws => percent::decode(value, true).unwrap_or_else(|_| value.to_owned()),
        Dialect::Minio => value.to_owned(),
    }
}

/// The name of the target in an ARN. The region and the account are ignored.
fn parse_arn(arn: &str) -> Result<(&str, Dialect), Refusal> {
    let parsed = match arn.trim().split(':').collect::<Vec<_>>()[..] {
        ["arn", "minio", "sqs", _, name, "webhook"] => Some((name, Dialect::Minio)),
        ["arn", partition, "sqs" | "sns", _, _, name]
        | ["arn", partition, "lambda", _, _, "function", name]
            if partition.starts_with("aws") =>
        {
            Some((name, Dialect::Aws))
        }
        _ => None,
    };
    parsed.filter(|(name, _)| Target::check_name(name).is_ok()).ok_or_else(|| {
        let arn: String = arn.chars().take(200).collect();
        Refusal::Argument(format!(
            "`{arn}` does not name a webhook target. Write arn:minio:sqs::NAME:webhook or arn:aws:sqs:::NAME, where NAME \
             is a target that the operator has added"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::super::EventName;
    use super::*;
    use serde_json::{Value, json};

    fn parse(document: Value) -> Result<Vec<NotificationRule>, Refusal> {
        let setting: Notification = serde_json::from_value(document).unwrap();
        setting.check()?;
        setting.rules()
    }

    fn queue(arn: &str, event: &str, rules: Value) -> Value {
        json!({"QueueConfiguration": [{"Queue": arn, "Event": [event], "Filter": {"S3Key": {"FilterRule": rules}}}]})
    }

    #[test]
    fn an_arn_names_a_target_and_never_an_address() {
        for (arn, dialect) in [
            ("arn:minio:sqs::thumbs:webhook", Dialect::Minio),
            ("arn:aws:sqs:eu-west-1:123456789012:thumbs", Dialect::Aws),
            ("arn:aws:sns:::thumbs", Dialect::Aws),
            ("arn:aws-cn:lambda:cn-north-1:1:function:thumbs", Dialect::Aws),
        ] {
            assert_eq!(parse_arn(arn), Ok(("thumbs", dialect)));
        }
        for arn in ["", "thumbs", "https://example.org", "arn:aws:sqs:::a/b", "arn:minio:sqs::thumbs:kafka"] {
            assert!(parse_arn(arn).is_err(), "{arn}");
        }
    }

    #[test]
    fn filters_are_url_encoded_only_for_aws() {
        let rules = json!([{"Name": "Prefix", "Value": "year%3D1/a+b"}, {"Name": "suffix", "Value": ".jpg"}]);
        let filter = |arn| parse(queue(arn, "s3:ObjectCreated:*", rules.clone())).unwrap().remove(0).filter;
        let aws = filter("arn:aws:sqs:::t");
        assert!(aws.matches(EventName::Copy, "year=1/a b.jpg"));
        assert!(!aws.matches(EventName::Delete, "year=1/a b.jpg"));
        assert!(!aws.matches(EventName::Copy, "year=1/a b.png"));
        assert_eq!(filter("arn:minio:sqs::t:webhook").prefix, "year%3D1/a+b");
    }

    #[test]
    fn unsupported_and_invalid_configurations_are_refused_by_name() {
        let (arn, put) = ("arn:aws:sqs:::t", "s3:ObjectCreated:Put");
        let prefix = json!({"Name": "prefix", "Value": "a"});
        let named = json!({"Id": "twice", "Queue": arn, "Event": [put]});
        for (document, text) in [
            (json!({"EventBridgeConfiguration": {}}), "EventBridge"),
            (queue(arn, "s3:ObjectAccessed:*", json!([])), "--event put,delete"),
            (queue(arn, put, json!([prefix, prefix])), "one prefix"),
            (queue(arn, put, json!([{"Name": "infix", "Value": "a"}])), "prefix or suffix"),
            (json!({"TopicConfiguration": [named]}), "one Topic"),
            (json!({"QueueConfiguration": [{"Queue": arn}]}), "one Event"),
            (json!({"QueueConfiguration": [named, named]}), "twice"),
        ] {
            let error = parse(document).unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
    }

    #[test]
    fn only_a_setting_with_configurations_needs_the_change_feed() {
        let mut setting = Notification::default();
        assert_eq!(serde_json::to_string(&setting).unwrap(), "{}");
        for _ in 0..2 {
            setting.add("t", vec!["s3:ObjectRemoved:*".into()], "", ".jpg");
        }
        assert_eq!(setting.rules().unwrap().len(), 1);
        setting.remove("t");
        assert!(setting.is_empty());
    }

    #[test]
    fn read_events_and_repeated_configurations_of_mc_are_not_stored() {
        let (arn, put, get) = ("arn:minio:sqs::t:webhook", "s3:ObjectCreated:*", "s3:ObjectAccessed:*");
        let (stored, from_mc) =
            (json!({"Queue": arn, "Event": [put]}), json!({"Id": "", "Queue": arn, "Event": [put, get]}));
        let setting: Notification =
            serde_json::from_value(json!({"QueueConfiguration": [stored, from_mc]})).unwrap();
        assert_eq!(json!(setting), json!({"QueueConfiguration": [stored]}));
        assert!(parse(queue(arn, get, json!([]))).unwrap_err().to_string().contains("--event put,delete"));
    }
}
