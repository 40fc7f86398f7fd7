//! `hayloft sign-in`: prints a link that opens the console once.

use super::report::Report;
use super::table::printable;
use crate::client::Client;
use clap::Args;
use serde_json::json;

/// Options of `hayloft sign-in`.
#[derive(Args, Debug)]
pub struct SignIn {
    /// Address at which your browser reaches the console [default: console.public_url, or else its port on this machine]
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    url: Option<String>,
}

fn parse_url(text: &str) -> Result<String, String> {
    let is_valid =
        (text.starts_with("http://") || text.starts_with("https://")) && !text.contains(['#', '?']);
    is_valid.then(|| text.to_owned()).ok_or_else(|| "expected a URL such as http://nas.lan:3909".to_owned())
}

pub(super) async fn run(client: &Client, options: &SignIn) -> anyhow::Result<Report> {
    let link = client.sign_in_link().await?;
    let console = options.url.as_deref().or(link.console_url.as_deref()).unwrap_or(client.url());
    let url = format!("{}/#sign-in={}", console.trim_end_matches('/'), link.code);
    let advice = if options.url.is_some() {
        ""
    } else {
        "If your browser reaches the console at another address, add --url.\n"
    };
    let text = format!(
        "Open this link within 15 minutes. It signs in once, with the rights of this command's admin token:\n\n  {}\n\n{advice}",
        printable(&url)
    );
    Ok(Report::new(json!({ "url": url, "expires": link.expires }), text))
}
