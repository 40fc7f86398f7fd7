//! ACME renewal information (ARI, RFC 9773), by which a CA asks for an early renewal, for example before it revokes a certificate.
//!
//! This module sends the two GET requests itself, because the ACME library requires an account for them and the protocol does not.

use super::certificate::Certificate;
use super::error::AcmeError;
use super::order::Setup;
use super::transport::Resource;
use hayloft_common::date::read_iso;
use instant_acme::CertificateIdentifier;
use serde_json::Value;
use std::ops::Range;
use std::time::Duration;
use x509_parser::extensions::ParsedExtension;

/// The poll interval, unless the CA sends `Retry-After`. It also limits the order rate if a CA reports every certificate as due.
pub(super) const INTERVAL: Duration = Duration::from_hours(6);
const MIN_INTERVAL: Duration = Duration::from_mins(1);
const MAX_INTERVAL: Duration = Duration::from_hours(24);
const TIMEOUT: Duration = Duration::from_secs(30);

/// What is known about the renewal of one certificate. Times are in seconds since the epoch.
pub(super) struct RenewalInfo {
    pub(super) id: CertificateIdentifier<'static>,
    /// A random time in the CA's latest window.
    pub(super) renew_at: Option<u64>,
    check_at: u64,
    /// Selects the renewal time within the window. It is generated once, so that an unchanged window gives the same time.
    random: u64,
}

impl RenewalInfo {
    /// `None` for a certificate without an authority key identifier, which ARI cannot name.
    pub(super) fn new(certificate: &Certificate, check_at: u64, random: u64) -> Option<Self> {
        let (_, leaf) = x509_parser::parse_x509_certificate(certificate.key.end_entity_cert().ok()?).ok()?;
        let authority =
            leaf.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
                _ => None,
            })?;
        let id = CertificateIdentifier::new(authority.0.into(), leaf.raw_serial().into());
        Some(Self { id, renew_at: None, check_at, random })
    }

    /// Fetches the CA's renewal window if a check is due. A failure is only logged, because the regular renewal does not depend on ARI.
    pub(super) async fn check_if_due(&mut self, setup: &Setup) {
        if setup.now_secs() < self.check_at {
            return;
        }
        let fetched = tokio::time::timeout(TIMEOUT, self.fetch(setup)).await;
        match fetched.unwrap_or_else(|_| Err(AcmeError::Unavailable("the request timed out".into()))) {
            Ok(window) => {
                self.renew_at = window.map(|window| window.start + self.random % (window.end - window.start));
            }
            Err(error) => tracing::warn!(%error, "cannot ask the CA whether to renew early; will retry"),
        }
        let wait = setup.transport.take_retry_after().unwrap_or(INTERVAL).clamp(MIN_INTERVAL, MAX_INTERVAL);
        self.check_at = setup.now_secs() + wait.as_secs();
    }

    /// The suggested window, which is never empty. `None` if the CA does not offer ARI.
    async fn fetch(&self, setup: &Setup) -> Result<Option<Range<u64>>, AcmeError> {
        let directory = setup.transport.get(&setup.subject.directory, Resource::Directory).await?;
        let Some(base) = directory["renewalInfo"].as_str() else { return Ok(None) };
        let url = format!("{}/{}", base.trim_end_matches('/'), self.id);
        let info = setup.transport.get(&url, Resource::RenewalInfo).await?;
        window(&info)
            .map(Some)
            .ok_or_else(|| AcmeError::Protocol("its renewal information has no valid window".into()))
    }
}

fn window(info: &Value) -> Option<Range<u64>> {
    let millis = |name: &str| info["suggestedWindow"][name].as_str().and_then(read_iso);
    let (start, end) = (millis("start")?, millis("end")?);
    (start < end).then(|| start / 1000..end.div_ceil(1000))
}
