//! An issued certificate: its stored format, and the checks that it passes before it is served.

use crate::tls::expiry_of;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::{self, PemObject as _};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The CA's directory URL and the domain names of a certificate. A change of either requires a new certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subject {
    pub(super) directory: String,
    pub(super) names: BTreeSet<String>,
}

/// The stored format. Chain and key share one file, so that a crash cannot leave a mismatched pair.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) subject: Subject,
    /// In seconds since the epoch.
    pub(super) obtained: u64,
    pub(super) chain_pem: String,
    pub(super) key_pem: String,
}

/// A certificate that matches its key and covers its names.
pub(super) struct Certificate {
    pub(super) record: Record,
    pub(super) key: Arc<CertifiedKey>,
    /// In seconds since the epoch.
    pub(super) expires_at: u64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidCertificate {
    #[error("the certificate or its key is not valid PEM ({0})")]
    Pem(#[from] pem::Error),
    #[error("the certificate cannot be used with its key ({0})")]
    Pair(#[from] rustls::Error),
    #[error("the certificate does not cover {0:?}")]
    Name(String),
    #[error("the certificate has no readable expiry date")]
    Expiry,
}

impl TryFrom<Record> for Certificate {
    type Error = InvalidCertificate;

    fn try_from(record: Record) -> Result<Self, InvalidCertificate> {
        let chain = CertificateDer::pem_slice_iter(record.chain_pem.as_bytes()).collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(record.key_pem.as_bytes())?;
        let key = Arc::new(CertifiedKey::from_der(chain, key, &default_provider())?);
        let leaf = key.end_entity_cert()?;
        let parsed = ParsedCertificate::try_from(leaf)?;
        let is_covered = |name: &str| {
            ServerName::try_from(name).is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
        };
        if let Some(name) = record.subject.names.iter().find(|name| !is_covered(name)) {
            return Err(InvalidCertificate::Name(name.clone()));
        }
        let expires_at = expiry_of(leaf).ok_or(InvalidCertificate::Expiry)?;
        Ok(Self { record, key, expires_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        let generated = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        Record {
            subject: Subject { directory: String::new(), names: ["a.example".to_owned()].into() },
            obtained: 0,
            chain_pem: generated.cert.pem(),
            key_pem: generated.signing_key.serialize_pem(),
        }
    }

    #[test]
    fn a_certificate_must_match_its_key_and_cover_every_name() {
        let error = |record: Record| Certificate::try_from(record).err();
        assert!(error(record()).is_none());
        assert!(matches!(
            error(Record { key_pem: record().key_pem, ..record() }),
            Some(InvalidCertificate::Pair(_))
        ));
        assert!(error(Record { chain_pem: "<html>".into(), ..record() }).is_some());
        let mut with_extra_name = record();
        with_extra_name.subject.names.insert("b.example".into());
        assert!(
            matches!(error(with_extra_name), Some(InvalidCertificate::Name(name)) if name == "b.example")
        );
    }
}
