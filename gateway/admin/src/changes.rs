//! Describes what a call of the admin API did for the event log, as a sentence whose subject is the caller.
//!
//! Only explicitly selected request fields are logged, which keeps secrets out of the log.

use super::action::{Action, short, shorten};
use super::{Admin, Call};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::schema::setting::{Destination, Kind, Webhook};
use hayloft_proto::admin::Endpoint;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// The longest description. It fits a scope of all endpoints.
const MAX_DESCRIPTION_CHARS: usize = 3000;
/// The maximum number of a target's buckets listed in a description.
pub(super) const MAX_NAMED_BUCKETS: usize = 5;

/// A field as plain text; empty if it is missing.
fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => short(text),
        Value::Array(items) => {
            let mut seen = BTreeSet::new();
            items.iter().map(text).filter(|item| seen.insert(item.clone())).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

/// A field's text with a prefix and a suffix; empty if the field is missing or empty.
fn with_affixes(before: &str, value: &Value, after: &str) -> String {
    let value = text(value);
    if value.is_empty() { value } else { format!("{before}{value}{after}") }
}

fn quoted(value: &Value) -> String {
    with_affixes(" \"", value, "\"")
}

fn text_if(flag: &Value, words: &str) -> String {
    if *flag == true { words.to_owned() } else { String::new() }
}

/// Joins the non-empty parts as `: a, b`. Returns an empty string if there are none.
fn details(parts: impl IntoIterator<Item = String>) -> String {
    let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) }
}

/// Describes the settings that a request changes on a key or token. The name is included only for an update.
fn credential_details(body: &Value, is_update: bool) -> String {
    details([
        if is_update { with_affixes("name \"", &body["name"], "\"") } else { String::new() },
        with_affixes("scope ", &body["scope"], ""),
        with_affixes("expires ", &body["expiration"], ""),
        text_if(&body["neverExpires"], "never expires"),
        // In an update, `deny` takes precedence. A new key ignores it.
        if is_update && body["deny"]["createBucket"] == true {
            "may not create buckets".to_owned()
        } else {
            text_if(&body["allow"]["createBucket"], "may create buckets")
        },
    ])
}

fn restore_details(action: &Action) -> String {
    let body = &action.request;
    details([
        action.destination.as_ref().map_or_default(|name| format!("into the bucket \"{name}\"")),
        text_if(&body["exact"], "newer objects deleted"),
        with_affixes("only under ", &body["prefix"], ""),
        with_affixes("only ", &body["key"], ""),
        text_if(&body["withAccess"], "with access settings"),
        action.details.join(", "),
    ])
}

fn bucket_details(body: &Value) -> String {
    let switch = |name: &str, on: &Value| {
        on.as_bool().map(|on| format!("{name} {}", if on { "enabled" } else { "disabled" }))
    };
    let rules = |name: &str, rules: &Value| {
        rules
            .as_array()
            .map(|rules| format!("{name} rules {}", if rules.is_empty() { "removed" } else { "set" }))
    };
    let quotas = body["quotas"].is_object().then(|| {
        let size = body["quotas"]["maxSize"].as_u64().map_or("none".to_owned(), human_size);
        let objects =
            body["quotas"]["maxObjects"].as_u64().map_or("none".to_owned(), |limit| limit.to_string());
        format!("size limit {size}, object limit {objects}")
    });
    let settings = body["settings"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| Kind::named(name).is_some())
        .map(|(name, value)| match (value, value["Status"].as_str()) {
            (Value::Null, _) => format!("{name} removed"),
            (_, Some(status)) => format!("{name} {}", short(status).to_lowercase()),
            (_, None) => format!("{name} set"),
        });
    let class = body["storageClass"]["default"].as_str().map(|class| {
        let converts = body["storageClass"]["convertExisting"] == true;
        format!("storage class {class}{}", if converts { " for new and existing objects" } else { "" })
    });
    let fields = [
        switch("website", &body["websiteAccess"]["enabled"]),
        switch("monotonic reads", &body["monotonicReads"]),
        switch("offline reads", &body["offlineReads"]),
        rules("CORS", &body["corsRules"]),
        rules("lifecycle", &body["lifecycleRules"]),
        quotas,
        class,
    ];
    details(fields.into_iter().flatten().chain(settings))
}

/// Describes a target's settings without its secrets. `buckets` are the names of the first few buckets in the request.
fn target_details(body: &Value, buckets: &[String]) -> String {
    let address = |kind: &str, url: &Value| {
        let destination = Destination::Webhook(Webhook {
            url: url.as_str().unwrap_or_default().to_owned(),
            ..Webhook::default()
        });
        url.is_string().then(|| format!("{kind} {}", destination.address()))
    };
    let switch =
        |name: &str, on: &Value| on.as_bool().map(|on| format!("{name} {}", if on { "on" } else { "off" }));
    let secret = |name: &str, value: &Value| {
        value.as_str().map(|value| format!("{name} {}", if value.is_empty() { "removed" } else { "set" }))
    };
    let listed = body["buckets"].as_array().map(|all| match all.len().saturating_sub(buckets.len()) {
        0 if buckets.is_empty() => "no buckets listed".to_owned(),
        0 => format!("buckets {}", buckets.join(" ")),
        omitted => format!("buckets {} and {omitted} more", buckets.join(" ")),
    });
    let fields = [
        address("webhook at", &body["webhook"]),
        address("S3 store at", &body["endpoint"]),
        switch("all buckets", &body["allBuckets"]),
        switch("alerts", &body["alerts"]),
        Some(with_affixes("format ", &body["format"], "")),
        Some(with_affixes("key ", &body["accessKeyId"], "")),
        secret("token", &body["token"]),
        secret("secret key", &body["secretAccessKey"]),
        secret("CA certificates", &body["caCertificates"]),
        listed,
    ];
    details(fields.into_iter().flatten())
}

fn feed_details(body: &Value) -> String {
    let retention =
        body["keepSecs"].as_u64().map(|secs| format!("keep {}", human_duration(Duration::from_secs(secs))));
    details([retention.unwrap_or_default(), with_affixes("at most ", &body["maxEvents"], " events")])
}

fn skipped_events(body: &Value) -> String {
    let selection =
        if body["all"] == true { "all waiting notifications" } else { "the oldest failing notification" };
    format!("{selection} for the target{}", quoted(&body["target"]))
}

fn rights(permissions: &Value) -> String {
    let named: Vec<_> =
        ["read", "write", "owner"].into_iter().filter(|name| permissions[name] == true).collect();
    if named.is_empty() { "no rights".to_owned() } else { format!("{} access", named.join(", ")) }
}

/// Such as ` (1 deleted, 3 restored)`.
fn counts(action: &Action) -> String {
    // With counts, the calls of one command would not be equal, and each would be listed.
    if action.counts.is_empty() || action.follows_changes() {
        return String::new();
    }
    let changed = action.counts.iter().filter(|(_, count)| **count > 0);
    let parts: Vec<_> = changed.map(|(name, count)| format!("{count} {name}")).collect();
    if parts.is_empty() { " (no changes)".to_owned() } else { format!(" ({})", parts.join(", ")) }
}

fn new_bucket(body: &Value) -> String {
    let local = &body["localAlias"];
    let owner = with_affixes(" of the access key ", &local["accessKeyId"], "");
    let alias = local
        .is_object()
        .then(|| format!("local alias{}{owner}, {}", quoted(&local["alias"]), rights(&local["allow"])));
    format!(
        "created the bucket{}{}",
        quoted(body.get("globalAlias").unwrap_or(&local["alias"])),
        details(alias)
    )
}

fn target_change(verb: &str, call: &Call, action: &Action) -> String {
    let force = if call.flag("force") { ", with force" } else { "" };
    let name = short(call.query.get("name").unwrap_or_default());
    format!("{verb} the target \"{name}\"{force}{}", target_details(&action.request, &action.details))
}

fn bucket_change(endpoint: Endpoint, action: &Action) -> Option<String> {
    use Endpoint as E;
    let (bucket, body) = (action.bucket.as_ref()?, &action.request);
    let subject = action.subject.as_deref().unwrap_or_default();
    let alias = match body.get("localAlias") {
        Some(name) => format!("the local alias{} of {subject}", quoted(name)),
        None => format!("the alias{}", quoted(&body["globalAlias"])),
    };
    let store = |store: &Value| {
        format!(
            "the bucket{} at {}",
            quoted(&store["bucket"]),
            short(without_credentials(store["endpoint"].as_str().unwrap_or_default()))
        )
    };
    let name = quoted(&body["name"]);
    Some(match endpoint {
        E::UpdateBucket => format!("changed {bucket}{}", bucket_details(body)),
        E::DeleteBucket => format!("deleted {bucket}{}", details(action.details.clone())),
        E::UpdateBucketFeed => format!("changed the feed of {bucket}{}", feed_details(body)),
        E::SkipFeedEvents => format!("skipped {} of {bucket}", skipped_events(body)),
        E::AddBucketAlias => format!("added {alias} to {bucket}"),
        E::RemoveBucketAlias => format!("removed {alias} from {bucket}"),
        E::AllowBucketKey => format!("granted {} on {bucket} to {subject}", rights(&body["permissions"])),
        E::DenyBucketKey => format!("revoked {} on {bucket} from {subject}", rights(&body["permissions"])),
        E::RestoreObjects => {
            format!("restored {bucket} to {}{}", action.subject.as_ref()?, restore_details(action))
        }
        E::RepairObject => {
            let object =
                [with_affixes("key \"", &body["key"], "\""), with_affixes("version ", &body["version"], "")];
            format!(
                "repaired an object of {bucket} from its replica{}",
                details(object.into_iter().chain(action.details.clone()))
            )
        }
        E::CreateBucketSnapshot => format!("took a snapshot{name} of {bucket}"),
        E::DeleteBucketSnapshot => format!("deleted the snapshot{name} of {bucket}"),
        E::ScheduleBucketSnapshots if body["everyHours"] == 0 => {
            format!("stopped scheduled snapshots of {bucket}")
        }
        E::ScheduleBucketSnapshots => {
            let keep = with_affixes(", keeping ", &body["keep"], "");
            format!("scheduled a snapshot of {bucket} every {} h{keep}", body["everyHours"])
        }
        E::CleanupIncompleteUploads => {
            let age = Duration::from_secs(body["olderThanSecs"].as_u64().unwrap_or_default());
            format!("aborted uploads older than {} in {bucket}", human_duration(age))
        }
        E::SetBucketOrigin => format!("started to fill {bucket} from {}", store(&body["origin"])),
        E::RemoveBucketOrigin => format!("removed the origin of {bucket}"),
        E::ExportObjects => format!("exported objects of {bucket} to {}", store(&body["to"])),
        other => format!("called {} on {bucket}", other.name()),
    })
}

/// A URL may begin with credentials.
pub(super) fn without_credentials(url: &str) -> &str {
    url.rsplit('@').next().unwrap_or(url)
}

impl Admin {
    /// `None` if the handler has not resolved what it acts on, and so cannot have changed it.
    pub(super) fn describe_change(&self, endpoint: Endpoint, call: &Call, action: &Action) -> Option<String> {
        use Endpoint as E;
        let (body, subject) = (&action.request, action.subject.as_ref());
        let name = quoted(&body["name"]);
        let sentence = match endpoint {
            E::CreateKey => format!("created the access key{name}{}", credential_details(body, false)),
            E::ImportKey if call.flag("replaceSecret") => {
                format!("replaced the secret of the access key {}", text(&body["accessKeyId"]))
            }
            E::ImportKey => format!("imported the access key{name} ({})", text(&body["accessKeyId"])),
            E::CreateAdminToken => {
                format!("created the admin token{name}{}", credential_details(body, false))
            }
            E::UpdateKey | E::UpdateAdminToken => {
                format!("changed {}{}", subject?, credential_details(body, true))
            }
            E::DeleteKey | E::DeleteAdminToken => format!("deleted {}", subject?),
            E::AddKeyTrust => format!("made {} trust {}", subject?, action.details.first()?),
            E::RemoveKeyTrust => format!("ended the trust of {} in {}", subject?, action.details.first()?),
            E::CreateTarget => target_change("added", call, action),
            E::UpdateTarget => target_change("changed", call, action),
            E::DeleteTarget => target_change("removed", call, action),
            E::TestTarget => target_change("tested", call, action),
            E::CreateBucket => new_bucket(body),
            E::UpdateBucket | E::DeleteBucket | E::UpdateBucketFeed => bucket_change(endpoint, action)?,
            _ if body.get("bucketId").is_some() => bucket_change(endpoint, action)?,
            _ => self.cluster_change(endpoint, action),
        };
        let nodes = action.nodes.as_ref().map_or_default(|nodes| format!(" on {nodes}"));
        Some(format!("{}{nodes}{}", shorten(&sentence, MAX_DESCRIPTION_CHARS), counts(action)))
    }

    fn node_label(&self, name: &str) -> String {
        name.parse().map_or_else(|_| name.to_owned(), |id| self.name_of(id))
    }

    fn role_change(&self, role: &Value) -> String {
        let node = self.node_label(&text(&role["id"]));
        if role["remove"] == true {
            return format!("remove {node}");
        }
        let capacity = role["capacity"].as_u64().map(|bytes| format!(" with {}", human_size(bytes)));
        let tags = with_affixes(" and the tags ", &role["tags"], "");
        format!("assign {node} to zone{}{}{tags}", quoted(&role["zone"]), capacity.unwrap_or_default())
    }

    fn cluster_change(&self, endpoint: Endpoint, action: &Action) -> String {
        use Endpoint as E;
        let (body, subject) = (&action.request, action.subject.as_deref().unwrap_or_default());
        let roster_changes = || details(action.details.clone());
        match endpoint {
            E::UpdateClusterLayout => {
                let roles = body["roles"].as_array().into_iter().flatten().map(|role| self.role_change(role));
                let (requested, zones) = (&body["parameters"], &body["parameters"]["zoneRedundancy"]);
                let parameters = [
                    with_affixes("replication factor ", &requested["replicationFactor"], ""),
                    with_affixes("zone redundancy ", zones.get("atLeast").unwrap_or(zones), ""),
                    with_affixes("partition bits ", &requested["partitionBits"], ""),
                ];
                format!("staged a layout change{}", details(roles.chain(parameters)))
            }
            E::AcceptWarnings => {
                let verb = if body["undo"] == true { "withdrew the acceptance of" } else { "accepted" };
                format!("{verb} warnings{}", details([text(&body["ids"])]))
            }
            E::ForgetClusterNode => format!("forgot node {subject}"),
            E::ImportRoster => format!("applied a signed change{}", roster_changes()),
            E::CreateInvitation => {
                let grant = [
                    with_affixes("zone \"", &body["zone"], "\""),
                    text_if(&body["bridgeOnly"], "bridge only"),
                ];
                format!("invited the machine{}{}", quoted(&body["name"]), details(grant))
            }
            E::RemoveMachine => {
                let force = text_if(&body["force"], ", with force");
                format!("removed {subject}{force}{}", roster_changes())
            }
            E::ConfirmReview if body["all"] == true => "confirmed all items of the review".to_owned(),
            E::ConfirmReview => format!("confirmed items of the review{}", details([text(&body["items"])])),
            E::RevertClusterLayout => "discarded the staged layout changes".to_owned(),
            E::ApplyClusterLayout => format!("applied layout version {}", body["version"]),
            E::CancelClusterLayoutChange => {
                format!("cancelled the change to layout version {}", body["version"])
            }
            E::ClusterLayoutSkipDeadNodes => {
                let risk = text_if(&body["allowMissingData"], ", accepting missing data");
                format!("skipped dead nodes for layout version {}{risk}", body["version"])
            }
            E::LaunchRepairOperation => match body["repairType"]["scrub"].as_str() {
                Some(command) => format!("told the scrub to {command}"),
                None => format!("started the repair{}", quoted(&body["repairType"])),
            },
            E::SetWorkerVariable => {
                format!("set {} to {}", text(&body["variable"]), text(&body["value"]))
            }
            E::AcceptDisk => format!("accepted a new disk at {}", text(&body["path"])),
            E::CreateMetadataSnapshot => "took a metadata snapshot".to_owned(),
            E::EnableRecoveryPoints => "turned recovery points on".to_owned(),
            E::CreateRecoveryPoint => "took a recovery point".to_owned(),
            E::ReleaseRecoveryPoints => "released recovery points".to_owned(),
            E::RetryBlockResync => "retried failed blocks".to_owned(),
            E::PurgeBlocks => format!("purged lost blocks{}", with_affixes(": ", body, "")),
            other => format!("called {}", other.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_target_is_described_without_its_secrets() {
        let body = json!({"webhook": "https://chat.example/hooks/SECRET", "token": "SECRET", "alerts": true, "buckets": ["1", "2"]});
        assert_eq!(
            target_details(&body, &["photos".to_owned()]),
            ": webhook at https://chat.example, alerts on, token set, buckets photos and 1 more"
        );
    }
}
