//! `hayloft require-signatures`: makes a cluster accept only layouts that a gateway has signed, and confirms its current gateways. The
//! change cannot be undone.

use super::find::confirm;
use super::layout_text::{has_staged, show_current};
use super::report::{Report, warn};
use super::signer::{Signer, check_plan, decode_roster};
use super::table::{Table, printable};
use crate::client::Client;
use anyhow::Context as _;
use clap::Args;
use hayloft_common::errln;
use hayloft_proto::admin::{ClusterLayout, Endpoint, RosterInfo};
use hayloft_proto::roster::Roster;
use std::path::PathBuf;

const CONFIRMATION_TEXT: &str = "approve these gateways and this layout for good. \
    First remove any machine that you do not know";

/// Options of `hayloft require-signatures`.
#[derive(Args, Debug)]
pub struct RequireSignatures {
    /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Confirm the switch, which cannot be undone
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(client: &Client, options: &RequireSignatures) -> anyhow::Result<Report> {
    let (json, info) = client.get_as::<RosterInfo>(Endpoint::GetRoster, &[]).await?;
    let too_old = || {
        format!(
            "the gateway at {} runs release 0.3, which cannot sign layouts: upgrade it first",
            client.url()
        )
    };
    if info.requires_signatures.with_context(too_old)? {
        return Ok(Report::new(json, "This cluster already requires signed layouts.\n".to_owned()));
    }
    if !info.signature_obstacles.is_empty() {
        let text = info
            .signature_obstacles
            .iter()
            .fold(String::new(), |text, line| text + "- " + &printable(line) + "\n");
        return Ok(Report {
            json,
            text,
            refusal: Some("signatures cannot be required yet, so nothing was changed".to_owned()),
        });
    }
    let shown = decode_roster(&info)?;
    let text = preview(&shown, &client.get_as(Endpoint::GetClusterLayout, &[]).await?.1);
    if let Err(refusal) = confirm(options.yes, CONFIRMATION_TEXT) {
        return Ok(Report { json, text, refusal: Some(refusal.to_string()) });
    }
    // Print the preview now, so that the operator sees it before the prompt for the recovery key.
    errln!("{text}");
    let mut signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
    check_plan(signer.roster().members().eq(shown.members()), "other members than it had shown")?;
    let requirement = signer.roster().signature_requirement();
    signer.sign(&requirement)?;
    for node in signer.import(client).await?.unconfirmed {
        warn(&format!(
            "node {} accepts unsigned layouts until it reaches another member ({})",
            node.name, node.error
        ));
    }
    let text = "Signed layouts are now required: only a gateway can change the layout.\n";
    Ok(Report::new(client.get(Endpoint::GetRoster, &[]).await?, text.to_owned()))
}

/// Formats the gateways and the layout that the command will confirm. The gateways are read from the roster (the signed membership list),
/// so that the operator reviews exactly what will be signed.
fn preview(roster: &Roster, layout: &ClusterLayout) -> String {
    let mut gateways = Table::new(&["Gateway", "Zone", "Key"]);
    for gateway in roster.gateways() {
        gateways.row([gateway.name.clone(), gateway.zone.clone(), gateway.id.short()]);
    }
    let staged = if has_staged(layout) {
        "\nThe staged layout changes are dropped, because they are not signed.\n"
    } else {
        ""
    };
    format!("{gateways}\n{}{staged}", show_current(layout))
}
