//! Events: those that gateways note of what they see and of what is asked of this interface, and their list.

use super::{Admin, AdminError, Call};
use hayloft_common::id::BucketId;
use hayloft_common::layout::Phase;
use hayloft_common::schema::KeyId;
use hayloft_proto::admin::{Endpoint, EventKind, EventList};
use serde_json::Value;
use std::collections::BTreeMap;

/// Most events in one answer.
const MOST: usize = 1000;
/// Longest account of a change, in characters.
const LONGEST: usize = 250;
/// Looks in which a problem must be there, or gone, before it counts: connections come and go.
const PATIENCE: u32 = 3;

/// What a gateway has seen so far.
#[derive(Default)]
pub(super) struct Watched {
    /// Problems that were told of, by what stays the same of them.
    told: BTreeMap<String, String>,
    /// In how many looks in a row something was otherwise than told.
    differs: BTreeMap<String, u32>,
    layout: Option<(u64, Phase)>,
}

/// What stays the same of a problem while its figures change.
fn gist(problem: &str) -> String {
    let is_figure = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit());
    problem.split(' ').filter(|word| !is_figure(word)).collect::<Vec<_>>().join(" ")
}

impl Watched {
    /// What others have told and was not over; so that a gateway which starts does not tell it again.
    pub(super) fn of(events: &EventList) -> Self {
        let mut last = BTreeMap::new();
        for event in &events.events {
            if [EventKind::Problem, EventKind::Over].contains(&event.kind) {
                last.entry(gist(&event.what)).or_insert(event);
            }
        }
        let open = last.into_iter().filter(|(_, event)| event.kind == EventKind::Problem);
        Self { told: open.map(|(gist, event)| (gist, event.what.clone())).collect(), ..Self::default() }
    }

    /// What is to be told after a look.
    pub(super) fn look(&mut self, problems: &[String], layout: (u64, Phase)) -> Vec<(EventKind, String)> {
        let now: BTreeMap<String, &String> = problems.iter().map(|text| (gist(text), text)).collect();
        let mut news = Vec::new();
        let new = now.keys().filter(|gist| !self.told.contains_key(*gist));
        let over = self.told.keys().filter(|gist| !now.contains_key(*gist));
        let differs: Vec<String> = new.chain(over).cloned().collect();
        self.differs.retain(|gist, _| differs.contains(gist));
        for gist in differs {
            let looks = self.differs.entry(gist.clone()).or_default();
            *looks += 1;
            if *looks < PATIENCE {
                continue;
            }
            self.differs.remove(&gist);
            match (self.told.remove(&gist), now.get(&gist)) {
                (Some(text), _) => news.push((EventKind::Over, text)),
                (None, Some(text)) => {
                    self.told.insert(gist, (*text).clone());
                    news.push((EventKind::Problem, (*text).clone()));
                }
                (None, None) => {}
            }
        }
        let before = self.layout.replace(layout);
        if before.is_some_and(|before| before != layout) {
            let (version, phase) = layout;
            match phase {
                Phase::Stable => {
                    news.push((EventKind::News, format!("Layout version {version} is in force.")));
                }
                Phase::Introduced => {
                    news.push((EventKind::News, format!("Data is moving to layout version {version}.")));
                }
                Phase::Synced => {}
            }
        }
        news
    }
}

/// Endpoints that change nothing, though what they ask for comes in a body.
fn only_asks(endpoint: Endpoint) -> bool {
    use Endpoint as E;
    endpoint.method() == "GET"
        || [
            E::PreviewClusterLayoutChanges,
            E::ConnectClusterNodes,
            E::ListWorkers,
            E::GetWorkerInfo,
            E::GetWorkerVariable,
            E::GetBlockInfo,
            E::VerifyBucketOrigin,
        ]
        .contains(&endpoint)
}

/// What a call does, in words.
fn deed(endpoint: Endpoint) -> &'static str {
    use Endpoint as E;
    match endpoint {
        E::CreateBucket => "made a bucket",
        E::UpdateBucket => "changed the bucket",
        E::DeleteBucket => "deleted the bucket",
        E::AddBucketAlias => "gave a name to the bucket",
        E::RemoveBucketAlias => "took a name from the bucket",
        E::AllowBucketKey => "gave a key rights on the bucket",
        E::DenyBucketKey => "took a key's rights on the bucket",
        E::RestoreObjects => "brought back objects of the bucket",
        E::CreateBucketSnapshot => "took a snapshot of the bucket",
        E::DeleteBucketSnapshot => "dropped a snapshot of the bucket",
        E::ScheduleBucketSnapshots => "planned snapshots of the bucket",
        E::CleanupIncompleteUploads => "aborted old uploads of the bucket",
        E::SetBucketOrigin => "began to fill the bucket from another store",
        E::RemoveBucketOrigin => "let go of the store that filled the bucket",
        E::ExportObjects => "sent objects to another store from the bucket",
        E::CreateKey => "made an access key",
        E::ImportKey => "took over an access key",
        E::UpdateKey => "changed the access key",
        E::DeleteKey => "deleted the access key",
        E::CreateAdminToken => "made an admin token",
        E::UpdateAdminToken => "changed the admin token",
        E::DeleteAdminToken => "deleted the admin token",
        E::UpdateClusterLayout => "prepared a change of the layout",
        E::RevertClusterLayout => "took back what was prepared of the layout",
        E::ApplyClusterLayout => "applied the layout",
        E::ClusterLayoutSkipDeadNodes => "let the layout go on without dead nodes",
        E::ForgetClusterNode => "forgot a node",
        E::LaunchRepairOperation => "began a repair",
        E::SetWorkerVariable => "set a worker's variable",
        E::CreateMetadataSnapshot => "took a snapshot of the metadata",
        E::RetryBlockResync => "had blocks fetched again",
        E::PurgeBlocks => "gave up lost blocks",
        other => other.name(),
    }
}

/// Puts down `name=value` for everything in a request but secrets.
fn put_down(value: &Value, name: &str, out: &mut Vec<String>) {
    let below = |key: &str| if name.is_empty() { key.to_owned() } else { format!("{name}.{key}") };
    match value {
        Value::Null | Value::Bool(false) => {}
        Value::Object(fields) => {
            let public =
                |key: &str| !["secret", "token"].iter().any(|word| key.to_lowercase().contains(word));
            fields
                .iter()
                .filter(|(key, _)| public(key))
                .for_each(|(key, value)| put_down(value, &below(key), out));
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            for item in items {
                put_down(item, name, out);
            }
        }
        // The beginning of a node's id is enough.
        Value::String(text) if text.len() == 64 => {
            out.push(format!("{name}={}", text.get(..16).unwrap_or(text)));
        }
        Value::String(text) => out.push(format!("{name}={text}")),
        other => out.push(format!("{name}={other}")),
    }
}

impl Admin {
    pub(super) async fn list_events(&self, call: &Call) -> Result<EventList, AdminError> {
        let limit = call.query.get("limit").map_or(Ok(100), str::parse);
        let limit: usize = limit.map_err(|_| AdminError::bad("`limit` is not a number"))?;
        let (events, items) = (&self.gateway.events, &self.gateway.items);
        let failed = |e: crate::domain::ItemError| AdminError::unavailable(e.to_string());
        events.write(items).await.map_err(failed)?;
        events.list(items, call.query.get("before"), limit.min(MOST)).await.map_err(failed)
    }

    /// Says what a call is about to change.
    pub(super) async fn change(&self, endpoint: Endpoint, call: &Call) -> Option<String> {
        if only_asks(endpoint) {
            return None;
        }
        let mut body: Value = serde_json::from_slice(&call.body).unwrap_or_default();
        if body["dryRun"] == true {
            return None;
        }
        let taken = |body: &mut Value, field: &str| Some(body.get_mut(field)?.take().as_str()?.to_owned());
        let (id, name) = (call.query.get("id").map(str::to_owned), endpoint.name());
        let bucket = taken(&mut body, "bucketId").or_else(|| id.clone().filter(|_| name.contains("Bucket")));
        let subject = match bucket.as_deref().map(str::parse::<BucketId>) {
            Some(Ok(id)) => {
                let names = self.gateway.control.bucket_row(id).await.ok().map(|row| row.names());
                names.and_then(|names| names.into_iter().next()).or_else(|| Some(id.to_string()))
            }
            _ if name.contains("Key") => match id {
                Some(id) => {
                    let key = self.gateway.control.key_info(&KeyId(id.clone())).await.ok();
                    Some(key.map_or(id, |key| format!("{} ({})", key.id, key.name.value)))
                }
                None => None,
            },
            _ => id,
        };
        let mut details = Vec::new();
        put_down(&body, "", &mut details);
        let node = call.query.get("node").map(|node| format!("node={node}"));
        details.extend(node);
        let mut text =
            [Some(deed(endpoint).to_owned()), subject].into_iter().flatten().collect::<Vec<_>>().join(" ");
        if !details.is_empty() {
            text = format!("{text}: {}", details.join(", "));
        }
        if text.chars().count() > LONGEST {
            text = text.chars().take(LONGEST - 1).chain(['…']).collect();
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_proto::admin::Event;
    use serde_json::json;

    #[test]
    fn a_problem_is_told_once_and_so_is_its_end() {
        let mut watched = Watched::default();
        let stable = (1, Phase::Stable);
        let full =
            |left: u32| vec![format!("Storage node a1: disk /1 is nearly full: {left} GB of 40 GB left.")];
        assert!(watched.look(&full(3), stable).is_empty());
        assert!(watched.look(&[], stable).is_empty(), "it was only once");
        let told: Vec<_> = (0..9).flat_map(|left| watched.look(&full(left), stable)).collect();
        assert_eq!(told, [(EventKind::Problem, full(2).remove(0))]);
        let told: Vec<_> = (0..9).flat_map(|_| watched.look(&[], stable)).collect();
        assert_eq!(told, [(EventKind::Over, full(2).remove(0))]);
        let moving = watched.look(&[], (2, Phase::Introduced));
        assert_eq!(moving[0].1, "Data is moving to layout version 2.");
    }

    #[test]
    fn a_gateway_that_starts_knows_what_was_told() {
        let event = |kind, what: &str| Event { at: String::new(), kind, who: None, what: what.into() };
        let events = vec![
            event(EventKind::Over, "a is down."),
            event(EventKind::Problem, "b is down."),
            event(EventKind::Problem, "a is down."),
        ];
        let mut watched = Watched::of(&EventList { events, next: None });
        let problems = ["b is down.".to_owned()];
        assert!((0..9).all(|_| watched.look(&problems, (1, Phase::Stable)).is_empty()));
    }

    #[test]
    fn secrets_are_not_put_down() {
        let mut out = Vec::new();
        let body = json!({"accessKeyId": "GK1", "secretAccessKey": "s", "quotas": {"maxSize": 5, "maxObjects": null},
                          "roles": [{"id": "a", "tags": ["x"]}]});
        put_down(&body, "", &mut out);
        assert_eq!(out, ["accessKeyId=GK1", "quotas.maxSize=5", "roles.id=a", "roles.tags=[\"x\"]"]);
    }
}
