//! Shows the use of a key or a bucket, and why its requests were refused.

use super::report::{Report, counted, fields};
use super::table::{Table, printable};
use crate::client::{Client, Parsed};
use hayloft_common::config::size::human_size;
use hayloft_proto::admin::{ActivityEntry, ActivityReport, Endpoint};

pub(super) async fn read(client: &Client, query: &[(&str, &str)]) -> Parsed<ActivityReport> {
    client.get_as(Endpoint::GetActivity, query).await
}

pub(super) fn last_used(report: &ActivityReport, entry: Option<&ActivityEntry>) -> String {
    match (entry.and_then(|entry| entry.last_used.clone()), &report.since) {
        (Some(at), _) => at,
        (None, Some(since)) => format!("no use recorded (records begin {since})"),
        (None, None) => "no use recorded".to_owned(),
    }
}

fn show(report: &ActivityReport, has_callers: bool) -> String {
    let entry = report.entries.first().cloned().unwrap_or_default();
    let (received, sent) = (human_size(entry.received_bytes), human_size(entry.sent_bytes));
    let text = fields(&[
        ("Last used", last_used(report, Some(&entry))),
        (
            "Last 30 days",
            format!("{}, {received} received, {sent} sent (approximate)", counted(entry.requests, "request")),
        ),
    ]);
    let columns = if has_callers { 4 } else { 3 };
    let mut table = Table::new(&["Last refused", "Times", "Reason", "Key"][..columns]);
    for refused in entry.refusals {
        let key = refused.access_key_id.unwrap_or_else(|| "none".to_owned());
        table.row([refused.last, refused.count.to_string(), refused.reason, key].into_iter().take(columns));
    }
    if table.is_empty() { text } else { format!("{text}\n{}", table.or_if_empty("")) }
}

/// Adds the use of a key or bucket to its description, which stays useful without that.
pub(super) async fn append(
    client: &Client,
    mut report: Report,
    party @ (parameter, _): (&str, &str),
) -> Report {
    let text = match read(client, &[party]).await {
        Ok((json, activity)) => {
            report.json["activity"] = json;
            show(&activity, parameter == "bucketId")
        }
        Err(error) => format!("Its use is unknown: {}\n", printable(&error.to_string())),
    };
    Report { text: format!("{}\n{text}", report.text), ..report }
}
