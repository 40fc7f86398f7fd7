//! Which server certificates the CLI trusts, and what to tell the user about one that it does not.

use super::error::{HttpError, SetupError};
use hayloft_common::env::BoxStream;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::TlsConnector;

/// The TLS settings for one server.
#[derive(Clone)]
pub(super) struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl Tls {
    pub(super) fn new(name: ServerName<'static>, ca_cert: Option<&Path>) -> Result<Self, SetupError> {
        let mut roots = RootCertStore::empty();
        // System certificates that cannot be read or parsed stay untrusted.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let given = ca_cert.map(|path| add_roots(path, &mut roots)).transpose()?.unwrap_or_default();
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let verifier = Verifier { roots, given, algorithms: provider.signature_verification_algorithms };
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .map_err(SetupError::Tls)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), name })
    }

    pub(super) async fn connect(&self, stream: BoxStream) -> std::io::Result<BoxStream> {
        Ok(Box::new(self.connector.connect(self.name.clone(), stream).await?))
    }
}

/// Adds the certificates of a PEM file to `roots`, and returns them.
fn add_roots(path: &Path, roots: &mut RootCertStore) -> Result<Vec<CertificateDer<'static>>, SetupError> {
    let invalid = |reason: String| SetupError::CaCert { path: path.to_owned(), reason };
    let certificates = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|error| invalid(error.to_string()))?;
    if certificates.is_empty() {
        return Err(invalid("it contains no certificate".into()));
    }
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| invalid(error.to_string()))?;
    }
    Ok(certificates)
}

/// Explains a failed handshake with the server at `url`.
pub(super) fn handshake_error(url: String, error: &std::io::Error) -> HttpError {
    use CertificateError as E;
    let problem = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(problem)) => problem,
        Some(Error::InvalidMessage(_)) => return HttpError::NotTls { url },
        _ => return HttpError::Unreachable { url, reason: format!("the TLS handshake failed: {error}") },
    };
    let advice = match problem {
        // `Other` is what an unknown self-signed certificate yields: see `Verifier`.
        E::UnknownIssuer | E::BadSignature | E::Other(_) => return HttpError::UntrustedCertificate { url },
        E::NotValidForName | E::NotValidForNameContext { .. } => {
            format!("{problem}. Use a host name that the certificate lists, or reissue it with this one")
        }
        E::Expired | E::ExpiredContext { .. } => {
            "it has expired. Renew it, or correct this machine's clock".into()
        }
        E::NotValidYet | E::NotValidYetContext { .. } => {
            "it is not valid yet. Check this machine's clock".into()
        }
        _ => format!("{problem}. Replace the server's certificate"),
    };
    HttpError::InvalidCertificate { url, advice }
}

/// Standard verification, except that the server may also present one of the `given` certificates itself.
///
/// `openssl req -x509` marks a self-signed certificate as a CA, and rustls's own verifier rejects a CA as a server
/// certificate. The host name and the validity period are checked in either case.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    given: Vec<CertificateDer<'static>>,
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
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)
        {
            // "CA used as a server certificate" arrives as `Other`. The validity period is checked before both.
            Err(Error::InvalidCertificate(CertificateError::Other(_) | CertificateError::UnknownIssuer))
                if self.given.iter().any(|given| given == end_entity) => {}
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
