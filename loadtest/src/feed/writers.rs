//! The clients of `feed`: puts, deletes and failing conditional puts of small objects, recorded in the ledger.

use super::ledger::{Ledger, Outcome};
use super::receiver::Change;
use crate::client::{Effect, Error, Payload, S3};
use anyhow::{Result, bail};
use hayloft_common::env::Env;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use std::time::Duration;

const CLIENTS: u32 = 32;
/// Keys are overwritten about this often, which exercises the order of events and keeps the replica small.
const WRITES_PER_KEY: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A key that cannot be written for this long fails the run.
const RETRY_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Copy)]
enum Request {
    Put,
    /// A put with `If-None-Match: *` of a key that exists.
    FailingPut,
    Delete,
}

pub(super) struct Writers<'a> {
    pub(super) env: &'a Env,
    pub(super) s3: &'a S3,
    pub(super) ledger: &'a Mutex<Ledger>,
    /// The least number of acknowledged writes.
    pub(super) writes: u32,
    /// The writes are spread over this time.
    pub(super) duration: Duration,
    pub(super) seed: u64,
}

impl Writers<'_> {
    /// Returns when the last write of every key is acknowledged, so that the bucket's contents are known.
    pub(super) async fn run(&self) -> Result<()> {
        futures::future::try_join_all((0..CLIENTS).map(|client| self.client(client))).await?;
        Ok(())
    }

    async fn client(&self, client: u32) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(self.seed ^ u64::from(client));
        let writes = self.writes.div_ceil(CLIENTS);
        let mut exists = vec![false; writes.div_ceil(WRITES_PER_KEY) as usize];
        let start = self.env.now();
        for number in 0..writes {
            let due = start
                + self.duration.mul_f64((f64::from(number) + random.random::<f64>()) / f64::from(writes));
            tokio::time::sleep(due.saturating_sub(self.env.now())).await;
            let index = random.random_range(0..exists.len());
            let key = format!("client{client}-key{index}");
            if exists[index] && random.random_ratio(1, 50) {
                // The result can be ignored: `send` records it in the ledger, and the key is written again below.
                let _ = self.send(&key, Request::FailingPut).await;
            }
            let is_deleted =
                exists[index] && random.random_ratio(1, 10) && self.send(&key, Request::Delete).await.is_ok();
            if !is_deleted {
                self.put_until_acknowledged(&key).await?;
            }
            exists[index] = !is_deleted;
        }
        Ok(())
    }

    async fn put_until_acknowledged(&self, key: &str) -> Result<()> {
        let deadline = self.env.now() + RETRY_TIMEOUT;
        while let Err(error) = self.send(key, Request::Put).await {
            if self.env.now() > deadline {
                bail!("cannot write {key} for {RETRY_TIMEOUT:?}: {error}");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    async fn send(&self, key: &str, request: Request) -> Result<(), Error> {
        let content = hex::encode(self.env.random_bytes::<64>());
        let put = Change::Put(hex::encode(Md5::digest(&content)));
        let payload = Payload::Bytes(content.into());
        let (change, result) = match request {
            Request::Put => (put, self.s3.put(key, payload, &[]).await.map(drop)),
            Request::FailingPut => (put, self.s3.put_new(key, payload).await.map(drop)),
            Request::Delete => (Change::Delete, self.s3.delete(key).await),
        };
        let outcome = match result.as_ref().map_err(Error::effect) {
            Ok(()) => Outcome::Acknowledged,
            Err(Effect::None) => Outcome::Refused,
            Err(Effect::Unknown) => Outcome::Unknown,
        };
        self.ledger.lock().record_write(key, change, outcome);
        result
    }
}
