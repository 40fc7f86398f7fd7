//! `hayloft token`: tokens for the admin API and the console.

use super::find::{confirm, label, require_exact};
use super::key::{expiry, expiry_after, parse_lifetime};
use super::report::{Report, fields};
use super::table::Table;
use crate::client::Client;
use anyhow::Context as _;
use clap::Subcommand;
use hayloft_proto::admin::{AdminToken, AdminTokenSettings, Endpoint};
use serde_json::{Value, json};
use std::time::Duration;

/// TOKEN is a name, an id, or at least 8 digits of an id; `info` takes any unique part.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// List all admin tokens
    List,
    /// Show a token's scope and expiry
    Info {
        /// Id or name of the token [default: the one in use]
        token: Option<String>,
    },
    /// Create a token; its secret is shown only once
    Create {
        /// Its name, which appears in the event log
        name: String,
        /// Endpoints it may call, separated by commas; also `Metrics`, `ShowSecretKey`, or `*` for everything
        #[arg(long, value_delimiter = ',', default_value = "*")]
        scope: Vec<String>,
        /// Expire after this time, such as 12h or 30d; a bare number is days [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        /// Print only the secret
        #[arg(short, long)]
        quiet: bool,
    },
    /// Delete a token: calls and console sessions that use it are refused from then on
    Delete {
        /// Id or name of the token
        token: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
}

pub(super) async fn run(client: &Client, command: &TokenCommand) -> anyhow::Result<Report> {
    match command {
        TokenCommand::List => {
            let (json, tokens) = client.get_as::<Vec<AdminToken>>(Endpoint::ListAdminTokens, &[]).await?;
            let mut table = Table::new(&["ID", "Name", "Expires", "Scope"]);
            for token in tokens {
                let expires = expiry(token.expiration.as_deref(), token.expired);
                table.row([token.id.unwrap_or("-".into()), token.name, expires, token.scope.join(", ")]);
            }
            Ok(Report::new(json, table.to_string()))
        }
        TokenCommand::Info { token: None } => {
            let (json, info) = client.get_as(Endpoint::GetCurrentAdminTokenInfo, &[]).await?;
            Ok(Report::new(json, show(&info)))
        }
        TokenCommand::Info { token: Some(token) } => {
            let (json, token) = find(client, token).await?;
            Ok(Report::new(json, show(&token)))
        }
        TokenCommand::Create { name, scope, expires_in, quiet } => {
            let body = AdminTokenSettings {
                name: Some(name.clone()),
                expiration: expires_in.map(expiry_after),
                never_expires: false,
                scope: Some(scope.iter().map(|name| name.trim().to_owned()).collect()),
            };
            let (json, token) = client.post_as::<AdminToken>(Endpoint::CreateAdminToken, &[], &body).await?;
            let secret = token.secret_token.as_deref().context("the gateway sent no secret for the token")?;
            let text = if *quiet {
                format!("{secret}\n")
            } else {
                format!("{}\nSave this secret now; it is not shown again:\n{secret}\n", show(&token))
            };
            Ok(Report::new(json, text))
        }
        TokenCommand::Delete { token, yes } => {
            let (_, found) = find(client, token).await?;
            let (id, names) = (found.id.unwrap_or_default(), [found.name]);
            require_exact("admin token", without_secret(token), &id, &names)?;
            let label = label(&id, &names);
            confirm(*yes, &format!("delete admin token {label}"))?;
            let json = client.post(Endpoint::DeleteAdminToken, &[("id", &id)], &json!({})).await?;
            Ok(Report::new(json, format!("Admin token {label} deleted.\n")))
        }
    }
}

/// Strips the secret from a full `ID.SECRET` token, such as a leaked one, to keep it out of queries and messages.
fn without_secret(text: &str) -> &str {
    let id = text.split_once('.').map(|(id, _)| id).filter(|id| id.len() == 24 && hex::decode(id).is_ok());
    id.unwrap_or(text)
}

async fn find(client: &Client, text: &str) -> anyhow::Result<(Value, AdminToken)> {
    match client.get_as(Endpoint::GetAdminTokenInfo, &[("search", without_secret(text))]).await {
        Err(error) if error.is_not_found() => anyhow::bail!(
            "{error}: see `hayloft token list`. Tokens without an id are changed in the gateway's configuration"
        ),
        found => Ok(found?),
    }
}

fn show(token: &AdminToken) -> String {
    fields(&[
        ("Token id", token.id.clone().unwrap_or("-".into())),
        ("Name", token.name.clone()),
        ("Created", token.created.clone().unwrap_or("-".into())),
        ("Expires", expiry(token.expiration.as_deref(), token.expired)),
        ("Scope", token.scope.join(", ")),
    ])
}
