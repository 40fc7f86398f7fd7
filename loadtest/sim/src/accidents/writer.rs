//! A client that keeps writing new objects while accidents happen and the operator reacts.

use super::catalog::Catalog;
use crate::archive::BucketClient;
use std::convert::Infallible;
use std::time::Duration;

const PREFIX: &str = "during/";
const PAUSE: Duration = Duration::from_secs(3);

pub(super) struct Writer {
    client: BucketClient,
    attempts: usize,
    acknowledged: Vec<String>,
}

impl Writer {
    pub(super) fn new(client: BucketClient) -> Self {
        Self { client, attempts: 0, acknowledged: Vec::new() }
    }

    /// Writes until `work` ends.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! { biased;
            output = work => output,
            never = self.write() => match never {},
        }
    }

    async fn write(&mut self) -> Infallible {
        loop {
            self.attempts += 1;
            let key = format!("{PREFIX}{}", self.attempts);
            if self.client.put(&key, None).await.is_ok() {
                self.acknowledged.push(key);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Stops requiring the writes acknowledged so far. Called when an accident may have destroyed all their replicas.
    pub(super) fn forget(&mut self) {
        self.acknowledged.clear();
    }

    /// Removes this client's objects from `catalog`. Fails if an acknowledged write is missing from it.
    pub(super) fn take_from(&self, catalog: &mut Catalog) -> Result<(), String> {
        let own: Vec<String> =
            catalog.extract_if(.., |name, _| name.contains(PREFIX)).map(|(name, _)| name).collect();
        let is_missing = |key: &&String| !own.iter().any(|name| name.starts_with(&format!("[{key}]")));
        self.acknowledged
            .iter()
            .find(is_missing)
            .map_or(Ok(()), |key| Err(format!("the acknowledged [{key}] is missing")))
    }
}
