//! Generates the manual's reference pages from the definitions that the program itself uses.

mod admin_api;
mod cli;
mod configuration;
mod markdown;
mod metrics;

use crate::Cli;
use anyhow::Context as _;
use clap::CommandFactory as _;
use hayloft_proto::admin::openapi;
use std::path::Path;

/// Writes every reference into `dir`.
pub(crate) fn write(dir: &Path) -> anyhow::Result<()> {
    let api = openapi::document();
    for (name, text) in [
        ("cli.md", cli::page(Cli::command())),
        ("configuration.md", configuration::page()?),
        ("metrics.md", metrics::page()?),
        ("admin-api.md", admin_api::page(&api)),
        ("openapi.json", format!("{api:#}\n")),
    ] {
        let path = dir.join(name);
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
