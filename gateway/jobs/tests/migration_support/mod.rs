//! Gateways and other S3 stores in one process, on paused time, with all randomness from a seed.

pub(crate) mod store;

use hayloft_common::env::{Entropy, Env, TaskHandle};
use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_common::worker;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ListVersions, NewBucket, VersionEntry};
use hayloft_gateway_jobs::migration::Migration;
use hayloft_gateway_remote::migration::{export, origin};
use hayloft_gateway_remote::s3_client::S3Connector;
use hayloft_gateway_testing::fixtures::stopping::Watch;
use hayloft_gateway_testing::fixtures::{config, noise};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_proto::admin::{ExportObjects, OtherStore};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use store::{Store, Stores};
use tokio::time::sleep;

/// Exports send larger objects in parts.
const PART_SIZE: u64 = 1500;

struct Seeded(AtomicU64);

impl Entropy for Seeded {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.copy_from_slice(&noise(bytes.len(), self.0.fetch_add(1, Ordering::Relaxed)));
    }
}

pub(crate) struct World {
    pub(crate) env: Env,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) gateways: Vec<Arc<Gateway>>,
    fills: [Option<TaskHandle>; 2],
    /// The stores at `http://old` and `http://other`.
    pub(crate) old: Store,
    pub(crate) other: Store,
}

pub(crate) fn address(host: &str) -> OtherStore {
    let [bucket, access_key_id, secret_access_key] = ["bucket", "key", "secret"].map(str::to_owned);
    OtherStore {
        endpoint: format!("http://{host}"),
        bucket,
        access_key_id,
        secret_access_key,
        ..OtherStore::default()
    }
}

fn gateway(env: &Env, replicas: &Arc<Replicas>) -> Arc<Gateway> {
    let gateway = Gateway::new(env.clone(), replicas.clone(), config());
    gateway.overlay.set_connector(Arc::new(S3Connector::with_part_size(env.clone(), PART_SIZE)));
    gateway
}

impl World {
    /// Two gateways that do not fill yet, and a bucket without an origin. It has 8 index shards if `seed` is a multiple of 4.
    pub(crate) async fn new(seed: u64, is_versioned: bool) -> Self {
        let env = Env { entropy: Arc::new(Seeded(AtomicU64::new(seed << 32))), ..Watch::new().env() };
        let (old, other) = (Store::new(env.clone()), Store::new(env.clone()));
        let env = Env {
            net: Arc::new(Stores([("old:80", old.clone()), ("other:80", other.clone())].into())),
            ..env
        };
        let replicas = Arc::new(Replicas::new(3, seed));
        let gateways = vec![gateway(&env, &replicas), gateway(&env, &replicas)];
        let new = NewBucket { index_shards: seed.is_multiple_of(4).then_some(8), ..NewBucket::default() };
        let row = gateways[0].control.create_bucket(new).await.unwrap();
        let versioning = is_versioned.then(|| br#"{"Status":"Enabled"}"#.to_vec());
        gateways[0].control.set_setting(row.id, Versioning::NUMBER, versioning).await.unwrap();
        let bucket = Arc::new(Bucket { name: "bucket".into(), row });
        Self { env, replicas, bucket, gateways, fills: [None, None], old, other }
    }

    pub(crate) fn random_below(&self, sides: usize) -> usize {
        (self.env.random_u64() % sides as u64) as usize
    }

    pub(crate) async fn attach(&self) {
        let setting = origin::setting_of(address("old")).unwrap();
        origin::set(&self.gateways[0], &self.bucket, setting, false).await.unwrap();
    }

    /// Stops a gateway's fill wherever it is.
    pub(crate) fn kill(&mut self, index: usize) {
        if let Some(fill) = self.fills[index].take() {
            fill.abort();
        }
    }

    /// Replaces a gateway by a new one of the same name, which fills.
    pub(crate) fn restart(&mut self, index: usize) {
        self.kill(index);
        self.gateways[index] = gateway(&self.env, &self.replicas);
        self.fills[index] =
            Some(worker::start(&self.gateways[index], Migration::new(&format!("gateway {index}"))));
    }

    /// Returns how many seconds it took.
    pub(crate) async fn until_filled(&self) -> u64 {
        for seconds in 0..1200 {
            if origin::status(&self.gateways[0], self.bucket.id()).await.unwrap().filled {
                return seconds;
            }
            sleep(Duration::from_secs(1)).await;
        }
        panic!("the bucket is never filled: {:?}", origin::status(&self.gateways[0], self.bucket.id()).await);
    }

    /// The stored versions and delete markers of a key, newest first.
    pub(crate) async fn versions(&self, key: &str) -> Vec<VersionEntry> {
        let list = ListVersions { prefix: key.to_owned(), max: 1000, ..ListVersions::default() };
        let page = self.gateways[0].objects.list_versions(&self.bucket, list).await.unwrap();
        page.items().filter(|entry| entry.key == key).cloned().collect()
    }

    /// One round of `export --delete --yes`. Returns how many objects it sent or deleted.
    pub(crate) async fn export(&self, host: &str) -> Result<u64, DomainError> {
        let (mut after, mut changes) = (None, 0);
        loop {
            let request = ExportObjects {
                bucket_id: self.bucket.id(),
                to: address(host),
                delete: true,
                dry_run: false,
                after,
                follow: false,
                changes_after: None,
            };
            let page = export::step(&self.gateways[1], &self.bucket, request).await?;
            changes += page.copied + page.deleted;
            after = page.next;
            if after.is_none() {
                return Ok(changes);
            }
        }
    }
}
