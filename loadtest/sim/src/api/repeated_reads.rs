//! Reads that meet the gateway's cache: consecutive ranges, and requests that must be refused although their bytes are cached.

use super::customer_keys::{customer_key_of, with_customer_key};
use super::{ApiClient, BUCKET, REGION, get_request, is_stale};
use crate::content::{CONTENT_HEADER, ContentSpec};
use bytes::Bytes;
use hayloft_common::schema::Permissions;
use hayloft_gateway::data::NewKey;
use hayloft_proto::http::signer::Credentials;
use http::request::Builder;
use http::{Request, StatusCode, header};

impl ApiClient {
    /// Reads an object, and then again in the way that `choice` selects.
    pub(super) async fn read_repeatedly(&self, gateway: usize, key: &str, choice: u8) {
        if choice.is_multiple_of(4) {
            self.read_ranges(gateway, key, 1 + self.ctx.world.knobs.size_unit() / u64::from(3 + choice % 7))
                .await;
        }
        if !self.read(gateway, key).await {
            return;
        }
        match choice % 4 {
            1 if customer_key_of(key).is_some() => {
                let other_key = (choice % 8 == 1).then_some([0; 32]);
                let request = with_customer_key(Request::get(format!("/{BUCKET}/{key}")), other_key);
                self.expect_refusal((gateway, self.credentials.clone()), request, "without its customer key")
                    .await;
            }
            2 => self.read_after_revocation(gateway, key).await,
            _ => {}
        }
    }

    /// Reads the first few ranges of `len` bytes. Each must be of one version, whichever that is.
    async fn read_ranges(&self, gateway: usize, key: &str, len: u64) {
        for start in (0..4).map(|number| number * len) {
            let request =
                get_request(key).header(header::RANGE, format!("bytes={start}-{}", start + len - 1));
            let response =
                self.exchange((gateway, self.credentials.clone()), "s3", request, Bytes::new()).await;
            let Some(response) = response.filter(|it| it.status() == StatusCode::PARTIAL_CONTENT) else {
                return;
            };
            let text = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
            let size = text("content-range").and_then(|range| range.rsplit('/').next()?.parse().ok());
            let content = size.and_then(|size| ContentSpec::from_header(text(CONTENT_HEADER)?, size));
            if content
                .is_none_or(|content| content.bytes(start..content.len.min(start + len)) != response.body())
            {
                self.ctx.record_violation(key, format!("S3 returned wrong bytes for a range at {start}"));
            }
        }
    }

    /// A new access key reads the object, and loses its right at the same gateway.
    async fn read_after_revocation(&self, gateway: usize, key: &str) {
        let bucket = self.bucket;
        let granted = self.ctx.call(gateway, move |daemon| async move {
            let key = daemon.gateway.control.create_key(NewKey::default()).await?;
            daemon.gateway.control.allow(bucket, &key.id, Permissions::ALL).await?;
            Ok((key.id.clone(), Credentials::new(REGION, &key.id.0, &key.secret)))
        });
        let Ok((id, credentials)) = granted.await else { return };
        self.exchange((gateway, credentials.clone()), "s3", get_request(key), Bytes::new()).await;
        let revoked = self.ctx.call(gateway, move |daemon| async move {
            daemon.gateway.control.deny(bucket, &id, Permissions::ALL).await
        });
        if revoked.await.is_ok() {
            self.expect_refusal((gateway, credentials), get_request(key), "after its right was revoked")
                .await;
        }
    }

    async fn expect_refusal(&self, client: (usize, Credentials), request: Builder, why: &str) {
        let response = self.exchange(client, "s3", request, Bytes::new()).await;
        self.ctx.tally("trial: forbidden reads of cached objects");
        if response.is_some_and(|response| response.status().is_success() && !is_stale(&response)) {
            self.ctx.world.fail_run(format!("a client has read an object {why}"));
        }
    }
}
