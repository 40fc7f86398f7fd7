//! The `[s3_api]` section of a gateway's configuration.

use serde::Deserialize;
use std::path::PathBuf;

pub(super) const DEFAULT_ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
pub(super) const DEFAULT_ACME_STATE_DIR: &str = "/var/lib/hayloft-gateway/acme";

/// The S3 port.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3ApiConfig {
    /// The listen address.
    pub api_bind_addr: String,
    /// The region reported in responses. Signatures may use any region.
    pub s3_region: String,
    /// Ignored, because signatures may use any region. It is accepted so that existing files stay valid.
    pub extra_regions: Vec<String>,
    /// With `.s3.example.org`, the host `BUCKET.s3.example.org` addresses a bucket. If unset, only path-style requests work.
    pub root_domain: Option<String>,
    /// PEM file of the certificate chain; the files are read again when they change. None: plain HTTP.
    pub tls_cert: Option<PathBuf>,
    /// PEM file of its private key.
    pub tls_key: Option<PathBuf>,
    /// DNS names for which the gateway obtains and renews a certificate by ACME. Empty: no ACME.
    pub acme_names: Vec<String>,
    /// The operator agrees to the CA's terms of service.
    pub acme_accept_terms: bool,
    /// Contact address of the ACME account.
    pub acme_email: Option<String>,
    /// The CA's directory URL.
    pub acme_directory: String,
    /// PEM certificates to trust for the connection to the CA, instead of the system's.
    pub acme_ca_file: Option<PathBuf>,
    /// Where the account key and the certificate are stored.
    pub acme_state_dir: PathBuf,
    /// The external URL behind a reverse proxy, such as `https://example.org/s3`. Requests signed for it are accepted, and generated links use it.
    pub public_url: Option<String>,
    /// The web origins that may use buckets without CORS rules. Each may contain one `*`.
    pub cors_allow_origins: Vec<String>,
    /// Accept signature version 2 in presigned URLs and headers. On by default, because boto3 presigns with it for `us-east-1`.
    pub signature_version_2: bool,
    /// Declares that all disks of all storage nodes are encrypted, so that requests for SSE-S3 (`AES256`) are accepted.
    pub disks_are_encrypted: bool,
    /// How to handle headers and query parameters that the operation does not recognize.
    pub unknown: UnknownNames,
}

/// The handling of unrecognized headers and query parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnknownNames {
    /// Ignore them, as S3 does.
    #[default]
    Ignore,
    Refuse,
}

impl Default for S3ApiConfig {
    fn default() -> Self {
        Self {
            api_bind_addr: "[::]:3900".into(),
            s3_region: "hayloft".into(),
            extra_regions: vec!["us-east-1".into()],
            root_domain: None,
            tls_cert: None,
            tls_key: None,
            acme_names: Vec::new(),
            acme_accept_terms: false,
            acme_email: None,
            acme_directory: DEFAULT_ACME_DIRECTORY.into(),
            acme_ca_file: None,
            acme_state_dir: DEFAULT_ACME_STATE_DIR.into(),
            public_url: None,
            cors_allow_origins: Vec::new(),
            signature_version_2: true,
            disks_are_encrypted: false,
            unknown: UnknownNames::default(),
        }
    }
}
