//! Handles `--instance`, which selects one of several Hayloft installations on a machine. It points the daemon commands to that
//! installation's configuration, and rejects the option for commands that do not support it.

use crate::Cli;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches as _, Parser as _};
use hayloft_deploy::{instance, local};
use std::ffi::OsString;
use std::path::Path;

pub(crate) fn has_instance_option(arguments: &[OsString]) -> bool {
    arguments.iter().any(|word| word.to_string_lossy().split('=').next() == Some("--instance"))
}

/// Returns the parsed command line. For a daemon of a named instance, it adds `--config` with the instance's file, unless `--config` was given.
pub(crate) fn select(matches: &ArgMatches, mut arguments: Vec<OsString>) -> anyhow::Result<Cli> {
    let cli = Cli::from_arg_matches(matches)?;
    let Some((command, options)) = matches.subcommand() else { return Ok(cli) };
    let instance = &cli.connection.instance;
    let is_named = instance.name().is_some();
    anyhow::ensure!(
        !is_named || instance::applies_to(command),
        "`hayloft {command}` does not take --instance, because its directory or endpoint selects the cluster: see `hayloft {command} --help`"
    );
    let Some(daemon) = ["storage", "gateway"].iter().position(|name| *name == command) else {
        return Ok(cli);
    };
    match options.value_source("config") {
        Some(ValueSource::CommandLine) => {}
        _ if is_named => {
            let prefix = local::server_dir().unwrap_or_else(|| "/".into());
            instance.check_exists(&prefix)?;
            let end = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
            arguments
                .splice(end..end, ["--config".into(), instance.config_files(&prefix)[daemon].clone().into()]);
            return Ok(Cli::try_parse_from(arguments)?);
        }
        Some(ValueSource::DefaultValue) => instance.check_exists(Path::new("/"))?,
        _ => {}
    }
    Ok(cli)
}
