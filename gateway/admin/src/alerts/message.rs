//! Selects the problems to alert on, and builds the text, JSON and headers of an alert.

use super::state::{Alert, AlertProblem, Observation};
use crate::health::Kind;
use crate::health::problem::{Problem, Subject, gateway_of, reportable};
use hayloft_gateway_jobs::delivery::Heading;
use hayloft_proto::admin::{ClusterHealth, HealthStatus, ProblemDetail};
use serde::Serialize;

/// The maximum length of an alert's text. Discord accepts 2,000 characters, and ntfy turns more than 4,096 bytes into an attachment.
const MAX_TEXT_BYTES: usize = 1800;

/// Collects the current problems and warnings. `knows_feeds` is false until the change feeds have been checked.
pub(super) fn observation(
    health: &ClusterHealth,
    knows_feeds: bool,
    instance: &str,
    machine: &str,
) -> Observation {
    let has_quorum = health.partitions > 0 && health.partitions_quorum == health.partitions;
    let outage = (!has_quorum).then(|| Problem::new(Kind::NoQuorum, Subject::cluster(), "").into_detail());
    let problems = outage.into_iter().chain(reportable(health, machine));
    Observation {
        problems: problems.map(|problem| to_alert(problem, instance)).collect(),
        lingering: Vec::new(),
        is_partial: health.status == HealthStatus::Unavailable || !knows_feeds,
    }
}

pub(super) fn to_alert(
    ProblemDetail { key, what, advice, .. }: ProblemDetail,
    instance: &str,
) -> AlertProblem {
    AlertProblem { gateway: gateway_of(&key).map(|_| instance.to_owned()), problem: Some(key), what, advice }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Resolved,
    Problem,
    Outage,
}

/// An alert as a webhook of the format `s3` receives it. The other formats get `text` alone.
#[derive(Debug, Serialize)]
pub(super) struct Message {
    #[serde(rename = "EventName")]
    event_name: &'static str,
    /// Always empty, so that a consumer of bucket notifications ignores the message.
    #[serde(rename = "Records")]
    records: [(); 0],
    severity: Severity,
    status: HealthStatus,
    gateway: String,
    began: Vec<String>,
    ended: Vec<String>,
    ongoing: Vec<String>,
    pub title: &'static str,
    /// Slack and Mattermost show this field.
    pub text: String,
    /// A copy of `text`, in the field that Discord shows.
    content: String,
}

impl Message {
    pub(super) fn new(alert: &Alert, health: &ClusterHealth, machine: &str, hostname: &str) -> Self {
        let (severity, title) = if alert.began.is_empty() && alert.ongoing.is_empty() {
            (Severity::Resolved, "Hayloft: resolved")
        } else if health.status == HealthStatus::Unavailable {
            (Severity::Outage, "Hayloft is unavailable")
        } else {
            (Severity::Problem, "Hayloft needs attention")
        };
        let is_only_warnings = severity == Severity::Problem && health.status == HealthStatus::Healthy;
        // Say "Resolved" only if no cluster problem remains, because one problem can mask another. For example, a node that is down stops
        // reporting its failed disk.
        let ended = if severity == Severity::Resolved || is_only_warnings {
            "Resolved"
        } else {
            "No longer reported"
        };
        let summary = if is_only_warnings { "All nodes are serving." } else { &health.summary };
        let mut lines = vec![format!("{title}. {summary}")];
        lines.extend(alert.began.iter().map(|problem| format!("New: {} {}", problem.what, problem.advice)));
        lines.extend(alert.ended.iter().map(|problem| format!("{ended}: {}", problem.what)));
        lines.extend(alert.ongoing.iter().map(|problem| format!("Ongoing: {}", problem.what)));
        let text = format!("{}\nSent by the gateway on {machine}.", join_within_limit(&lines));
        let texts = |problems: &[AlertProblem]| problems.iter().map(|problem| problem.what.clone()).collect();
        Self {
            event_name: "hayloft:Alert",
            records: [],
            severity,
            status: health.status,
            gateway: hostname.to_owned(),
            began: texts(&alert.began),
            ended: texts(&alert.ended),
            ongoing: texts(&alert.ongoing),
            title,
            content: text.clone(),
            text,
        }
    }

    pub(super) fn heading(&self) -> Heading {
        let (ntfy_priority, ntfy_tags, gotify_priority) = match self.severity {
            Severity::Resolved => ("default", "white_check_mark", 4),
            Severity::Problem => ("high", "warning", 8),
            Severity::Outage => ("urgent", "rotating_light", 10),
        };
        Heading { title: self.title, ntfy_priority, ntfy_tags, gotify_priority }
    }
}

/// Joins the lines and truncates the result. Replaces control characters, so that a path or a receiver's error cannot add lines.
fn join_within_limit(lines: &[String]) -> String {
    let lines: Vec<String> =
        lines.iter().map(|line| line.trim_end().replace(char::is_control, " ")).collect();
    let mut text = lines.join("\n");
    if text.len() > MAX_TEXT_BYTES {
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text.push_str("...\nRun `hayloft status` for the rest.");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::tests::problem;
    use serde_json::json;

    fn health(status: &str, with_quorum: usize, problems: &[(&str, &str)]) -> ClusterHealth {
        let detail = |(subject, what): &(&str, &str)| json!({"kind": "Any", "subject": subject, "what": what, "advice": "Check it.", "manual": ""});
        serde_json::from_value(json!({
            "status": status, "knownNodes": 3, "connectedNodes": 2, "storageNodes": 3, "storageNodesUp": 2, "storageNodesOk": 2,
            "partitions": 256, "partitionsQuorum": with_quorum, "partitionsAllOk": 0, "summary": "Summary.",
            "problemDetails": problems.iter().map(detail).collect::<Vec<_>>(),
        }))
        .unwrap()
    }

    #[test]
    fn an_outage_is_reported_and_makes_the_observation_partial() {
        let observed = observation(&health("unavailable", 0, &[]), true, "id", "pi");
        assert!(
            observed.is_partial && observed.problems[0].what.starts_with("Requests fail"),
            "{observed:?}"
        );
        let observed = observation(&health("healthy", 256, &[]), true, "id", "pi");
        assert!(!observed.is_partial && observed.problems.is_empty(), "{observed:?}");
        assert!(observation(&health("healthy", 256, &[]), false, "id", "pi").is_partial);
    }

    #[test]
    fn risks_and_accepted_warnings_are_not_reported() {
        for (level, is_accepted, expected) in
            [("attention", false, 1), ("notice", false, 1), ("risk", false, 0), ("attention", true, 0)]
        {
            let warnings = json!([{"level": level, "what": "What.", "advice": "", "manual": "", "isAccepted": is_accepted}]);
            let health = ClusterHealth {
                warning_details: serde_json::from_value(warnings).unwrap(),
                ..health("healthy", 256, &[])
            };
            assert_eq!(observation(&health, true, "id", "pi").problems.len(), expected, "{level}");
        }
    }

    #[test]
    fn a_problem_of_this_gateway_names_it() {
        let texts = [
            ("node:1", "Disk /this gateway is full."),
            ("gateway", "The certificate of this gateway has expired."),
        ];
        let problems = observation(&health("degraded", 256, &texts), false, "id", "pi").problems;
        assert_eq!((problems[0].gateway.as_deref(), problems[1].gateway.as_deref()), (None, Some("id")));
        assert_eq!(problems[1].what, "The certificate of the gateway on pi has expired.");
    }

    #[test]
    fn a_message_has_fields_for_chat_services_and_headers_for_ntfy() {
        let alert = Alert {
            began: vec![problem("Disk /a\nb is full.")],
            ended: vec![problem("Old.")],
            ongoing: vec![],
        };
        let message = Message::new(&alert, &health("degraded", 256, &[]), "pi", "host");
        let json = serde_json::to_value(&message).unwrap();
        let text = "Hayloft needs attention. Summary.\nNew: Disk /a b is full.\nNo longer reported: Old.\nSent by the gateway on pi.";
        assert_eq!(
            (&json["text"], &json["content"], &json["Records"]),
            (&json!(text), &json!(text), &json!([]))
        );
        assert_eq!(json["gateway"], "host");
        assert_eq!(message.heading().ntfy_priority, "high");
        let resolved =
            Message::new(&Alert { began: vec![], ..alert }, &health("healthy", 256, &[]), "pi", "host");
        assert!(
            resolved.text.starts_with("Hayloft: resolved. Summary.\nResolved: Old."),
            "{}",
            resolved.text
        );
    }

    #[test]
    fn a_recovery_is_resolved_although_a_feed_still_fails() {
        let alert =
            Alert { began: vec![], ended: vec![problem("Down.")], ongoing: vec![problem("Failing.")] };
        let text = Message::new(&alert, &health("healthy", 256, &[]), "pi", "host").text;
        assert!(text.contains("are serving.\nResolved: Down.\nOngoing: Failing."), "{text}");
    }

    #[test]
    fn a_long_message_fits_into_discord() {
        let alert = Alert { began: vec![problem(&"é".repeat(300)); 50], ..Alert::default() };
        let text = Message::new(&alert, &health("degraded", 256, &[]), &"m".repeat(64), "host").text;
        assert!(text.len() <= 2000 && text.contains("for the rest"), "{text}");
    }
}
