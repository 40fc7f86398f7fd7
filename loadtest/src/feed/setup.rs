//! The setup shared by `feed` and `feed-bench`: cluster options, buckets and webhook targets.

use crate::client::S3;
use crate::testbed::{Programs, Shape, Testbed};
use anyhow::Result;
use clap::Args;
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Where the cluster comes from.
#[derive(Debug, Args)]
pub(super) struct ClusterArgs {
    /// Directory with `hayloft`, `hayloft-gateway` and `hayloft-storage`; by default that of this program, else PATH
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Directory of the cluster; by default a temporary one, which is removed if the run passes
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl ClusterArgs {
    pub(super) fn programs(&self) -> Programs {
        Programs::in_dir(self.bin.as_deref())
    }

    /// Starts three storage nodes in three zones, and two gateways.
    pub(super) async fn start(&self, env: &Env, seed: u64) -> Result<Testbed> {
        let shape =
            Shape { storage: Some(3), zones: Some(3), gateways: 2, replication: Some(3), ..Shape::default() };
        Testbed::start(env, &self.programs(), self.dir.as_deref(), &shape, seed, Duration::from_mins(3)).await
    }
}

/// Creates a bucket and returns its client.
pub(super) async fn create_bucket(bed: &Testbed, name: &str) -> Result<S3> {
    bed.create_bucket(name, REQUEST_TIMEOUT).await
}

/// Sends a bucket's events to `url`, through a new target with the bucket's name. `filter` holds options of `bucket notify`.
pub(super) async fn notify(bed: &Testbed, bucket: &str, url: &str, filter: &[&str]) -> Result<()> {
    bed.operator.run(&["target", "add", bucket, "--webhook", url, "--bucket", bucket]).await?;
    let command = ["bucket", "notify", bucket, "--to", bucket, "--event", "put,delete"];
    bed.operator.run(&[command.as_slice(), filter].concat()).await?;
    Ok(())
}
