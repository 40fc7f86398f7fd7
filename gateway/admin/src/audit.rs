//! The audit trail of the admin API: what a call did, for the access log and the event log.
//!
//! Handlers record what they resolved and changed on their [`Call`]. Nothing is taken from the raw request, in which a caller can put names
//! that the handler ignores.

use super::action::{Effect, is_read_only, short};
use super::{Admin, AdminResult, Call, json};
use hayloft_common::id::BucketId;
use hayloft_common::schema::{AdminTokenRow, BucketRow, KeyRow};
use hayloft_gateway_data::EventState;
use hayloft_gateway_http::access_log;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_proto::admin::{Endpoint, ForgetClusterNode, ImportRoster, PerNode, RemoveMachine, openapi};
use http::Response;
use serde::Serialize;

impl Call {
    pub(super) fn record_request(&self, request: &impl Serialize) {
        let request = serde_json::to_value(request).unwrap_or_default();
        if let Some(name) = request["name"].as_str().or(request["id"].as_str()) {
            access_log::annotate(|logged| _ = logged.resource.get_or_insert_with(|| name.to_owned()));
        }
        self.action.lock().request = request;
    }

    pub(super) fn record_bucket(&self, row: &BucketRow) {
        self.record_bucket_named(row.id, row.names().first());
    }

    pub(super) fn record_bucket_named(&self, id: BucketId, name: Option<&String>) {
        access_log::annotate(|logged| {
            logged.bucket = Some(name.cloned().unwrap_or_else(|| id.to_string()));
            logged.bucket_id = Some(id.to_string());
        });
        let label = name.map_or_else(|| format!("the bucket {id}"), |name| format!("the bucket \"{name}\""));
        self.action.lock().bucket = Some(label);
    }

    pub(super) fn record_key(&self, key: &KeyRow) {
        access_log::annotate(|logged| logged.resource = Some(key.id.to_string()));
        self.record_subject(format!("the access key \"{}\" ({})", short(&key.name.value), key.id));
    }

    pub(super) fn record_token(&self, token: &AdminTokenRow) {
        access_log::annotate(|logged| logged.resource = Some(token.id.clone()));
        self.record_subject(format!("the admin token \"{}\" ({})", short(&token.name.value), token.id));
    }

    pub(super) fn record_subject(&self, subject: String) {
        self.action.lock().subject = Some(subject);
    }

    pub(super) fn record_destination(&self, destination: String) {
        access_log::annotate(|logged| logged.destination = Some(destination.clone()));
        self.action.lock().destination = Some(destination);
    }

    pub(super) fn record_details(&self, details: impl IntoIterator<Item = String>) {
        self.action.lock().details.extend(details);
    }

    /// Each name follows its number in the event: `3 restored`.
    pub(super) fn record_counts(&self, counts: impl IntoIterator<Item = (&'static str, u64)>) {
        let recorded = &mut self.action.lock().counts;
        recorded.extend(counts);
        access_log::annotate(|logged| logged.counts.clone_from(recorded));
    }

    /// Records that something may have changed, so that the call gets its event even if it fails from here on.
    pub(super) fn record_begun(&self) {
        self.action.lock().effect = Effect::Begun;
    }

    /// Records that the call needs no event, unless an earlier step has changed something.
    pub(super) fn record_no_change(&self) {
        let effect = &mut self.action.lock().effect;
        if *effect == Effect::OnSuccess {
            *effect = Effect::Nothing;
        }
    }
}

/// Names the object or the prefix of a call in the access log.
pub(super) fn record_object(key: &str) {
    access_log::annotate(|logged| logged.key = Some(key.to_owned()).filter(|key| !key.is_empty()));
}

/// Records a call whose handler is dropped before it returns, so that a caller cannot avoid the event by disconnecting.
struct Running<'a> {
    admin: &'a Admin,
    endpoint: Endpoint,
    call: Option<&'a Call>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.call
            && let Some(what) = self.admin.event_of(self.endpoint, call)
        {
            self.admin.gateway.events.record_interrupted_change(&call.caller.name(), &what);
        }
    }
}

impl Admin {
    /// Runs a call, and stores its event before it returns. Also returns the state of the event, if there is one.
    pub(super) async fn run_audited(
        &self,
        endpoint: Endpoint,
        call: &Call,
    ) -> (AdminResult<Response<ResponseBody>>, Option<EventState>) {
        let mut parameters =
            ["name", "node"].into_iter().filter(|name| openapi::has_parameter(endpoint, name));
        let resource = parameters.find_map(|name| call.query.get(name));
        access_log::annotate(|logged| logged.resource = resource.map(str::to_owned));
        self.record_members(endpoint, call);
        let mut running = Running { admin: self, endpoint, call: Some(call) };
        let result = self.run(endpoint, call).await;
        running.call = None;
        let has_begun = call.action.lock().effect == Effect::Begun;
        let what = match (&result, self.event_of(endpoint, call)) {
            (Ok(_), Some(what)) => what,
            (Err(_), Some(what)) if has_begun => {
                format!("{what} (the request failed, so this may be incomplete)")
            }
            _ => return (result, None),
        };
        let (events, items, who) = (&self.gateway.events, &self.gateway.items, call.caller.name());
        let is_repeated = call.action.lock().follows_changes();
        let state = if is_repeated {
            events.store_repeated_change(items, &who, what).await
        } else {
            events.store_change(items, &who, what).await
        };
        (result, Some(state))
    }

    fn event_of(&self, endpoint: Endpoint, call: &Call) -> Option<String> {
        let action = call.action.lock();
        // Only the requests that support a dry run have the field.
        if is_read_only(endpoint) || action.effect == Effect::Nothing || action.request["dryRun"] == true {
            return None;
        }
        self.describe_change(endpoint, call, &action)
    }

    /// Records how a call changes the membership. That can only be told before the change. The handler refuses an invalid body.
    fn record_members(&self, endpoint: Endpoint, call: &Call) {
        match endpoint {
            Endpoint::ImportRoster => {
                let Ok(ImportRoster { roster, .. }) = call.json() else { return };
                // `hayloft init --existing --finish` imports an unchanged roster to check which nodes have it.
                if self.has_roster(&roster) {
                    call.record_no_change();
                }
                call.record_details(self.roster_additions(&roster));
            }
            Endpoint::RemoveMachine => {
                let Ok(RemoveMachine { name, roster, .. }) = call.json() else { return };
                call.record_subject(self.removal_label(&name));
                call.record_details(self.roster_additions(&roster.unwrap_or_default()));
            }
            Endpoint::ForgetClusterNode => {
                let Ok(ForgetClusterNode { id }) = call.json() else { return };
                call.record_subject(self.name_of(id));
            }
            _ => {}
        }
    }

    /// The response of a change with a result for each node. Its status is 200 even if every node failed, and there is no event then.
    pub(super) fn changed_nodes<T: Serialize>(
        &self,
        call: &Call,
        result: &PerNode<T>,
    ) -> AdminResult<Response<ResponseBody>> {
        let PerNode { success, error } = result;
        let nodes = success.keys().next().map(|first| {
            if !error.is_empty() {
                let failed: Vec<_> = error.keys().map(|node| self.name_of(*node)).collect();
                let total = success.len() + error.len();
                format!("{} of {total} nodes; it failed on {}", success.len(), short(&failed.join(", ")))
            } else if matches!(call.query.get("node"), None | Some("*")) {
                "all nodes".to_owned()
            } else {
                format!("node {}", self.name_of(*first))
            }
        });
        if nodes.is_none() {
            call.record_no_change();
        }
        call.action.lock().nodes = nodes;
        access_log::annotate(|logged| {
            logged.counts.extend([("nodes", success.len() as u64), ("failedNodes", error.len() as u64)]);
        });
        json(result)
    }
}
