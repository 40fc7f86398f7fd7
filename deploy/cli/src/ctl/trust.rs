//! `hayloft key trust`: lists, adds and removes the identities that access keys trust.

use super::find::{find_exact_key, find_key, key_label};
use super::report::Report;
use super::table::{Table, printable};
use crate::client::{Client, Parsed};
use anyhow::Context as _;
use clap::{Args, Subcommand};
use hayloft_common::policy::ACCOUNT;
use hayloft_common::text;
use hayloft_proto::admin::{AddKeyTrust, Endpoint, KeyTrustInfo, TrustRule};
use serde_json::json;
use std::path::{Path, PathBuf};

/// Commands about trusts.
#[derive(Subcommand, Debug)]
pub enum TrustCommand {
    /// List the trusts of one key, or of all
    List {
        /// Id or name of the key
        key: Option<String>,
    },
    /// Let the holders of an OpenID Connect token act as a key. Repeating it replaces the issuer's keys or CA
    #[command(
        after_help = "Example:\n  hayloft key trust add ci --issuer https://token.actions.githubusercontent.com \\\n    \
        --audience hayloft --subject 'repo:acme/site:ref:refs/heads/main'"
    )]
    Add(Add),
    /// Remove a trust, and end its sessions
    Remove {
        /// Id of the trust
        id: String,
    },
}

/// Options of `hayloft key trust add`.
#[derive(Args, Debug)]
pub struct Add {
    /// Id or name of the key
    key: String,
    /// The tokens' issuer (`iss`)
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// The tokens' audience (`aud`). For the console's sign-on, its client ID
    #[arg(long)]
    audience: String,
    /// The tokens' subject (`sub`), in which * stands for any text
    #[arg(long, required_unless_present = "group", conflicts_with = "group")]
    subject: Option<String>,
    /// A group that the tokens list (`groups`)
    #[arg(long)]
    group: Option<String>,
    /// The issuer's public keys, as a JSON Web Key Set; - is standard input [default: fetch them from the issuer]
    #[arg(long, value_name = "FILE", conflicts_with = "ca_file")]
    jwks_file: Option<PathBuf>,
    /// PEM file with the issuer's private CA; - is standard input
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Confirm a trust that can include third parties, such as every repository of a shared issuer
    #[arg(long)]
    allow_wide: bool,
}

fn read_file(path: &Path) -> anyhow::Result<String> {
    let read = if path == Path::new("-") { text::read(std::io::stdin()) } else { text::read_file(path) };
    read.with_context(|| format!("cannot read {}", path.display()))
}

async fn list(client: &Client, key: Option<&str>) -> Parsed<Vec<KeyTrustInfo>> {
    client.get_as(Endpoint::ListKeyTrusts, key.map(|key| ("accessKeyId", key)).as_slice()).await
}

fn table(trusts: &[KeyTrustInfo]) -> Table {
    let mut table = Table::new(&["Trust", "Key", "Identity"]);
    for trust in trusts {
        let wide = if trust.is_wide { " (WIDE)" } else { "" };
        table.row([trust.id.to_string(), trust.access_key_id.clone(), trust.rule.describe() + wide]);
    }
    table
}

/// Adds a key's trusts to its description.
pub(super) async fn append(client: &Client, mut report: Report, key: &str) -> Report {
    match list(client, Some(key)).await {
        Ok((json, trusts)) => {
            report.json["trusts"] = json;
            if !trusts.is_empty() {
                report.text = format!("{}\n{}", report.text, table(&trusts).or_if_empty(""));
            }
        }
        Err(error) => {
            report.text =
                format!("{}\nIts trusts are unknown: {}\n", report.text, printable(&error.to_string()));
        }
    }
    report
}

async fn add(client: &Client, options: &Add) -> anyhow::Result<Report> {
    let rule = TrustRule {
        issuer: options.issuer.clone(),
        audience: options.audience.clone(),
        subject: options.subject.clone(),
        group: options.group.clone(),
        jwks: options.jwks_file.as_deref().map(read_file).transpose()?,
        ca: options.ca_file.as_deref().map(read_file).transpose()?,
    };
    let key = find_exact_key(client, &options.key).await?;
    let request =
        AddKeyTrust { access_key_id: key.access_key_id.clone(), rule, allow_wide: options.allow_wide };
    let (json, trust): (_, KeyTrustInfo) = client.post_as(Endpoint::AddKeyTrust, &[], &request).await?;
    let text = format!(
        "Key {} trusts {}.\nGive its clients the S3 address as AWS_ENDPOINT_URL and AWS_ENDPOINT_URL_STS, their token in\nAWS_WEB_IDENTITY_TOKEN_FILE, and:\n\n  \
         AWS_ROLE_ARN=arn:aws:iam::{ACCOUNT}:role/{}\n",
        key_label(&key),
        printable(&trust.rule.describe()),
        key.access_key_id
    );
    Ok(Report::new(json, text))
}

pub(super) async fn run(client: &Client, command: &TrustCommand) -> anyhow::Result<Report> {
    match command {
        TrustCommand::List { key } => {
            let id = match key {
                Some(key) => Some(find_key(client, key, &[]).await?.1.access_key_id),
                None => None,
            };
            let (json, trusts) = list(client, id.as_deref()).await?;
            Ok(Report::new(
                json,
                table(&trusts).or_if_empty("There are no trusts: add one with `hayloft key trust add`.\n"),
            ))
        }
        TrustCommand::Add(options) => add(client, options).await,
        TrustCommand::Remove { id } => {
            let id = id.strip_prefix("trust/").unwrap_or(id);
            let json = client.post(Endpoint::RemoveKeyTrust, &[("id", id)], &json!({})).await?;
            Ok(Report::new(
                json,
                "The trust is removed. Its sessions end within about a second.\n".to_owned(),
            ))
        }
    }
}
