//! Obtains and renews the gateway's certificate by ACME (RFC 8555), with the TLS-ALPN-01 challenge (RFC 8737).
//!
//! [`Acme::open`] does not use the network, so the gateway starts even if the CA is down. A certificate stays in use until another one replaces it,
//! even if it has expired or was issued for other names.

mod certificate;
mod error;
mod key;
mod order;
mod renewal_info;
mod resolver;
mod schedule;
mod shared;
mod state;
mod transport;

pub use error::AcmeError;
pub use shared::{Document, SharedStore, Stored};

use crate::date;
use crate::tls::{Renewal, Tls};
use certificate::{Certificate, Subject};
use futures::future::{OptionFuture, join};
use hayloft_common::boxed;
use hayloft_common::config::S3ApiConfig;
use hayloft_common::config::size::human_duration;
use hayloft_common::env::Env;
use order::{Attempt, Setup};
use renewal_info::RenewalInfo;
use resolver::Resolver;
use schedule::{Retries, RetryPolicy};
use shared::Shared;
use state::State;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use transport::Transport;

/// The renewal time is compared with the wall clock this often, because clocks get corrected and machines get suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// The ACME client of a gateway.
pub struct Acme {
    setup: Setup,
    state: State,
    /// The stored certificate as it was last read.
    loaded: Vec<u8>,
    tls: Arc<Tls>,
    /// When to order, in seconds since the epoch.
    renew_at: u64,
    /// The CA's renewal information (ARI), which can only bring the renewal forward.
    renewal_info: Option<RenewalInfo>,
    /// A newly issued certificate that is in use but not yet on disk. It is kept so that a failed write can be retried without a new order.
    unsaved: Option<Certificate>,
}

/// A failed attempt, and what decides when the next one is due.
struct Failure {
    error: AcmeError,
    policy: RetryPolicy,
    /// The CA's `Retry-After` delay.
    retry_after: Option<Duration>,
}

impl From<AcmeError> for Failure {
    fn from(error: AcmeError) -> Self {
        Self { error, policy: RetryPolicy::Fast, retry_after: None }
    }
}

impl Acme {
    /// Checks the state directory and the CA file, and loads the stored certificate. It writes nothing. `None` if ACME is
    /// not configured.
    #[boxed]
    pub async fn open(env: &Env, config: &S3ApiConfig) -> Result<Option<Self>, AcmeError> {
        if config.acme_names.is_empty() {
            return Ok(None);
        }
        let state = State::open(env.clone(), config.acme_state_dir.clone()).await?;
        let mut acme = Self::new(env, config, state, None).await?;
        acme.load().await?;
        Ok(Some(acme))
    }

    /// As [`Acme::open`], for a pool's gateway. It has no certificate before [`Acme::load`].
    #[boxed]
    pub async fn open_shared(
        env: &Env,
        config: &S3ApiConfig,
        store: Arc<dyn SharedStore>,
    ) -> Result<Option<Self>, AcmeError> {
        if config.acme_names.is_empty() {
            return Ok(None);
        }
        Self::new(env, config, State::Shared(store.clone()), Some(Shared::new(store))).await.map(Some)
    }

    async fn new(
        env: &Env,
        config: &S3ApiConfig,
        state: State,
        shared: Option<Arc<Shared>>,
    ) -> Result<Self, AcmeError> {
        let resolver = Arc::new(Resolver::default());
        let tls = Tls::automatic(resolver.clone())?;
        let names = config.acme_names.iter().cloned().collect();
        let setup = Setup {
            env: env.clone(),
            subject: Subject { directory: config.acme_directory.clone(), names },
            email: config.acme_email.clone(),
            transport: Transport::open(env, config).await?,
            resolver,
            shared,
        };
        Ok(Self { setup, state, loaded: Vec::new(), tls, renew_at: 0, renewal_info: None, unsaved: None })
    }

    /// Starts serving the stored certificate, if it has changed.
    #[boxed]
    pub async fn load(&mut self) -> Result<(), AcmeError> {
        let Some(Stored { bytes, is_exposed }) = self.state.read(Document::Certificate).await? else {
            return Ok(());
        };
        if bytes != self.loaded {
            match self.state.parse_certificate(&bytes) {
                Ok(certificate) => self.install(&certificate, self.first_check_at()),
                Err(error) => {
                    tracing::warn!(%error, "ignoring the stored certificate; a new one will be ordered");
                }
            }
            self.loaded = bytes;
        }
        if is_exposed {
            self.renew_at = 0;
        }
        Ok(())
    }

    /// When to request renewal information for the next certificate. A replacement waits, so that a CA cannot cause orders in a loop.
    fn first_check_at(&self) -> u64 {
        self.tls.expires_secs().map_or(0, |_| self.setup.now_secs() + renewal_info::INTERVAL.as_secs())
    }

    /// The TLS configuration for the gateway's ports.
    pub fn tls(&self) -> Arc<Tls> {
        self.tls.clone()
    }

    /// Keeps the certificate valid until `stop`. The TLS ports must be open, because the CA connects to one of them.
    #[boxed]
    pub async fn run(mut self, stop: CancellationToken) {
        let (shared, resolver) = (self.setup.shared.clone(), self.setup.resolver.clone());
        let follow = OptionFuture::from(shared.as_ref().map(|shared| shared.follow(&resolver)));
        stop.run_until_cancelled(join(self.renew_forever(), follow)).await;
    }

    async fn renew_forever(&mut self) {
        let mut retries = Retries::default();
        loop {
            let wait = match self.renew_if_due().await {
                Ok(()) => {
                    retries = Retries::default();
                    self.tls.set_renewal(Renewal::Automatic { failure: None });
                    Duration::from_secs(self.renew_at.saturating_sub(self.setup.now_secs()).max(1))
                        .min(CLOCK_CHECK_INTERVAL)
                }
                Err(Failure { error, policy, retry_after }) => {
                    let wait = retries.next_wait(policy, retry_after, self.setup.env.random_u64());
                    tracing::warn!(%error, retry_in = human_duration(wait), "ACME failed");
                    let next = date::http((self.setup.now_secs() + wait.as_secs()) * 1000);
                    let failure =
                        format!("ACME failed: {error}. Next attempt: {next}, or when the gateway restarts.");
                    self.tls.set_renewal(Renewal::Automatic { failure: Some(failure) });
                    wait
                }
            };
            tokio::time::sleep(wait).await;
        }
    }

    async fn renew_if_due(&mut self) -> Result<(), Failure> {
        let shared = self.setup.shared.clone();
        if shared.is_some() && self.unsaved.is_none() {
            self.load().await?;
        }
        if let Some(info) = &mut self.renewal_info
            && self.setup.now_secs() < self.renew_at
        {
            info.check_if_due(&self.setup).await;
        }
        let suggested = self.renewal_info.as_ref().and_then(|info| info.renew_at);
        if self.setup.now_secs() >= self.renew_at.min(suggested.unwrap_or(u64::MAX)) {
            if let Some(shared) = &shared
                && !shared.take_lease().await?
            {
                return Ok(());
            }
            let certificate = self.order().await?;
            self.install(&certificate, self.setup.now_secs() + renewal_info::INTERVAL.as_secs());
            let (expires, renewal) =
                (date::http(certificate.expires_at * 1000), date::http(self.renew_at * 1000));
            tracing::info!(expires, renewal, "obtained a certificate by ACME");
            self.unsaved = Some(certificate);
        }
        if let Some(certificate) = &self.unsaved {
            self.state.save_certificate(certificate).await?;
            self.unsaved = None;
        }
        if let Some(shared) = shared {
            shared.let_lease_expire();
        }
        Ok(())
    }

    async fn order(&self) -> Result<Certificate, Failure> {
        let Subject { directory, names } = &self.setup.subject;
        tracing::info!(?names, directory, "ordering a certificate by ACME");
        let account_key = self.state.account_key().await?;
        let replaces =
            self.renewal_info.as_ref().filter(|info| info.renew_at.is_some()).map(|info| info.id.clone());
        let mut attempt = Attempt::new(&self.setup, account_key, replaces).map_err(AcmeError::from)?;
        let result = attempt.run().await;
        self.setup.resolver.clear_challenges();
        result.map_err(|error| {
            let failed_before_order = matches!(error, AcmeError::Unavailable(_)) && !attempt.has_ordered();
            let policy = if failed_before_order { RetryPolicy::Fast } else { RetryPolicy::Slow };
            Failure { error, policy, retry_after: self.setup.transport.take_retry_after() }
        })
    }

    /// Starts serving a certificate and schedules its renewal. `check_at` is the time of the first request for renewal information (ARI).
    fn install(&mut self, certificate: &Certificate, check_at: u64) {
        self.renewal_info = RenewalInfo::new(certificate, check_at, self.setup.env.random_u64());
        self.setup.resolver.set_certificate(certificate.key.clone());
        self.tls.set_expires_secs(certificate.expires_at);
        let record = &certificate.record;
        self.renew_at = if record.subject == self.setup.subject {
            schedule::renew_at(record.obtained, certificate.expires_at)
        } else {
            0
        };
    }
}
