//! JSON of the event log: incidents and administrative changes (*extension*).

use super::ProblemKey;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of ListEvents, which takes `?limit=` and `?before=`; the newest first. They are kept for 30 days.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventList {
    pub events: Vec<Event>,
    /// Present if there are older events. Pass it as `before` to get them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    pub at: String,
    pub kind: EventKind,
    /// Who made a change: the name of a token or an access key, or an e-mail address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub who: Option<String>,
    pub what: String,
    /// The problem that began or was resolved; absent before release 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ProblemKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// An administrative change.
    Change,
    /// A problem began.
    Problem,
    /// A problem was resolved.
    Over,
    /// An automatic action of the cluster.
    News,
}
