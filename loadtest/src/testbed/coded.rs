//! Test objects for benchmarks of the erasure-coded storage class. Nodes first store whole blocks and later *trim* each copy to a fragment, so
//! benchmarks wait for trimming to finish.

use super::number;
use crate::client::{Content, Payload, S3};
use anyhow::{Result, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use serde_json::Value;

/// Storage node settings that shorten the delays before blocks are trimmed and before a silent node counts as down.
pub(crate) const SHORT_DELAYS: &str = "[workers]\nblock_grace = \"2s\"\ndown_after = \"5s\"\n";

/// Incompressible objects of one size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Objects {
    pub(crate) count: u64,
    pub(crate) size: u64,
}

impl Objects {
    pub(crate) fn bytes(self) -> u64 {
        self.count * self.size
    }

    fn contents(self) -> impl Iterator<Item = (String, Content)> {
        (0..self.count).map(move |index| {
            let key = format!("coded/{index:08}");
            let content = Content::of(&key, 1, self.size);
            (key, content)
        })
    }

    pub(crate) async fn upload(self, s3: &S3) -> Result<()> {
        for (key, content) in self.contents() {
            s3.put(&key, Payload::whole(content), &[]).await?;
        }
        Ok(())
    }

    /// Reads each object once, and checks its bytes.
    pub(crate) async fn download(self, s3: &S3, clients: usize) -> Result<()> {
        let get =
            async |(key, content): (String, Content)| s3.get(&key, |_| Ok(Some(content))).await.map(drop);
        let () = stream::iter(self.contents()).map(get).buffer_unordered(clients).try_collect().await?;
        Ok(())
    }

    /// Fails unless the JSON of `hayloft status` shows all fragments of these objects and nothing left to trim. An empty queue alone is not enough,
    /// because the status also shows an empty queue until the nodes have counted its entries.
    pub(crate) fn check_trimmed(self, status: &Value) -> Result<()> {
        let fragment_bytes = number(status, "/health/shares/fragmentBytes")?;
        let queued = number(status, "/health/shares/trimBlocks")?;
        let expected = self.bytes() / 2 * 3;
        ensure!(
            queued == 0 && fragment_bytes >= expected,
            "{fragment_bytes} of {expected} bytes of fragments are stored, and {queued} blocks are queued for trimming"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn trimming_ends_with_all_fragments_and_an_empty_queue() {
        let is_trimmed = |bytes: u64, queued: u64| {
            let status = json!({"health": {"shares": {"fragmentBytes": bytes, "trimBlocks": queued}}});
            Objects { count: 2, size: 100 }.check_trimmed(&status).is_ok()
        };
        assert_eq!([is_trimmed(0, 0), is_trimmed(300, 1), is_trimmed(300, 0)], [false, false, true]);
    }
}
