//! The subcommands and options of `hayloft k2v`.

use super::client::Access;
use crate::cluster_file::ClusterFile;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use hayloft_common::config::size::{TimeUnit, parse_whole};
use hayloft_common::config::{EnvVars, Secret};
use hayloft_proto::http::signer::Credentials;
use std::path::{Path, PathBuf};

/// The gateways' default region.
const REGION: &str = "hayloft";

/// K2V connection settings. Each setting is taken from the option, then from the file that `--cluster` names, then from
/// the environment.
#[derive(Args, Debug, Default)]
pub struct Target {
    /// K2V API of a gateway, as http[s]://HOST[:PORT] [env: K2V_ENDPOINT]
    #[arg(long, global = true, value_name = "URL")]
    endpoint: Option<String>,
    /// The bucket [env: K2V_BUCKET]
    #[arg(short, long, global = true, value_name = "NAME")]
    bucket: Option<String>,
    /// Region to sign for [env: AWS_REGION, AWS_DEFAULT_REGION] [default: hayloft]
    #[arg(long, global = true, value_name = "NAME")]
    region: Option<String>,
    /// Access key; its secret is taken from the environment only [env: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY]
    #[arg(long, global = true, value_name = "ID")]
    access_key: Option<String>,
}

/// `hayloft k2v …`
#[derive(Args, Debug)]
pub struct K2vOptions {
    #[command(flatten)]
    pub target: Target,
    #[command(subcommand)]
    pub command: K2vCommand,
}

/// Commands for K2V items.
#[derive(Subcommand, Debug)]
pub enum K2vCommand {
    /// Print an item's raw value, or all its values if there are concurrent ones
    Read {
        /// Partition key
        partition_key: String,
        /// Sort key
        sort_key: String,
    },
    /// Write an item. Without --token or --replace the value is added as a concurrent value
    Insert {
        /// Partition key
        partition_key: String,
        /// Sort key
        sort_key: String,
        /// The value [default: standard input]
        #[arg(conflicts_with = "file")]
        value: Option<String>,
        /// File that holds the value
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Causality token of a read: supersedes the values that it returned
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, conflicts_with = "replace")]
        token: Option<String>,
        /// Read the item first, and supersede all its values
        #[arg(long)]
        replace: bool,
    },
    /// Delete an item
    Delete {
        /// Partition key
        partition_key: String,
        /// Sort key
        sort_key: String,
        /// Causality token of a read: deletes the values that it returned [default: all current values]
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
        token: Option<String>,
    },
    /// List partition keys, or the items of one
    List {
        /// Partition key [default: list the partition keys themselves]
        partition_key: Option<String>,
        #[command(flatten)]
        range: Range,
        /// Maximum number of results
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
        /// List in reverse order; --start is then the highest key
        #[arg(long)]
        reverse: bool,
        /// Include deleted items
        #[arg(long, requires = "partition_key")]
        tombstones: bool,
        /// Only items with concurrent values
        #[arg(long, requires = "partition_key")]
        conflicts: bool,
    },
    /// Wait until an item changes, or anything in a partition key, and print what changed
    Poll {
        /// Partition key
        partition_key: String,
        /// Sort key [default: everything in the partition key, or the range given]
        sort_key: Option<String>,
        #[command(flatten)]
        range: Range,
        /// Wait for changes after this causality token (of an item) or marker (of a range) [default: now]
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
        since: Option<String>,
        /// Give up after this time, at most 10m; a bare number is seconds
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = |text: &str| parse_whole(text, TimeUnit::Seconds))]
        timeout: u64,
        /// Keep waiting after each change, until Ctrl-C
        #[arg(long)]
        follow: bool,
    },
    /// Run a batch operation, given as JSON: see the K2V specification
    #[command(subcommand)]
    Batch(BatchCommand),
}

/// A key range.
#[derive(Args, Debug, Default)]
pub struct Range {
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    pub(super) prefix: Option<String>,
    /// First key of the range (inclusive)
    #[arg(long, value_name = "KEY")]
    pub(super) start: Option<String>,
    /// End of the range (exclusive)
    #[arg(long, value_name = "KEY")]
    pub(super) end: Option<String>,
}

/// Batch operations.
#[derive(Subcommand, Debug)]
pub enum BatchCommand {
    /// Write items: [{"pk", "sk", "ct": token or null, "v": base64 or null}, …]
    Insert {
        /// JSON file [default: standard input]
        file: Option<PathBuf>,
    },
    /// Read items: [{"partitionKey", "prefix", "start", "end", "limit", "reverse", "singleItem", "conflictsOnly",
    /// "tombstones"}, …]
    Read {
        /// JSON file [default: standard input]
        file: Option<PathBuf>,
    },
    /// Delete items: [{"partitionKey", "prefix", "start", "end", "singleItem"}, …]
    Delete {
        /// JSON file [default: standard input]
        file: Option<PathBuf>,
    },
}

impl Target {
    /// Resolves each setting from its option, or else the cluster file, or else the environment.
    pub(super) fn access(&self, cluster: Option<&Path>, env: EnvVars<'_>) -> anyhow::Result<Access> {
        let cluster = cluster.map(ClusterFile::read).transpose()?;
        let s3 = cluster.as_ref().map(|cluster| &cluster.s3);
        let first_variable = |names: &[&str]| names.iter().find_map(|name| env(name));
        let choose = |option: Option<&String>, from_cluster: Option<&String>, variables: &[&str]| {
            option.or(from_cluster).cloned().or_else(|| first_variable(variables))
        };
        let endpoint = cluster.as_ref().and_then(|cluster| cluster.k2v.endpoints.first());
        let endpoint = choose(self.endpoint.as_ref(), endpoint, &["K2V_ENDPOINT"])
            .context("no K2V endpoint was given: use --endpoint, --cluster or K2V_ENDPOINT")?;
        let bucket = choose(self.bucket.as_ref(), s3.map(|s3| &s3.bucket), &["K2V_BUCKET"])
            .context("no bucket was given: use --bucket or K2V_BUCKET")?;
        let region =
            choose(self.region.as_ref(), s3.map(|s3| &s3.region), &["AWS_REGION", "AWS_DEFAULT_REGION"])
                .unwrap_or_else(|| REGION.to_owned());
        let (access_key, secret_key) = match (&self.access_key, s3) {
            (None, Some(s3)) => (s3.access_key.clone(), s3.secret_key.clone()),
            (given, _) => (
                choose(given.as_ref(), None, &["AWS_ACCESS_KEY_ID"])
                    .context("no access key was given: use --access-key, --cluster or AWS_ACCESS_KEY_ID")?,
                first_variable(&["AWS_SECRET_ACCESS_KEY"])
                    .context("the secret of the access key is missing: set AWS_SECRET_ACCESS_KEY")?,
            ),
        };
        let credentials = Credentials { region, access_key, secret_key: Secret::new(secret_key) };
        Ok(Access { endpoint, credentials, bucket })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_override_the_environment_and_missing_settings_are_reported() {
        let env = |name: &str| match name {
            "K2V_ENDPOINT" => Some("http://a:1".to_owned()),
            "K2V_BUCKET" => Some("mail".to_owned()),
            "AWS_ACCESS_KEY_ID" => Some("GK1".to_owned()),
            "AWS_SECRET_ACCESS_KEY" => Some("s3cr3t".to_owned()),
            _ => None,
        };
        let target = Target { bucket: Some("other".into()), ..Target::default() };
        let access = target.access(None, &env).unwrap();
        assert_eq!((access.endpoint.as_str(), access.bucket.as_str()), ("http://a:1", "other"));
        assert_eq!(
            (access.credentials.region.as_str(), access.credentials.access_key.as_str()),
            ("hayloft", "GK1")
        );
        let error = target.access(None, &|_| None).unwrap_err().to_string();
        assert!(error.contains("--endpoint"), "{error}");
        let without_secret = |name: &str| env(name).filter(|_| !name.starts_with("AWS_SECRET"));
        let error = target.access(None, &without_secret).unwrap_err().to_string();
        assert!(error.contains("AWS_SECRET_ACCESS_KEY"), "{error}");
    }
}
