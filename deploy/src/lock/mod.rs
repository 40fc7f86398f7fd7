//! `hayloft lock`: locks with fencing numbers, each an object in a bucket. The recipe, for other programs too:
//! `deploy/docs/locks.md`.
//!
//! Needs nothing but GET and conditional PUT, so it works with every S3 service that has them.

mod command;
mod exit;
pub mod holder;
mod s3;
pub mod state;

pub use command::FENCE;
pub use exit::{Exit, LOST, NOT_ACQUIRED};

use crate::cluster_file::ClusterFile;
use crate::s3::{Access, S3Object};
use crate::sigv4::Credentials;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use hayloft_common::config::Secret;
use hayloft_common::config::size::parse_duration;
use hayloft_common::env::Env;
use holder::{Held, Lock, Renewed, Want};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Commands about locks. They exit with 75 if the lock was not acquired in time, and with 76 if it is not held or was lost
#[derive(Subcommand, Debug)]
pub enum LockCommand {
    /// Acquire a lock, and print its fencing number and the token needed to renew or release it
    Acquire {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: Wait,
    },
    /// Renew a lock's lease
    Renew {
        #[command(flatten)]
        target: Target,
        /// The token that `acquire` printed
        #[arg(long, value_name = "TOKEN")]
        token: String,
    },
    /// Release a lock
    Release {
        #[command(flatten)]
        target: Target,
        /// The token that `acquire` printed
        #[arg(long, value_name = "TOKEN")]
        token: String,
    },
    /// Run a command while holding and renewing a lock. The command gets the fencing number in HAYLOFT_FENCE and is
    /// killed if the lock is lost. Its exit code is passed on
    Run {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: Wait,
        /// The command and its arguments, after `--`
        #[arg(last = true, required = true, value_name = "CMD")]
        words: Vec<String>,
    },
}

/// Where a lock is.
#[derive(Args, Debug)]
pub struct Target {
    /// The lock object, as BUCKET/KEY
    #[arg(value_name = "BUCKET/KEY", value_parser = parse_location)]
    lock: (String, String),
    /// S3 endpoint, as http[s]://HOST[:PORT] [env: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL] [default: that of --cluster]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region that requests are signed for [env: AWS_REGION, AWS_DEFAULT_REGION] [default: hayloft]. The key comes from
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from --cluster
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Alias of --ca-cert
    #[arg(long, hide = true, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// Options for acquiring a lock.
#[derive(Args, Debug)]
pub struct Wait {
    /// How long the lock lasts without being renewed, such as 30s; 2s to 24h
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_lease)]
    lease: Duration,
    /// Give up after this time, such as 0s or 5m; by default, wait indefinitely
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Owner name to record in the lock [default: host and process]
    #[arg(long, value_name = "TEXT")]
    owner: Option<String>,
}

fn parse_location(text: &str) -> Result<(String, String), String> {
    let text = text.strip_prefix("s3://").unwrap_or(text);
    match text.split_once('/') {
        Some((bucket, key)) if !bucket.is_empty() && !key.is_empty() => Ok((bucket.into(), key.into())),
        _ => Err("write BUCKET/KEY".into()),
    }
}

fn parse_lease(text: &str) -> Result<Duration, String> {
    let (least, most) = state::LEASES;
    match parse_duration(text).map_err(|error| error.to_string())? {
        lease if (least..=most).contains(&lease) => Ok(lease),
        _ => Err("the lease must be between 2s and 24h".into()),
    }
}

/// How to look up a variable of the environment; a test has its own.
type EnvVars<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Target {
    /// Options come first, then the cluster file, then the environment: an option of this very call must win.
    fn access(&self, cluster: Option<&Path>, env: EnvVars<'_>) -> anyhow::Result<Access> {
        let cluster = cluster.map(ClusterFile::read).transpose()?.map(|file| file.s3);
        let first = |names: &[&str]| names.iter().find_map(|name| env(name));
        let given = self.endpoint.clone();
        let of_cluster = cluster.as_ref().and_then(|s3| s3.endpoints.first().cloned());
        let endpoint = given
            .or(of_cluster)
            .or_else(|| first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]))
            .context("no S3 endpoint is given: use --endpoint, --cluster or AWS_ENDPOINT_URL")?;
        let region = self.region.clone().or_else(|| cluster.as_ref().map(|s3| s3.region.clone()));
        let region = region
            .or_else(|| first(&["AWS_REGION", "AWS_DEFAULT_REGION"]))
            .unwrap_or_else(|| "hayloft".to_owned());
        let key = cluster
            .map(|s3| (s3.access_key, s3.secret_key))
            .or_else(|| Some((env("AWS_ACCESS_KEY_ID")?, env("AWS_SECRET_ACCESS_KEY")?)));
        let (access_key, secret_key) =
            key.context("no access key is given: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        Ok(Access {
            endpoint,
            credentials: Credentials { region, access_key, secret_key: Secret::new(secret_key) },
        })
    }

    /// Requests time out after at most a quarter of `lease`, which leaves time to retry a renewal.
    fn lock(
        &self,
        cluster: Option<&Path>,
        ca_cert: Option<&Path>,
        lease: Option<Duration>,
    ) -> anyhow::Result<Lock<S3Object>> {
        let vars = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let access = self.access(cluster, &vars)?;
        let env = Env::real();
        let timeout = lease.map_or(REQUEST_TIMEOUT, |lease| REQUEST_TIMEOUT.min(lease / 4));
        let at = (self.lock.0.as_str(), self.lock.1.as_str());
        let object = S3Object::new(env.clone(), access, self.ca_file.as_deref().or(ca_cert), at, timeout)?;
        Ok(Lock { env, object })
    }
}

impl Wait {
    fn want(&self) -> Want {
        let owner = self.owner.clone().unwrap_or_else(|| {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            format!("{host} process {}", std::process::id())
        });
        Want { owner, lease: self.lease, wait: self.wait }
    }
}

fn report(held: &Held, as_json: bool) -> anyhow::Result<String> {
    let (state, token) = (&held.state, held.state.token.as_deref().unwrap_or_default());
    if as_json {
        let value = json!({
            "fence": state.fence, "token": token, "owner": state.owner,
            "leaseMs": state.lease_ms, "expires": state.expires,
        });
        return Ok(serde_json::to_string_pretty(&value)?);
    }
    Ok(format!("{FENCE}={}\nHAYLOFT_LOCK_TOKEN={token}", state.fence))
}

/// Runs a command. `cluster`: the file of a cluster that `hayloft dev` runs.
pub async fn run(
    command: &LockCommand,
    cluster: Option<&Path>,
    ca_cert: Option<&Path>,
    as_json: bool,
) -> anyhow::Result<Exit> {
    match command {
        LockCommand::Acquire { target, wait } => {
            match target.lock(cluster, ca_cert, Some(wait.lease))?.acquire(&wait.want()).await? {
                Some(held) => println!("{}", report(&held, as_json)?),
                None => return Ok(Exit::not_acquired()),
            }
            Ok(Exit::ok())
        }
        LockCommand::Renew { target, token } => {
            let lock = target.lock(cluster, ca_cert, None)?;
            let Some(mut held) = lock.find(token).await? else { return Ok(Exit::lost()) };
            match lock.renew(&mut held).await? {
                Renewed::Yes => println!("{}", report(&held, as_json)?),
                Renewed::Lost => return Ok(Exit::lost()),
                Renewed::Unknown(why) => anyhow::bail!("it is not known whether the lock was renewed: {why}"),
            }
            Ok(Exit::ok())
        }
        LockCommand::Release { target, token } => {
            let released = target.lock(cluster, ca_cert, None)?.release(token).await?;
            Ok(if released { Exit::ok() } else { Exit::lost() })
        }
        LockCommand::Run { target, wait, words } => {
            let lock = target.lock(cluster, ca_cert, Some(wait.lease))?;
            command::run(&lock, &wait.want(), words).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_and_leases_are_read_as_people_write_them() {
        let target = Ok(("b".to_owned(), "k/l".to_owned()));
        assert_eq!((parse_location("b/k/l"), parse_location("s3://b/k/l")), (target.clone(), target));
        for bad in ["b", "b/", "/k", "s3://", ""] {
            assert!(parse_location(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_lease("2s"), Ok(Duration::from_secs(2)));
        assert!(parse_lease("1999ms").is_err() && parse_lease("25h").is_err() && parse_lease("x").is_err());
    }

    #[test]
    fn options_win_over_the_environment_and_what_is_missing_is_named() {
        let mut target =
            Target { lock: ("b".into(), "k".into()), endpoint: None, region: None, ca_file: None };
        let env = |name: &str| match name {
            "AWS_ENDPOINT_URL" => Some("http://env:1".to_owned()),
            "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" | "AWS_DEFAULT_REGION" => Some(name.to_lowercase()),
            _ => None,
        };
        let access = target.access(None, &env).unwrap();
        assert_eq!(
            (access.endpoint.as_str(), access.credentials.region.as_str()),
            ("http://env:1", "aws_default_region")
        );
        assert_eq!(access.credentials.secret_key.expose(), "aws_secret_access_key");
        target.endpoint = Some("http://option:1".into());
        target.region = Some("mars".into());
        let access = target.access(None, &env).unwrap();
        assert_eq!(
            (access.endpoint.as_str(), access.credentials.region.as_str()),
            ("http://option:1", "mars")
        );
        let error = target.access(None, &|_| None).unwrap_err().to_string();
        assert!(error.contains("AWS_ACCESS_KEY_ID"), "{error}");
        target.endpoint = None;
        let error = target.access(None, &|_| None).unwrap_err().to_string();
        assert!(error.contains("--endpoint"), "{error}");
    }
}
