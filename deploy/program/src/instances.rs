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

/// Returns the parsed command line. For a daemon's commands, it adds `--config` with the installation's file, unless `--config` was given.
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
    // `hayloft server` starts its own daemons. One that is started beside it, such as a pool's gateway, must not take its files.
    let is_set = |flag| matches!(options.try_get_one(flag), Ok(Some(true)));
    let starts_daemon = options.subcommand().is_none() && !is_set("check") && !is_set("print_node_id");
    match options.value_source("config") {
        Some(ValueSource::CommandLine) => {}
        Some(ValueSource::DefaultValue) if starts_daemon && !is_named => {
            instance.check_exists(Path::new("/"))?;
        }
        _ => {
            let file = local::config_files(None, instance)?[daemon].clone();
            let end = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
            arguments.splice(end..end, ["--config".into(), file.into()]);
            return Ok(Cli::try_parse_from(arguments)?);
        }
    }
    Ok(cli)
}
