//! Runs other S3 stores (Garage, MinIO, SeaweedFS) on this machine, for comparisons. Each is configured as its documentation describes.

mod daemon;
mod garage;
mod minio;
mod seaweedfs;

pub(crate) use daemon::{
    Daemon, POLL_INTERVAL, PROBE_KEY, START_LIMIT, command, output, stop, wait, wait_until_usable,
    write_private,
};
pub(crate) use garage::{Garage, Node as GarageNode};
pub(crate) use minio::{start as start_minio, start_on as start_minio_on};
pub(crate) use seaweedfs::start as start_seaweedfs;

use crate::client::{S3, Settings};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

/// The name of the measured bucket, and of its access key.
pub(crate) const BUCKET: &str = "loadtest";

/// Running daemons, and the client settings for them.
pub(crate) struct Running {
    pub(crate) daemons: Vec<Daemon>,
    pub(crate) settings: Settings,
}

/// Client settings for these addresses (`host:port`), with a new random access key in a format that all the stores accept.
pub(crate) fn new_client_settings(
    env: &Env,
    addresses: impl IntoIterator<Item = String>,
    region: &str,
) -> Settings {
    Settings {
        endpoints: addresses.into_iter().map(|address| format!("http://{address}")).collect(),
        access_key: format!("GK{}", hex::encode(env.random_bytes::<12>())),
        secret_key: hex::encode(env.random_bytes::<32>()),
        region: region.to_owned(),
        bucket: BUCKET.to_owned(),
        sign_payload: false,
        ca_file: None,
        timeout: Duration::from_mins(1),
    }
}

/// Unused ports on 127.0.0.1.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    // Keep all listeners open until every port is chosen, so that the ports are distinct.
    let held: Vec<_> = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    let port = |listener: std::io::Result<TcpListener>| Ok(listener?.local_addr()?.port());
    held.into_iter().map(port).collect::<std::io::Result<_>>().context("no free port on 127.0.0.1")
}

/// Unused loopback addresses, as `host:port`.
pub(crate) fn free_addresses(count: usize) -> Result<Vec<String>> {
    Ok(free_ports(count)?.into_iter().map(|port| format!("127.0.0.1:{port}")).collect())
}

/// Creates the bucket through S3, retrying until the store is ready.
async fn create_bucket(env: &Env, daemons: &mut [Daemon], settings: &Settings) -> Result<()> {
    let s3 = S3::new(env.clone(), settings)?.with_timeout(Duration::from_secs(10));
    wait(daemons, "the bucket to be created", async || {
        if s3.head_bucket().await.is_err() {
            s3.create_bucket().await?;
        }
        Ok(())
    })
    .await
}
