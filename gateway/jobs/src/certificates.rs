//! Keeps a pool's ACME account, certificate and challenges in settings rows, which are encrypted if the cluster is.

use crate::lease::NodeLease;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hayloft_common::config::S3ApiConfig;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::{ACME_ACCOUNT, ACME_CERTIFICATE, ACME_CHALLENGES};
use hayloft_gateway_data::control::cached_settings::read_record;
use hayloft_gateway_data::{Gateway, Shard};
use hayloft_gateway_http::acme::{AcmeError, Document, SharedStore, Stored};
use hayloft_proto::roster::trust::Trust;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
struct Record {
    text: String,
    /// The nonce of the latest review when this was written. Each removal of a gateway starts a review.
    review: Option<Hash>,
}

pub struct ClusterCertificates {
    gateway: Arc<Gateway>,
    trust: Arc<Trust>,
    /// The CA and the names.
    subject: String,
}

fn number(document: Document) -> u16 {
    match document {
        Document::AccountKey => ACME_ACCOUNT,
        Document::Certificate => ACME_CERTIFICATE,
        Document::Challenges => ACME_CHALLENGES,
    }
}

fn failed(error: impl std::fmt::Display) -> AcmeError {
    AcmeError::Shared(error.to_string())
}

impl ClusterCertificates {
    pub fn new(gateway: Arc<Gateway>, trust: Arc<Trust>, config: &S3ApiConfig) -> Self {
        let names: BTreeSet<&str> = config.acme_names.iter().map(String::as_str).collect();
        Self {
            gateway,
            trust,
            subject: format!("{} {}", config.acme_directory, Vec::from_iter(names).join(" ")),
        }
    }

    /// An ID that no bucket has. Each document has its own row, so that polling the challenges transfers little.
    fn row(&self, document: Document) -> BucketId {
        let hash = Hash::of(format!("acme {} {}", number(document), self.subject).as_bytes());
        BucketId(std::array::from_fn(|at| hash.0[at]))
    }

    fn review(&self) -> Option<Hash> {
        self.trust.review().map(|review| review.nonce)
    }
}

impl SharedStore for ClusterCertificates {
    fn read(&self, document: Document) -> BoxFuture<'_, Result<Option<Stored>, AcmeError>> {
        Box::pin(async move {
            let settings = self.gateway.control.read_settings(self.row(document)).await.map_err(failed)?;
            let record: Option<Record> = read_record(&settings.row, number(document));
            Ok(record.map(|record| Stored {
                bytes: record.text.into(),
                is_exposed: record.review != self.review(),
            }))
        })
    }

    fn write(&self, document: Document, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), AcmeError>> {
        Box::pin(async move {
            let record = Record { text: String::from_utf8(bytes).map_err(failed)?, review: self.review() };
            self.gateway
                .control
                .set_record(self.row(document), number(document), &record)
                .await
                .map_err(failed)
        })
    }

    fn take_lease(&self) -> BoxFuture<'_, Result<bool, AcmeError>> {
        let lease = NodeLease {
            gateway: &self.gateway,
            shard: Shard { bucket: self.row(Document::Certificate), index: 0 },
            name: "acme",
        };
        Box::pin(lease.take().map(|taken| taken.map_err(failed)))
    }
}
