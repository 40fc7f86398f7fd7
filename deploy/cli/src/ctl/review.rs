//! `hayloft review`: lists and confirms the targets, rules and credentials that a removed gateway could have created or changed while it
//! was compromised.

use super::find::confirm;
use super::layout_text::show_warnings;
use super::report::{Report, warn};
use super::signer::Signer;
use super::table::printable;
use crate::client::{Client, ClientError, Parsed};
use anyhow::Context as _;
use clap::Subcommand;
use hayloft_proto::admin::{ConfirmReview, Endpoint, ReviewInfo, ReviewItem};
use hyper::StatusCode;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const PAUSE_CLIENTS_PROMPT: &str = "start a new review, and refuse all access keys, admin tokens and anonymous requests until you confirm them";

/// Commands about the review.
#[derive(Subcommand, Debug)]
pub enum ReviewCommand {
    /// Confirm that items are yours, which resumes them. The review ends when none is left
    Confirm {
        /// Items as they are listed, such as target/offsite. Required without --all
        #[arg(value_name = "ITEM", required_unless_present = "all", conflicts_with = "all")]
        items: Vec<String>,
        /// Confirm all items
        #[arg(long)]
        all: bool,
    },
    /// Start a new review that also pauses all access keys, admin tokens and anonymous access; needs the recovery key
    PauseClients {
        /// Confirm that all clients are locked out
        #[arg(long)]
        yes: bool,
        /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
    },
}

pub(super) async fn run(client: &Client, command: Option<&ReviewCommand>) -> anyhow::Result<Report> {
    match command {
        None => {
            let (json, info) = read_review(client).await?;
            Ok(Report::new(json, show(&info)))
        }
        Some(ReviewCommand::Confirm { items, all }) => {
            let (_, before) = read_review(client).await?;
            let request = ConfirmReview { items: items.clone(), all: *all };
            let (json, after) =
                with_quorum(|| client.post_as(Endpoint::ConfirmReview, &[], &request)).await?;
            Ok(Report::new(json, show_confirmed(&before, &after) + &show(&after)))
        }
        Some(ReviewCommand::PauseClients { yes, recovery_key_file }) => {
            confirm(*yes, PAUSE_CLIENTS_PROMPT)?;
            pause_clients(client, recovery_key_file.as_deref()).await
        }
    }
}

/// Repeats a call while too few nodes answer. A review follows a recovery, when the nodes are still connecting to the new machine.
async fn with_quorum<F: Future<Output = Parsed<ReviewInfo>>>(call: impl Fn() -> F) -> Parsed<ReviewInfo> {
    let deadline = Instant::now() + QUORUM_TIMEOUT;
    loop {
        match call().await {
            Err(ClientError::Refused { status: StatusCode::SERVICE_UNAVAILABLE, .. })
                if Instant::now() < deadline =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn read_review(client: &Client) -> Parsed<ReviewInfo> {
    with_quorum(|| client.get_as(Endpoint::GetReview, &[])).await
}

async fn pause_clients(client: &Client, recovery_key_file: Option<&Path>) -> anyhow::Result<Report> {
    // A gateway of release 0.3 has no reviews, and would accept the signed entry but ignore it. The pause itself needs no quorum.
    if let Err(error) = client.get(Endpoint::GetReview, &[]).await
        && !error.is_transient()
    {
        return Err(error.into());
    }
    let mut signer = Signer::new(client, recovery_key_file).await?;
    signer.pause_clients()?;
    anyhow::ensure!(
        !signer.import(client).await?.confirmed.is_empty(),
        "only this gateway has paused its clients, because no storage node has confirmed the change: see `hayloft status`, then repeat \
         this command"
    );
    for machine in client.roster().await?.machines {
        if let Some(gateway) = machine.gateway.filter(|_| !machine.removed && !machine.is_up) {
            warn(&format!(
                "{} is down, and its gateway is still a member, which this pause does not lock out. If it was stolen, run `hayloft \
                 remove {} --force --yes --pause-clients`",
                machine.name,
                gateway.short()
            ));
        }
    }
    let (json, info) =
        read_review(client).await.context("clients are paused, but the review cannot be listed")?;
    Ok(Report::new(json, show(&info)))
}

/// Says what a confirmation has changed. Empty if no review was open.
fn show_confirmed(before: &ReviewInfo, after: &ReviewInfo) -> String {
    if !before.is_open {
        return String::new();
    }
    let is_confirmed = |item: &&ReviewItem| after.items.iter().all(|waiting| waiting.id != item.id);
    let (resumed, kept): (Vec<_>, Vec<_>) =
        before.items.iter().filter(is_confirmed).partition(|item| item.is_paused);
    let mut text = String::new();
    for (label, items) in [("Confirmed and resumed", &resumed), ("Kept, and never paused", &kept)] {
        let ids: Vec<_> = items.iter().map(|item| printable(&item.id)).collect();
        if !ids.is_empty() {
            let _ = writeln!(text, "{label}: {}.", ids.join(", "));
        }
    }
    if resumed.iter().any(|item| item.id.starts_with("key/") || item.id.starts_with("token/")) {
        text += "The resumed keys and tokens work again for anyone who has their secrets. Delete those that a thief may have.\n";
    }
    if !after.is_open {
        text += "The review has ended. ";
    }
    text
}

/// Returns a notice if a review has paused this access key, or else an empty string.
pub(super) async fn key_notice(client: &Client, key_id: &str) -> String {
    let id = format!("key/{key_id}");
    // Ignore errors: the token may lack permission to read the review, and release 0.3 has no reviews.
    match client.get_as::<ReviewInfo>(Endpoint::GetReview, &[]).await {
        Ok((_, review)) if review.items.iter().any(|item| item.is_paused && item.id == id) => {
            format!(
                "\nThis key is PAUSED: its requests are refused until you run `hayloft review confirm {}`.\n",
                printable(&id)
            )
        }
        _ => String::new(),
    }
}

pub(super) fn show(info: &ReviewInfo) -> String {
    if !info.is_open {
        return "Nothing is paused or waiting for review.\n".to_owned();
    }
    if info.items.is_empty() {
        return "No item is left. End the review with `hayloft review confirm --all`.\n".to_owned();
    }
    let mut text = "A removed gateway could have created or changed any of these:\n".to_owned();
    for group in info.items.chunk_by(|a, b| a.advice == b.advice) {
        let _ = writeln!(text, "\n{}", printable(&group[0].advice));
        for item in group {
            let state = if item.is_paused { "paused" } else { "ACTIVE" };
            let _ = writeln!(text, "  {state}  {}: {}", printable(&item.id), printable(&item.description));
        }
    }
    text += "\nConfirm each item that you keep, which resumes it: `hayloft review confirm KIND/ID`. If you trust the machine's host, run \
             `hayloft review confirm --all`.\n";
    if info.pauses_clients {
        text += "The admin token in each gateway's configuration is never paused. If the stolen machine had the same one, for example in \
                 HAYLOFT_ADMIN_TOKEN, change it now.\n";
    } else {
        text += "Clients keep working, so a thief who can reach a gateway can still use the keys, tokens and public buckets. To lock \
                 out all clients until you confirm them, run `hayloft review pause-clients`.\n";
    }
    text + &show_warnings(&info.warnings)
}
