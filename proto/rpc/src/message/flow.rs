//! The messages that apply one rate limit to all processes of a machine.

use super::message;
use serde::{Deserialize, Serialize};

/// What a process has used of one direction of the link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub bytes: u64,
    /// How long client block transfers were blocked waiting for the link.
    pub blocked_micros: u64,
}

/// A gateway tells the node on its machine what it has sent to other zones, and received from them, since its last report. Nodes before 0.4 do not
/// support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportUsage {
    pub upload: Usage,
    pub download: Usage,
}

/// How long the gateway must pause for the machine to stay within its limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub upload_micros: u64,
    pub download_micros: u64,
}

message!(ReportUsage => Pause, 120, Small, epoch: false, from: Gateways);
