//! Errors of the CLI's HTTP client, classified by whether the request may have reached the server and whether a retry may succeed.

use hayloft_common::config::size::format_duration;
use rustls::{CertificateError, Error};
use std::path::PathBuf;
use std::time::Duration;

/// Why a client cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("`{0}` is not a valid address: use http://HOST[:PORT] or https://HOST[:PORT]")]
    Url(String),
    #[error(
        "cannot use {} as a CA certificate: {reason}. Give a PEM file with a line -----BEGIN CERTIFICATE-----",
        path.display()
    )]
    CaCert { path: PathBuf, reason: String },
}

/// Why a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("cannot build the request: {0}. Check the access key, region and tokens for control characters")]
    InvalidRequest(String),
    #[error("cannot reach {url}: {reason}")]
    Unreachable { url: String, reason: String },
    #[error(
        "the certificate of {url} is not issued by a trusted CA. Pass the certificate of your private CA, or the server's \
         self-signed certificate, with --ca-cert FILE or HAYLOFT_CA_CERT"
    )]
    UntrustedCertificate { url: String },
    #[error("the certificate of {url} was rejected: {advice}")]
    InvalidCertificate { url: String, advice: String },
    #[error("{url} does not use TLS: use http://, or the port that has a certificate")]
    NotTls { url: String },
    #[error("the response from {url} is not HTTP: check the port, and use https:// if it has TLS")]
    NotHttp { url: String },
    #[error("the connection to {url} broke before the response was complete: {reason}")]
    Interrupted { url: String, reason: String },
    #[error("{url} did not respond within {}", format_duration(*limit))]
    Timeout { url: String, limit: Duration },
}

impl HttpError {
    /// Whether the server may have received and executed the request.
    pub fn may_have_been_sent(&self) -> bool {
        match self {
            Self::InvalidRequest(_)
            | Self::Unreachable { .. }
            | Self::UntrustedCertificate { .. }
            | Self::InvalidCertificate { .. }
            | Self::NotTls { .. } => false,
            Self::NotHttp { .. } | Self::Interrupted { .. } | Self::Timeout { .. } => true,
        }
    }

    /// Whether a retry may succeed without a change of configuration.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Interrupted { .. } | Self::Timeout { .. })
    }
}

impl From<hyper::http::Error> for HttpError {
    fn from(error: hyper::http::Error) -> Self {
        Self::InvalidRequest(error.to_string())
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
        // An unknown self-signed certificate is reported as `Other`.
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
