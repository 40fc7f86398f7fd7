//! The command lines of `init`, `join`, `recover` and `add-peer`.

use super::names;
use super::network::Address;
use super::paths::Paths;
use crate::instance::Instance;
use clap::builder::BoolishValueParser;
use clap::{Args, value_parser};
use hayloft_common::config::Secret;
use hayloft_common::config::size::parse_size;
use hayloft_common::id::ClusterId;
use hayloft_common::limits::MAX_PLANNED_NODES;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;

/// The smallest accepted `--capacity`. A smaller value most likely means that the unit was forgotten.
const MIN_CAPACITY: u64 = 10_000_000;

/// What `init`, `join` and `recover` need to know about this machine.
#[derive(Args, Debug)]
pub(super) struct MachineOptions {
    /// DNS name or IP address at which other sites reach this machine; the default port is that of --rpc-port
    #[arg(long = "public-address", alias = "address", value_name = "HOST[:PORT]")]
    pub(super) address: Option<Address>,
    /// Directory for blocks; repeat it for each disk. `join` and `recover` keep the data of the same cluster in it
    /// [default: /var/lib/hayloft/data]
    #[arg(long, value_name = "DIR")]
    pub(super) data: Vec<PathBuf>,
    /// Directory for the metadata and the node's key, preferably on an SSD [default: /var/lib/hayloft/meta]
    #[arg(long, value_name = "DIR")]
    pub(super) meta: Option<PathBuf>,
    /// Space to offer to the cluster, such as 500G or 2TiB [default: the free space on the data disks]. For a witness, the size
    /// of its spool [default: half of that]
    #[arg(long, value_name = "SIZE", value_parser = parse_capacity)]
    pub(super) capacity: Option<u64>,
    /// Write the files, but do not start or enable the services
    #[arg(long)]
    pub(super) no_start: bool,
    /// Put all files below this directory, such as for several machines on one host [default: the server's directory, or /]
    #[arg(long = "dir", alias = "prefix", value_name = "DIR")]
    pub(super) prefix: Option<PathBuf>,
    #[arg(from_global)]
    pub(super) instance: Instance,
    /// Local IP address for the RPC and S3 ports [default: all interfaces]
    #[arg(long, value_name = "IP")]
    pub(super) bind: Option<IpAddr>,
    /// Local port for other members [default: the port of --public-address if it is above 1023, otherwise 3901, or a free one with --instance]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) rpc_port: Option<u16>,
    /// Port of the gateway's S3 API [default: 3900, or a free one with --instance]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) s3_port: Option<u16>,
    /// What advice calls the option above, because `hayloft server` has another name for it.
    #[arg(skip = "--s3-port")]
    pub(super) s3_port_option: &'static str,
    /// Port of the gateway's admin API, on 127.0.0.1 [default: 3903, or a free one with --instance]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) admin_port: Option<u16>,
    /// Port for the storage node's health and metrics, on 127.0.0.1 [default: 3905, or a free one with --instance]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) metrics_port: Option<u16>,
}

impl MachineOptions {
    pub(super) fn paths(&self) -> anyhow::Result<Paths> {
        Paths::new(&crate::local::root(self.prefix.as_deref()), &self.instance)
    }
}

/// Options of `hayloft init`.
#[derive(Args, Debug)]
pub struct InitOptions {
    /// Name of this machine in the cluster [default: its host name]
    #[arg(long, value_parser = names::parse_name)]
    pub(super) name: Option<String>,
    /// Site of this machine; copies are spread over zones [default: its name]
    #[arg(long, value_parser = names::parse_zone)]
    pub(super) zone: Option<String>,
    /// File with the recovery key. If it does not exist and a new key is needed, the key is written there instead of shown
    #[arg(long, value_name = "FILE")]
    pub(super) recovery_key_file: Option<PathBuf>,
    /// Store data unencrypted, so that equal data is stored once and the recovery key is not needed to read it
    #[arg(long)]
    pub(super) no_encryption: bool,
    /// Keep copies on different --data disks, so that the data survives the loss of one [default: ask on a terminal, otherwise no]
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(super) redundant: Option<bool>,
    /// Choose enough partitions for this many storage nodes; their number cannot be changed later [default: 64]
    #[arg(long, value_parser = value_parser!(u16).range(1..=i64::from(MAX_PLANNED_NODES)), value_name = "NODES")]
    pub(super) plan_for: Option<u16>,
    /// Convert a running cluster from rpc_secret to a roster. Run it on the machine of each gateway
    #[arg(long, conflicts_with_all = [
        "address", "data", "capacity", "bind", "rpc_port", "s3_port", "admin_port", "metrics_port", "no_encryption",
        "plan_for", "meta", "redundant",
    ])]
    pub(super) existing: bool,
    /// With --existing: stop accepting rpc_secret, once all nodes and gateways are in the roster. Stopped gateways are not checked
    #[arg(long, requires = "existing")]
    pub(super) finish: bool,
    /// With --existing: the configuration of this machine's gateway [default: /etc/hayloft/gateway.toml]
    #[arg(long, value_name = "FILE", requires = "existing")]
    pub(super) config: Option<PathBuf>,
    #[command(flatten)]
    pub(super) machine: MachineOptions,
}

/// Options of `hayloft join`.
#[derive(Args, Debug)]
pub struct JoinOptions {
    /// The token. Other users can see it in the process list until it is used [env: HAYLOFT_JOIN_TOKEN]
    #[arg(value_parser = parse_secret)]
    pub(super) token: Option<Secret>,
    /// File that holds the token
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub(super) token_file: Option<PathBuf>,
    /// Set up only a gateway, also on a machine that is a member already; needs an invitation with --gateway
    #[arg(long, conflicts_with_all = ["data", "meta", "capacity"])]
    pub(super) no_storage: bool,
    #[command(flatten)]
    pub(super) machine: MachineOptions,
}

/// Options of `hayloft recover`.
#[derive(Args, Debug)]
pub struct RecoverOptions {
    /// Address of a surviving storage node; repeat it for several. Without it, the nodes must dial --public-address
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) peer: Vec<Address>,
    /// For a cluster that was converted from rpc_secret: the ID that `hayloft init --existing` printed
    #[arg(long, value_name = "ID")]
    pub(super) cluster_id: Option<ClusterId>,
    /// File with the recovery key [default: HAYLOFT_RECOVERY_KEY, or a prompt]
    #[arg(long, value_name = "FILE")]
    pub(super) recovery_key_file: Option<PathBuf>,
    /// Name of this machine; without --replace, a suffix is added, so that it differs from the lost one's [default: its host name]
    #[arg(long, value_parser = names::parse_name)]
    pub(super) name: Option<String>,
    /// Site of this machine [default: its name, without the suffix]
    #[arg(long, value_parser = names::parse_zone)]
    pub(super) zone: Option<String>,
    /// Take the place of the lost machine that --name names: keep its name, revoke its gateway, and take over its role
    #[arg(long, conflicts_with = "no_storage")]
    pub(super) replace: bool,
    /// All other machines are lost for good: continue with this one's data, buckets and keys. Without --yes, it shows what would be lost
    #[arg(long, conflicts_with_all = ["replace", "no_storage", "peer"])]
    pub(super) last_survivor: bool,
    /// Confirm --last-survivor
    #[arg(long, requires = "last_survivor")]
    pub(super) yes: bool,
    /// Set up only a gateway
    #[arg(long, conflicts_with_all = ["data", "meta", "capacity"])]
    pub(super) no_storage: bool,
    #[command(flatten)]
    pub(super) machine: MachineOptions,
}

/// Options of `hayloft add-peer`.
#[derive(Args, Debug)]
pub struct AddPeerOptions {
    /// Address of a storage node or bridge of this cluster that has an open port
    #[arg(value_name = "HOST[:PORT]")]
    pub(super) peer: Address,
    /// The directory below which this machine was set up [default: the server's directory, or /]
    #[arg(long = "dir", alias = "prefix", value_name = "DIR")]
    pub(super) prefix: Option<PathBuf>,
    #[arg(from_global)]
    pub(super) instance: Instance,
}

pub(crate) fn parse_capacity(text: &str) -> Result<u64, String> {
    match parse_size(text) {
        Ok(size) if size < MIN_CAPACITY => {
            Err("the capacity must be at least 10M. A number without a unit means bytes: write 500G or 2T"
                .into())
        }
        size => size.map_err(|error| error.to_string()),
    }
}

/// Accepts any text, because clap would print the secret in a parse error.
#[expect(clippy::unnecessary_wraps, reason = "the signature of a value parser")]
fn parse_secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::new(text))
}
