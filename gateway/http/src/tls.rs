//! TLS of the HTTP ports: certificate and key from PEM files, read again when they change, or from the ACME client.
//!
//! If changed files are unusable, the error is logged and the old certificate stays in use, so that a failed renewal causes no outage.

use arc_swap::ArcSwap;
use hayloft_common::boxed;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use parking_lot::Mutex;
use rustls::server::{ResolvesServerCert, WantsServerCert};
use rustls::{ConfigBuilder, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The ALPN protocol of the ACME TLS-ALPN-01 challenge (RFC 8737). Such a connection ends after the handshake.
pub const ACME_ALPN: &[u8] = b"acme-tls/1";
const HTTP_ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Why a certificate can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{path} contains no usable PEM {what}: {reason}")]
    Pem { path: PathBuf, what: &'static str, reason: String },
    #[error("cannot use certificate {certificate} with key {key}: {source}")]
    Pair { certificate: PathBuf, key: PathBuf, source: rustls::Error },
    #[error("the gateway is shutting down")]
    Stopping,
}

/// The paths of the certificate chain and private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// Who renews the certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Renewal {
    /// The operator replaces the files.
    #[default]
    Manual,
    /// The gateway renews it. `failure` explains its latest attempt, if that failed.
    Automatic { failure: Option<String> },
}

/// The certificate in use.
pub struct Tls {
    renewal: Mutex<Renewal>,
    current: ArcSwap<ServerConfig>,
    /// When the certificate expires, in seconds since the epoch.
    expiry: AtomicU64,
    /// The hash of the files, if the certificate comes from files.
    fingerprint: Mutex<Option<Hash>>,
}

impl Tls {
    /// Reads the files for the first time.
    #[boxed]
    pub async fn load(env: &Env, files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        let Pair { config, fingerprint, expiry } = read(env, &files).await?;
        Ok(Arc::new(Self {
            renewal: Mutex::default(),
            expiry: AtomicU64::new(expiry),
            current: ArcSwap::from_pointee(config),
            fingerprint: Mutex::new(Some(fingerprint)),
        }))
    }

    /// TLS with the ACME client's certificates. A handshake fails if `resolver` has no matching certificate.
    pub(crate) fn automatic(resolver: Arc<dyn ResolvesServerCert>) -> Result<Arc<Self>, rustls::Error> {
        let mut config = builder()?.with_cert_resolver(resolver);
        config.alpn_protocols = HTTP_ALPN.into_iter().chain([ACME_ALPN]).map(Vec::from).collect();
        Ok(Arc::new(Self {
            renewal: Mutex::new(Renewal::Automatic { failure: None }),
            expiry: AtomicU64::new(0),
            current: ArcSwap::from_pointee(config),
            fingerprint: Mutex::default(),
        }))
    }

    pub fn renewal(&self) -> Renewal {
        self.renewal.lock().clone()
    }

    pub(crate) fn set_renewal(&self, renewal: Renewal) {
        *self.renewal.lock() = renewal;
    }

    pub(crate) fn set_expires_secs(&self, expiry: u64) {
        self.expiry.store(expiry, Ordering::Relaxed);
    }

    /// The configuration for the next connection.
    pub fn current(&self) -> Arc<ServerConfig> {
        self.current.load_full()
    }

    /// When the certificate expires, in seconds since the epoch. `None` if unknown, or if there is none yet.
    pub fn expires_secs(&self) -> Option<u64> {
        Some(self.expiry.load(Ordering::Relaxed)).filter(|expiry| *expiry > 0)
    }

    /// Reloads the files. Returns true if they changed and are now in use.
    #[boxed]
    pub async fn reload(&self, env: &Env, files: &TlsFiles) -> Result<bool, TlsError> {
        let Pair { config, fingerprint, expiry } = read(env, files).await?;
        if self.fingerprint.lock().replace(fingerprint) == Some(fingerprint) {
            return Ok(false);
        }
        self.current.store(Arc::new(config));
        self.set_expires_secs(expiry);
        Ok(true)
    }

    /// Polls the files every `interval` until `stop`.
    #[boxed]
    pub async fn watch(
        self: Arc<Self>,
        env: Env,
        files: TlsFiles,
        interval: Duration,
        stop: CancellationToken,
    ) {
        let mut last_error = String::new();
        loop {
            tokio::select! {
                biased; // Shutdown has priority; the timer can't starve it.
                () = stop.cancelled() => return,
                () = tokio::time::sleep(interval) => {}
            }
            match self.reload(&env, &files).await {
                Ok(true) => {
                    last_error.clear();
                    tracing::info!(certificate = %files.certificate.display(), "TLS certificate renewed");
                }
                Ok(false) => last_error.clear(),
                Err(error) => {
                    let text = error.to_string();
                    if text != last_error {
                        tracing::warn!(error = %text, "cannot reload the TLS certificate; keeping the current one");
                        last_error = text;
                    }
                }
            }
        }
    }
}

/// A parsed certificate and key.
struct Pair {
    config: ServerConfig,
    fingerprint: Hash,
    expiry: u64,
}

async fn read(env: &Env, files: &TlsFiles) -> Result<Pair, TlsError> {
    let files = files.clone();
    env.run_blocking(move || {
        let certificate = read_file(&files.certificate)?;
        let key = read_file(&files.key)?;
        if hayloft_common::config::check_private(&files.key).is_err() {
            let key = files.key.display();
            tracing::warn!(%key, "other users can read the TLS private key: run chmod 600 on it, or chmod 640 to keep group access");
        }
        let fingerprint = Hash::of(&[Hash::of(&certificate).0, Hash::of(&key).0].concat());
        let first = CertificateDer::from_pem_slice(&certificate).ok();
        let expiry = first.and_then(|certificate| expiry_of(&certificate)).unwrap_or(0);
        Ok(Pair { config: configure(&files, &certificate, &key)?, fingerprint, expiry })
    })
    .await
    .map_err(|_| TlsError::Stopping)?
}

/// When a certificate in DER expires, in seconds since the Unix epoch.
pub(crate) fn expiry_of(certificate: &[u8]) -> Option<u64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    u64::try_from(certificate.validity().not_after.timestamp()).ok()
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    hayloft_common::text::read_bytes(path, hayloft_common::text::MAX_BYTES)
        .map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

fn configure(files: &TlsFiles, certificate: &[u8], key: &[u8]) -> Result<ServerConfig, TlsError> {
    let pem = |path: &Path, what, reason: String| TlsError::Pem { path: path.to_owned(), what, reason };
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificate)
        .collect::<Result<_, _>>()
        .map_err(|e| pem(&files.certificate, "certificate", e.to_string()))?;
    let key =
        PrivateKeyDer::from_pem_slice(key).map_err(|e| pem(&files.key, "private key", e.to_string()))?;
    let pair =
        |source| TlsError::Pair { certificate: files.certificate.clone(), key: files.key.clone(), source };
    let mut config = builder().and_then(|builder| builder.with_single_cert(chain, key)).map_err(pair)?;
    config.alpn_protocols = HTTP_ALPN.map(Vec::from).into();
    Ok(config)
}

fn builder() -> Result<ConfigBuilder<ServerConfig, WantsServerCert>, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    Ok(ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fresh self-signed certificate and its key, as PEM.
    fn pair() -> (String, String) {
        let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    fn write(dir: &tempfile::TempDir, certificate: &str, key: &str) -> TlsFiles {
        let files = TlsFiles { certificate: dir.path().join("crt"), key: dir.path().join("key") };
        std::fs::write(&files.certificate, certificate).unwrap();
        std::fs::write(&files.key, key).unwrap();
        files
    }

    #[tokio::test]
    async fn reload_applies_a_valid_key_pair_and_rejects_a_mismatched_one() {
        let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
        let ((certificate_a, key_a), (certificate_b, key_b)) = (pair(), pair());
        let files = write(&dir, &certificate_a, &key_a);
        let tls = Tls::load(&env, files.clone()).await.unwrap();
        assert!(!tls.reload(&env, &files).await.unwrap());
        // The year 4096.
        assert_eq!(tls.expires_secs(), Some(67_090_118_400));
        let before = tls.current();

        write(&dir, &certificate_b, &key_a);
        assert!(matches!(tls.reload(&env, &files).await, Err(TlsError::Pair { .. })));
        assert!(Arc::ptr_eq(&before, &tls.current()));

        write(&dir, &certificate_b, &key_b);
        assert!(tls.reload(&env, &files).await.unwrap());
        assert!(!Arc::ptr_eq(&before, &tls.current()));
    }

    #[tokio::test]
    async fn errors_name_the_file() {
        let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
        let files = write(&dir, "nothing", &pair().1);
        let error = Tls::load(&env, files.clone()).await.err().unwrap().to_string();
        assert!(error.contains("crt"), "{error}");
        std::fs::remove_file(&files.key).unwrap();
        let error = Tls::load(&env, files).await.err().unwrap().to_string();
        assert!(error.contains("key"), "{error}");
    }
}
