//! The store to which `feed` replicates, and the checks that it ends up equal to the bucket.

use crate::client::{S3, Settings};
use crate::peer::{self, Daemon};
use crate::testbed::{Programs, Shape, Testbed, number};
use anyhow::{Context as _, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const VERIFY_TIMEOUT: Duration = Duration::from_mins(20);

enum Store {
    Minio(Vec<Daemon>),
    Hayloft(Box<Testbed>),
}

pub(super) struct Replica {
    store: Store,
    settings: Settings,
    s3: S3,
    secret_file: String,
}

impl Replica {
    /// Starts the given MinIO, or else a Hayloft of one node, in the directory of `bed`.
    pub(super) async fn start(bed: &Testbed, programs: &Programs, minio: Option<&Path>) -> Result<Self> {
        let dir = bed.dir().context("the cluster has no directory")?.join("replica");
        let (store, settings) = if let Some(program) = minio {
            let running = peer::start_minio(&bed.env, program, &dir, 1).await?;
            (Store::Minio(running.daemons), running.settings)
        } else {
            let shape = Shape { storage: Some(1), zones: Some(1), replication: Some(1), ..Shape::default() };
            let limit = peer::START_LIMIT;
            let other = Testbed::start(&bed.env, programs, Some(&dir), &shape, bed.seed, limit).await?;
            let settings = other.processes.cluster.settings(Duration::from_mins(1));
            (Store::Hayloft(Box::new(other)), settings)
        };
        // Use a new bucket, because the startup check leaves a probe object in the store's default bucket.
        let settings = Settings { bucket: "replica".into(), ..settings };
        let s3 = S3::new(bed.env.clone(), &settings)?;
        s3.create_bucket().await?;
        let secret_file = dir.join("secret");
        peer::write_private(&secret_file, &settings.secret_key)?;
        Ok(Self { store, settings, s3, secret_file: secret_file.display().to_string() })
    }

    /// Starts to replicate `bucket` here, with deletions.
    pub(super) async fn subscribe(&self, bed: &Testbed, bucket: &str) -> Result<()> {
        let Settings { endpoints, access_key, region, .. } = &self.settings;
        let add =
            ["target", "add", "offsite", "--bucket", bucket, "--url", &endpoints[0], "--region", region];
        let key = ["--key", access_key, "--secret-file", &self.secret_file];
        bed.operator.run(&[add.as_slice(), &key].concat()).await?;
        bed.operator.run(&["bucket", "replicate", bucket, "--to", "offsite/replica", "--deletes"]).await?;
        Ok(())
    }

    /// Fails unless the listing has exactly these keys and ETags.
    pub(super) async fn check_listing(&self, expected: &BTreeMap<String, String>) -> Result<()> {
        let listed = self.s3.list_all("").await?.into_iter();
        let found: BTreeMap<_, _> = listed.map(|object| (object.key, object.etag.replace('"', ""))).collect();
        let extra = found.keys().filter(|key| !expected.contains_key(*key));
        let mut different = expected.keys().filter(|key| found.get(*key) != expected.get(*key)).chain(extra);
        let Some(key) = different.next() else { return Ok(()) };
        bail!(
            "{} objects differ in the replica, such as {key}: its ETag is {:?} and should be {:?}",
            different.count() + 1,
            found.get(key),
            expected.get(key)
        )
    }

    pub(super) async fn stop(self) -> Result<()> {
        match self.store {
            Store::Minio(daemons) => peer::stop(daemons).await,
            Store::Hayloft(other) => other.finish(true).await,
        }
    }
}

/// `hayloft bucket verify --deep` must find `objects` equal objects, and no others in the replica.
pub(super) async fn verify_deep(bed: &Testbed, bucket: &str, objects: usize) -> Result<()> {
    let found = bed.operator.json_within(&["bucket", "verify", bucket, "--deep"], VERIFY_TIMEOUT).await?;
    let counts = [number(&found, "/same")?, number(&found, "/extra")?];
    ensure!(counts == [objects as u64, 0], "`verify --deep` should find {objects} equal objects: {found}");
    Ok(())
}
