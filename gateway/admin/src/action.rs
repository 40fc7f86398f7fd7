//! The record of what one call of the admin API did.

use hayloft_proto::admin::Endpoint;
use serde_json::Value;
use std::collections::BTreeMap;

/// The longest name in a description, in characters. Names are shortened singly, so that a long one cannot hide what follows it.
const MAX_NAME_CHARS: usize = 120;

/// What a handler has recorded.
#[derive(Default)]
pub(super) struct Action {
    /// The body as the handler parsed it. Null if the handler takes none.
    pub(super) request: Value,
    /// Such as `the bucket "photos"`.
    pub(super) bucket: Option<String>,
    /// The key, token or machine under the name that it had before the change, or the time to which a restore returns.
    pub(super) subject: Option<String>,
    /// Where a restore or an export writes.
    pub(super) destination: Option<String>,
    pub(super) details: Vec<String>,
    /// The nodes that made the change.
    pub(super) nodes: Option<String>,
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) effect: Effect,
}

/// Decides whether a call gets an event.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Effect {
    /// The change is made if the call succeeds.
    #[default]
    OnSuccess,
    /// The call may have changed something, even if it fails.
    Begun,
    Nothing,
}

impl Action {
    /// Whether this is one of the calls that `bucket export --follow` repeats for as long as it runs.
    pub(super) fn follows_changes(&self) -> bool {
        self.request["changesAfter"].is_string()
    }
}

/// Endpoints that change nothing, although some are POST.
pub(crate) fn is_read_only(endpoint: Endpoint) -> bool {
    use Endpoint as E;
    endpoint.method() == "GET"
        || [
            E::PreviewClusterLayoutChanges,
            E::PlanCluster,
            E::ConnectClusterNodes,
            E::ListWorkers,
            E::GetWorkerInfo,
            E::GetWorkerVariable,
            E::GetBlockInfo,
            E::VerifyBucketOrigin,
            E::VerifyReplica,
        ]
        .contains(&endpoint)
}

pub(super) fn shorten(text: &str, max_chars: usize) -> String {
    if text.chars().count() > max_chars {
        text.chars().take(max_chars - 1).chain(['…']).collect()
    } else {
        text.to_owned()
    }
}

pub(super) fn short(name: &str) -> String {
    shorten(name, MAX_NAME_CHARS)
}
