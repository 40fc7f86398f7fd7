//! The certificate verifier for HTTPS servers, shared by the gateway and the CLI. Cluster members verify each other by their keys instead
//! ([`crate::transport::secure`]).

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::{Arc, LazyLock};

#[derive(Debug, thiserror::Error)]
#[error(
    "the CA certificates cannot be used: {reason}. Provide a PEM file that contains -----BEGIN CERTIFICATE-----"
)]
pub struct InvalidCertificates {
    pub reason: String,
}

/// The checks that apply when the server's certificate is identical to a configured one, as is usual for self-signed certificates. In both modes,
/// the handshake proves that the server holds the private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExactMatch {
    /// Skips name and expiry checks, for unattended use: a NAS's default certificate seldom matches its name, and expiry must not stop backups.
    Pinned,
    /// The host name and the validity period, as for any certificate.
    NameAndDates,
}

/// Loads the system's CAs. Those that cannot be parsed stay untrusted.
pub(super) fn system_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "cannot load some of the system's CA certificates");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    roots
}

/// Trusts only the system's CAs.
pub(super) static SYSTEM: LazyLock<Arc<ClientConfig>> =
    LazyLock::new(|| config(system_roots(), Vec::new(), ExactMatch::NameAndDates));

/// Returns a configuration that trusts the CAs in `roots`, and the certificates in `pem` as CAs or as a server's own.
pub(super) fn client_config(
    mut roots: RootCertStore,
    pem: &[u8],
    exact_match: ExactMatch,
) -> Result<Arc<ClientConfig>, InvalidCertificates> {
    let invalid = |error: &dyn std::error::Error| InvalidCertificates { reason: error.to_string() };
    let configured: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let configured = configured.map_err(|error| invalid(&error))?;
    if configured.is_empty() {
        return Err(InvalidCertificates { reason: "it contains no certificate".into() });
    }
    for certificate in &configured {
        roots.add(certificate.clone()).map_err(|error| invalid(&error))?;
    }
    Ok(config(roots, configured, exact_match))
}

fn config(
    roots: RootCertStore,
    configured: Vec<CertificateDer<'static>>,
    exact_match: ExactMatch,
) -> Arc<ClientConfig> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions");
    let algorithms = builder.crypto_provider().signature_verification_algorithms;
    let verifier = Verifier { roots, configured, exact_match, algorithms };
    Arc::new(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// A verifier that also accepts configured self-signed certificates. `openssl req -x509` marks those as CAs, which rustls rejects for servers.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    configured: Vec<CertificateDer<'static>>,
    exact_match: ExactMatch,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_configured = self.configured.iter().any(|configured| configured == end_entity);
        if is_configured && self.exact_match == ExactMatch::Pinned {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)
        {
            // "CA used as a server certificate" arrives as `Other`. rustls checks the validity period before raising either of these errors.
            Err(Error::InvalidCertificate(CertificateError::Other(_) | CertificateError::UnknownIssuer))
                if is_configured => {}
            result => result?,
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
