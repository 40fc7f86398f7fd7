//! The command line and the environment of `hayloft server`.

use crate::setup::{self, Address, DEFAULT_RPC_PORT};
use anyhow::{Context as _, anyhow};
use clap::builder::BoolishValueParser;
use clap::{Args, value_parser};
use hayloft_common::config::{Secret, SecretError, read_secret_file};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

const S3_PORT: u16 = 3900;
const MINIO_PORT: u16 = 9000;
const ALLOW_WORLD_READABLE: &str = "HAYLOFT_ALLOW_WORLD_READABLE_SECRETS";
pub(super) const ADMIN_PORT: u16 = 3903;
pub(super) const METRICS_PORT: u16 = 3905;

#[derive(Args, Debug)]
pub struct Options {
    /// Directory for the configuration, the keys and the data; created if it is missing
    pub(super) dir: PathBuf,
    /// Where S3 listens [default: :3900, or :9000 if MINIO_ROOT_USER is set]
    #[arg(long, value_name = "[IP]:PORT", value_parser = parse_listener)]
    address: Option<SocketAddr>,
    /// Where the console listens, besides the admin port
    #[arg(long, value_name = "[IP]:PORT", value_parser = parse_listener)]
    console_address: Option<SocketAddr>,
    /// DNS name or IP address at which other sites reach this machine [env: HAYLOFT_PUBLIC_ADDRESS]
    #[arg(long, value_name = "HOST[:PORT]")]
    public_address: Option<Address>,
    /// TOML file of keys, buckets and rights to create at each start [env: HAYLOFT_PROVISION_FILE]
    #[arg(long, value_name = "FILE")]
    provision_file: Option<PathBuf>,
    /// First start: this machine's name in a new cluster [env: HAYLOFT_NAME] [default: its host name]
    #[arg(long, value_parser = setup::parse_name)]
    name: Option<String>,
    /// First start: this machine's site in a new cluster [env: HAYLOFT_ZONE] [default: its name]
    #[arg(long, value_parser = setup::parse_zone)]
    zone: Option<String>,
    /// First start: space to offer, such as 500G [env: HAYLOFT_CAPACITY] [default: the free space]
    #[arg(long, value_name = "SIZE", value_parser = setup::parse_capacity)]
    capacity: Option<u64>,
    /// First start: directory for blocks; repeat it for each disk. Data in it is kept, given a join token or the recovery key
    /// [default: inside DIR]
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// First start: keep copies on different --data disks, so that a new cluster survives the loss of one [default: ask on a
    /// terminal, otherwise no]
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    redundant: Option<bool>,
    /// First start: join with only a gateway, and store no data. It needs HAYLOFT_JOIN_TOKEN from `hayloft invite NAME --gateway`
    #[arg(long, conflicts_with_all = ["data", "capacity", "redundant"])]
    no_storage: bool,
    /// First start: local IP address for other members [default: all interfaces]
    #[arg(long, value_name = "IP")]
    bind: Option<IpAddr>,
    /// First start: local port for other members [default: that of --public-address if it is above 1023, otherwise 3901]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    rpc_port: Option<u16>,
    /// First start: port of the admin API, on 127.0.0.1
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), default_value_t = ADMIN_PORT)]
    admin_port: u16,
    /// First start: port for the storage node's health and metrics, on 127.0.0.1
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), default_value_t = METRICS_PORT)]
    metrics_port: u16,
    /// MinIO's option; it changes nothing
    #[arg(long, hide = true)]
    quiet: bool,
}

fn parse_listener(text: &str) -> Result<SocketAddr, String> {
    let address = text.rsplit_once(':').and_then(|(host, port)| match host {
        "" => Some((setup::all_interfaces(), port.parse().ok()?).into()),
        "localhost" => Some((Ipv4Addr::LOCALHOST, port.parse().ok()?).into()),
        _ => text.parse::<SocketAddr>().ok(),
    });
    address.filter(|address| address.port() > 0).ok_or_else(|| {
        "expected a local address, such as :9000 or 127.0.0.1:9000. For the name at which other sites reach this machine, use \
         --public-address"
            .to_owned()
    })
}

/// Reads an environment variable. An empty value counts as unset, because Docker Compose passes undefined variables as empty.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// The variable `name`, or else the content of the file that `name_FILE` names.
pub(super) fn secret(name: &str) -> anyhow::Result<Option<Secret>> {
    let Some(file) = variable(&format!("{name}_FILE")).filter(|_| variable(name).is_none()) else {
        return Ok(variable(name).map(|value| Secret::new(value.trim_end_matches(['\r', '\n']))));
    };
    // Like MinIO, look up a bare file name in Docker's secrets directory.
    let path = if file.contains('/') || Path::new(&file).exists() {
        file.into()
    } else {
        Path::new("/run/secrets").join(file)
    };
    read_secret(&path).with_context(|| format!("{name}_FILE")).map(Some)
}

pub(super) fn read_secret(path: &Path) -> anyhow::Result<Secret> {
    let user = rustix::process::geteuid().as_raw();
    let advice = format!("Mount it below /run/secrets, or give it to user {user} with mode 600");
    read_secret_file(path, false).map(Secret::new).map_err(|error| match &error {
        SecretError::WorldReadable { .. } => {
            anyhow!("other users can read {}. {advice}, or set {ALLOW_WORLD_READABLE}=true", path.display())
        }
        SecretError::Read { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
            anyhow!("{error}. Give it to user {user}, who runs the server")
        }
        _ => anyhow!("{error}"),
    })
}

fn or_variable<T: Clone>(
    given: Option<&T>,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> anyhow::Result<Option<T>> {
    let from_variable = variable(name).filter(|_| given.is_none()).map(|text| parse(text.trim()));
    Ok(given
        .cloned()
        .or(from_variable.transpose().map_err(|error| anyhow!("{name} is not valid: {error}"))?))
}

/// Whether the server stands in for MinIO, and so takes MinIO's defaults.
fn is_for_minio() -> bool {
    ["MINIO_ROOT_USER", "MINIO_ROOT_USER_FILE", "MINIO_ACCESS_KEY"]
        .into_iter()
        .any(|name| variable(name).is_some())
}

/// The origins that MinIO would allow in this environment, separated by commas.
pub(super) fn minio_cors_origins() -> Option<String> {
    variable("MINIO_API_CORS_ALLOW_ORIGIN").or_else(|| is_for_minio().then(|| "*".to_owned()))
}

impl Options {
    /// The S3 listen address from the options or MinIO's variables. Returns `None` if the address in the configuration applies.
    pub(super) fn s3_address(&self) -> anyhow::Result<Option<SocketAddr>> {
        let minio_default = (is_for_minio() && variable("HAYLOFT_S3_API_API_BIND_ADDR").is_none())
            .then(|| (setup::all_interfaces(), MINIO_PORT).into());
        Ok(or_variable(self.address.as_ref(), "MINIO_ADDRESS", parse_listener)?.or(minio_default))
    }

    pub(super) fn console_address(&self) -> anyhow::Result<Option<SocketAddr>> {
        or_variable(self.console_address.as_ref(), "MINIO_CONSOLE_ADDRESS", parse_listener)
    }

    pub(super) fn provision_file(&self) -> Option<PathBuf> {
        self.provision_file.clone().or_else(|| variable("HAYLOFT_PROVISION_FILE").map(PathBuf::from))
    }

    pub(super) fn settings(&self) -> anyhow::Result<setup::unattended::Settings> {
        Ok(setup::unattended::Settings {
            recovery_key_file: variable("HAYLOFT_RECOVERY_KEY_FILE").map(PathBuf::from),
            dir: std::path::absolute(&self.dir)?.components().collect(),
            name: or_variable(self.name.as_ref(), "HAYLOFT_NAME", setup::parse_name)?,
            zone: or_variable(self.zone.as_ref(), "HAYLOFT_ZONE", setup::parse_zone)?,
            address: or_variable(self.public_address.as_ref(), "HAYLOFT_PUBLIC_ADDRESS", str::parse)?,
            data: self.data.clone(),
            redundant: self.redundant,
            no_storage: self.no_storage,
            capacity: or_variable(self.capacity.as_ref(), "HAYLOFT_CAPACITY", setup::parse_capacity)?,
            bind: self.bind,
            rpc_port: self.rpc_port,
            s3_port: self.s3_address()?.map_or(S3_PORT, |address| address.port()),
            admin_port: self.admin_port,
            metrics_port: self.metrics_port,
        })
    }

    pub(super) fn default_public_port(&self) -> u16 {
        self.rpc_port.unwrap_or(DEFAULT_RPC_PORT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_address_uses_minio_syntax() {
        for text in [":9000", "0.0.0.0:9000", "[::]:9000", "localhost:9000"] {
            assert_eq!(parse_listener(text).unwrap().port(), 9000, "{text}");
        }
        for text in ["9000", ":0", ":x", "paris.example.org", "paris.example.org:3901"] {
            assert!(parse_listener(text).unwrap_err().contains("--public-address"), "{text}");
        }
    }
}
