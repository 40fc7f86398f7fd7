//! Which server certificates the CLI trusts, and what to tell the user about one that it does not.

use super::error::{HttpError, SetupError};
use hayloft_common::env::BoxStream;
use hayloft_proto::server_trust::{self, ExactMatch};
use rustls::{CertificateError, Error};
use rustls_pki_types::ServerName;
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
        let invalid = |reason: String| SetupError::CaCert {
            path: ca_cert.map(Path::to_owned).unwrap_or_default(),
            reason,
        };
        let pem = ca_cert.map(std::fs::read).transpose().map_err(|error| invalid(error.to_string()))?;
        let system = rustls_native_certs::load_native_certs().certs;
        let config = server_trust::client_config(system, pem.as_deref(), ExactMatch::NameAndDates)
            .map_err(|error| invalid(error.reason))?;
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), name })
    }

    pub(super) async fn connect(&self, stream: BoxStream) -> std::io::Result<BoxStream> {
        Ok(Box::new(self.connector.connect(self.name.clone(), stream).await?))
    }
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
        // `Other` is what an unknown self-signed certificate yields.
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
