//! `hayloft bucket deleted`: the buckets that recovery points have, and that are gone.

use crate::client::Client;
use crate::ctl::report::{Report, warn};
use crate::ctl::table::Table;
use hayloft_proto::admin::{Endpoint, RecentlyDeleted};

pub(in crate::ctl) async fn run(client: &Client) -> anyhow::Result<Report> {
    let (json, deleted) = client.get_as::<RecentlyDeleted>(Endpoint::ListDeletedObjects, &[]).await?;
    deleted.warnings.iter().for_each(|warning| warn(warning));
    let mut table = Table::new(&["ID", "Names", "Deleted"]);
    for bucket in &deleted.buckets {
        table.row([bucket.id.to_string(), bucket.names.join(", "), bucket.last_seen.clone()]);
    }
    let mut text = table.or_if_empty("No recovery point has a bucket that was deleted.");
    if !deleted.buckets.is_empty() {
        text += "`hayloft bucket restore NAME` shows what would come back.\n";
    }
    Ok(Report { json, text, refusal: None })
}
