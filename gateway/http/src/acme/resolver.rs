//! Chooses the certificate for a TLS handshake: a challenge certificate for the CA, the issued one for all other clients.

use super::error::AcmeError;
use crate::tls::ACME_ALPN;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use rcgen::{CertificateParams, CustomExtension};
use rustls::crypto::aws_lc_rs::sign::any_ecdsa_type;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivatePkcs8KeyDer;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct Resolver {
    issued: ArcSwapOption<CertifiedKey>,
    /// The challenge certificates of the open order, by domain name.
    challenges: Mutex<BTreeMap<String, Arc<CertifiedKey>>>,
}

impl Resolver {
    pub(super) fn set_certificate(&self, key: Arc<CertifiedKey>) {
        self.issued.store(Some(key));
    }

    /// Answers validations of `name`. `digest` is the SHA-256 of the key authorization.
    pub(super) fn add_challenge(&self, name: &str, digest: &[u8]) -> Result<(), AcmeError> {
        let key = super::key::generate()?;
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.custom_extensions.push(CustomExtension::new_acme_identifier(digest));
        let chain = vec![params.self_signed(&key)?.der().clone()];
        let signer = any_ecdsa_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
        // `CertifiedKey::from_der` would reject the critical acmeIdentifier extension.
        self.challenges.lock().insert(name.to_owned(), Arc::new(CertifiedKey::new(chain, signer)));
        Ok(())
    }

    pub(super) fn clear_challenges(&self) {
        self.challenges.lock().clear();
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // A CA offers this protocol alone (RFC 8737, section 3), so no HTTP connection gets a challenge certificate.
        if hello.alpn().is_some_and(|offered| offered.eq([ACME_ALPN])) {
            return self.challenges.lock().get(hello.server_name()?).cloned();
        }
        self.issued.load_full()
    }
}
