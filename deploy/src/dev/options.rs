//! Options of `hayloft dev`.

use clap::Args;
use std::path::PathBuf;

/// Options of `hayloft dev`. The numbers hold for a new directory; later they must be the same or left out.
#[derive(Args, Debug, Default)]
pub struct Options {
    /// Directory of the cluster: data, configuration, secrets, logs
    #[arg(long, default_value = "./hayloft-dev", value_name = "DIR")]
    pub dir: PathBuf,
    /// Number of storage nodes [default: 3]
    #[arg(long, value_name = "N")]
    pub storage: Option<usize>,
    /// Number of zones [default: 3, or the number of storage nodes if fewer]
    #[arg(long, value_name = "Z")]
    pub zones: Option<usize>,
    /// Number of extra storage nodes that start without a role [default: 0]
    #[arg(long, value_name = "K")]
    pub spares: Option<usize>,
    /// Number of data directories per storage node, each acting as a disk [default: 1]
    #[arg(long, value_name = "D")]
    pub disks: Option<usize>,
    /// Route traffic to storage nodes through an external proxy, so that it can simulate network failures. The ports on
    /// which it must listen are written to DIR/fronts.json before the daemons start
    #[arg(long)]
    pub fronts: bool,
    /// File to append to each storage node's configuration; applies only to a new directory
    #[arg(long, value_name = "FILE")]
    pub storage_toml: Vec<PathBuf>,
    /// File to append to each gateway's configuration; applies only to a new directory
    #[arg(long, value_name = "FILE")]
    pub gateway_toml: Vec<PathBuf>,
    /// Number of gateways [default: 1]
    #[arg(long, value_name = "G")]
    pub gateways: Option<usize>,
    /// Number of copies: 1, 2, 3 or 5 [default: 3, or the number of storage nodes if fewer]
    #[arg(long, value_name = "R")]
    pub replication: Option<usize>,
    /// Create an unencrypted cluster with rpc_secret, as earlier releases need. Without it, a new directory is encrypted, and
    /// its recovery key is in DIR/recovery_key
    #[arg(long)]
    pub no_encryption: bool,
    /// Once the cluster is ready, write its addresses and credentials to this file as well as to DIR/cluster.json
    // The id is that of the global option: see `ctl::Connection`.
    #[arg(id = "json", long = "json", value_name = "FILE")]
    pub json: Option<String>,
    /// S3 port of the first gateway; the next gateways take the following ports [default: any free ports]
    #[arg(long, value_name = "PORT")]
    pub s3_port: Option<u16>,
    /// Log level or filter of the daemons, such as debug or info,hayloft_proto=debug; for this run
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// Skew a daemon's clock, as NAME=MILLISECONDS (gateway1=-5000); may be repeated; for this run
    #[arg(long = "clock-offset-ms", value_name = "NAME=MS", value_parser = parse_offset)]
    pub clock_offsets: Vec<(String, i64)>,
}

pub(super) fn parse_offset(text: &str) -> Result<(String, i64), String> {
    let (name, ms) = text.split_once('=').ok_or("write NAME=MILLISECONDS, such as gateway1=-5000")?;
    let ms = ms.parse().map_err(|_| format!("`{ms}` is not a number of milliseconds"))?;
    Ok((name.to_owned(), ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offsets_parse() {
        assert_eq!(parse_offset("gateway1=-5000"), Ok(("gateway1".into(), -5000)));
        assert!(parse_offset("gateway1").is_err() && parse_offset("gateway1=soon").is_err());
    }
}
