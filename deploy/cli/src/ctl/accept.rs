//! `hayloft accept`: accepts standing risks and incidents that the status warns of.

use super::report::Report;
use super::table::printable;
use crate::client::Client;
use hayloft_proto::admin::{AcceptWarnings, Endpoint, WarningDetail};

/// Options of `hayloft accept`.
#[derive(clap::Args, Debug)]
pub struct Accept {
    /// The IDs of the warnings, as `hayloft status` prints them
    #[arg(value_name = "ID", required = true)]
    ids: Vec<String>,
    /// Show the warnings again
    #[arg(long)]
    undo: bool,
}

pub(super) async fn run(client: &Client, options: &Accept) -> anyhow::Result<Report> {
    let request = AcceptWarnings { ids: options.ids.clone(), undo: options.undo };
    let (json, changed): (_, Vec<WarningDetail>) =
        client.post_as(Endpoint::AcceptWarnings, &[], &request).await?;
    let label = if options.undo { "No longer accepted" } else { "Accepted" };
    let lines: Vec<String> =
        changed.iter().map(|warning| format!("{label}: {}\n", printable(&warning.what))).collect();
    Ok(Report::new(json, lines.concat()))
}
