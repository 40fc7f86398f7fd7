//! The `[console]` section of a gateway's configuration.

use super::check::Check;
use super::secret::{Secret, Source};
use serde::Deserialize;
use std::path::PathBuf;

/// The web console. It is served on the admin port, and optionally on a dedicated port.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConsoleConfig {
    /// The listen address of a dedicated console port, which uses the S3 port's certificate.
    pub bind_addr: Option<String>,
    /// The external URL of the console behind a reverse proxy, such as `https://example.org/hayloft`.
    pub public_url: Option<String>,
    /// The issuer URL of an OpenID Connect provider for user sign-in.
    pub oidc_issuer: Option<String>,
    /// This cluster's client ID at the provider.
    pub oidc_client_id: Option<String>,
    /// The client secret.
    pub(super) oidc_client_secret: Option<Secret>,
    /// A file that contains the client secret.
    oidc_client_secret_file: Option<PathBuf>,
    /// Users with full access: verified e-mail addresses, and `group:NAME`. Other users act as the access key whose name is
    /// their verified e-mail address.
    pub oidc_operators: Vec<String>,
    /// Treats an e-mail address as verified when the provider omits the `email_verified` claim. An explicit `false` is still honored.
    pub oidc_assume_email_verified: bool,
    #[serde(skip)]
    resolved_client_secret: Option<Secret>,
}

impl ConsoleConfig {
    /// The OIDC issuer URL, client ID and client secret.
    pub fn provider(&self) -> Option<(&str, &str, &Secret)> {
        let (issuer, id) = (self.oidc_issuer.as_deref()?, self.oidc_client_id.as_deref()?);
        Some((issuer, id, self.resolved_client_secret.as_ref()?))
    }

    pub(super) fn validate_and_resolve(&mut self, check: &mut Check<'_>) {
        check.bind_addr("console.bind_addr", self.bind_addr.as_deref());
        check.http_url("console.public_url", self.public_url.as_deref());
        check.http_url("console.oidc_issuer", self.oidc_issuer.as_deref());
        let source = Source {
            key: "oidc_client_secret",
            env: "HAYLOFT_OIDC_CLIENT_SECRET",
            inline: self.oidc_client_secret.as_ref(),
            file: self.oidc_client_secret_file.as_deref(),
        };
        self.resolved_client_secret = check.secret("console.oidc_client_secret", &source).map(Secret::new);
        if self.oidc_issuer.is_some() && self.provider().is_none() {
            let text = "single sign-on needs `oidc_client_id` and `oidc_client_secret_file` as well";
            check.fail("console.oidc_issuer", text.into());
        }
    }
}
