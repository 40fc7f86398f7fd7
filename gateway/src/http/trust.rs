//! Verifies another server with certificates that the operator supplied: a private CA's, or the server's own.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
#[error(
    "the CA certificates cannot be used: {0}. Provide a PEM file that contains -----BEGIN CERTIFICATE-----"
)]
pub struct InvalidCertificates(String);

/// Accepts a chain that leads to one of the certificates, or exactly one of them. The latter is for self-signed certificates, which
/// usually claim to be authorities and are therefore refused as a server's.
#[derive(Debug)]
struct Given {
    certificates: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

pub(super) fn config(pem: &str) -> Result<ClientConfig, InvalidCertificates> {
    let invalid = |error: &dyn std::error::Error| InvalidCertificates(error.to_string());
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let certificates = certificates.map_err(|error| invalid(&error))?;
    if certificates.is_empty() {
        return Err(InvalidCertificates("none was found".into()));
    }
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| invalid(&error))?;
    }
    let builder = ClientConfig::builder();
    let chains =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), builder.crypto_provider().clone());
    let verifier = Given { certificates, chains: chains.build().map_err(|error| invalid(&error))? };
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

impl ServerCertVerifier for Given {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The handshake still proves that the server holds the certificate's private key.
        if self.certificates.iter().any(|given| given == end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        self.chains.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
