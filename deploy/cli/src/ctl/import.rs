//! `hayloft import`: imports another store's access keys and secrets, permissions, bucket aliases, quotas and website settings.
//!
//! The source is first read into a plan. Without `--yes`, the plan is only printed.
//! No key gets more access than it had. Permissions that Hayloft cannot express are left out and reported.

mod garage;
mod minio;
mod plan;
mod preflight;
mod steps;

use super::report::Report;
use crate::client::Client;
use clap::Subcommand;
use hayloft_common::env::Env;
use std::path::PathBuf;
use steps::ImportOptions;

/// Import keys, permissions and buckets. Without --yes, only show the plan, and what cannot be imported and why.
#[derive(Subcommand, Debug)]
pub enum ImportCommand {
    /// From Garage, through its admin API
    Garage(garage::Options),
    /// From MinIO or a fork, using the unpacked output of `mc admin cluster iam export` and `mc admin cluster bucket export`
    Minio {
        /// The directory with `iam-assets` and the directories of the buckets
        dir: PathBuf,
        /// Name of MinIO's root user (MINIO_ROOT_USER). Without it, the root user's access keys are left out
        #[arg(long, value_name = "NAME")]
        root_user: Option<String>,
        #[command(flatten)]
        import_options: ImportOptions,
    },
}

pub(super) async fn run(client: &Client, command: &ImportCommand) -> anyhow::Result<Report> {
    let (plan, import_options) = match command {
        ImportCommand::Garage(options) => (garage::plan(client, options).await?, &options.import_options),
        ImportCommand::Minio { dir, root_user, import_options } => {
            (minio::plan(dir, root_user.as_deref(), Env::real().wall_millis())?, import_options)
        }
    };
    steps::execute_plan(client, plan, import_options).await
}
