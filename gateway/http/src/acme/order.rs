//! One attempt to obtain a certificate: account, order, challenges, finalization, download.
//!
//! Each step follows from the status that the CA reports. A step can therefore be repeated after a rejected nonce or a
//! broken connection, without a second order that would count towards the rate limits.

use super::certificate::{Certificate, Record, Subject};
use super::error::{AcmeError, describe, printable};
use super::resolver::Resolver;
use super::shared::Shared;
use super::transport::Transport;
use hayloft_common::env::{BackOff, Env};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Identifier, Key,
    NewOrder, Order, OrderStatus,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(5);
/// The limit on step retries in one attempt.
const MAX_RETRIES: u32 = 20;
const POLL: BackOff = BackOff { first: Duration::from_millis(250), longest: Duration::from_secs(5) };
const MAX_POLL_WAIT: Duration = Duration::from_mins(1);

/// The configuration shared by all order attempts.
pub(super) struct Setup {
    pub(super) env: Env,
    pub(super) subject: Subject,
    pub(super) email: Option<String>,
    pub(super) transport: Transport,
    pub(super) resolver: Arc<Resolver>,
    /// Set in a pool.
    pub(super) shared: Option<Arc<Shared>>,
}

impl Setup {
    pub(super) fn now_secs(&self) -> u64 {
        self.env.wall_millis() / 1000
    }
}

pub(super) struct Attempt<'a> {
    setup: &'a Setup,
    account_key: PrivatePkcs8KeyDer<'static>,
    certificate_key: KeyPair,
    account: Option<Account>,
    order: Option<Order>,
    /// The certificate being replaced. Sent to a CA that supports ARI, which may then exempt the order from its rate limits.
    replaces: Option<CertificateIdentifier<'static>>,
    /// The names whose validation was requested.
    answered: BTreeSet<String>,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(
        setup: &'a Setup,
        account_key: PrivatePkcs8KeyDer<'static>,
        replaces: Option<CertificateIdentifier<'static>>,
    ) -> Result<Self, rcgen::Error> {
        let certificate_key = super::key::generate()?;
        Ok(Self {
            setup,
            account_key,
            certificate_key,
            account: None,
            order: None,
            replaces,
            answered: BTreeSet::new(),
        })
    }

    pub(super) fn has_ordered(&self) -> bool {
        self.order.is_some()
    }

    pub(super) async fn run(&mut self) -> Result<Certificate, AcmeError> {
        let timed_out = |_| {
            AcmeError::Unavailable(format!("it issued no certificate within {} s", ATTEMPT_TIMEOUT.as_secs()))
        };
        let chain_pem = tokio::time::timeout(ATTEMPT_TIMEOUT, self.poll()).await.map_err(timed_out)??;
        let (subject, obtained) = (self.setup.subject.clone(), self.setup.now_secs());
        let record = Record { subject, obtained, chain_pem, key_pem: self.certificate_key.serialize_pem() };
        let certificate = Certificate::try_from(record)
            .map_err(|error| AcmeError::Protocol(printable(&error.to_string())))?;
        if certificate.expires_at <= obtained {
            return Err(AcmeError::AlreadyExpired);
        }
        Ok(certificate)
    }

    async fn poll(&mut self) -> Result<String, AcmeError> {
        let (mut polls, mut retries) = (0, 0);
        loop {
            match self.step().await {
                Ok(Some(chain)) => return Ok(chain),
                Ok(None) => polls += 1,
                Err(AcmeError::BadNonce) if retries < MAX_RETRIES => retries += 1,
                Err(AcmeError::Unavailable(_)) if self.has_ordered() && retries < MAX_RETRIES => {
                    (polls, retries) = (polls + 1, retries + 1);
                }
                Err(error) => return Err(error),
            }
            let requested = self.setup.transport.take_retry_after().unwrap_or_default();
            tokio::time::sleep(POLL.wait(polls).max(requested.min(MAX_POLL_WAIT))).await;
        }
    }

    /// Returns the certificate chain once it is issued.
    async fn step(&mut self) -> Result<Option<String>, AcmeError> {
        let Some(order) = &mut self.order else {
            self.order = Some(self.new_order().await?);
            return Ok(None);
        };
        let status = order.refresh().await?.status;
        match status {
            OrderStatus::Pending => {
                answer_challenges(order, self.setup, &mut self.answered).await?;
            }
            OrderStatus::Ready => {
                let mut params = CertificateParams::new(Vec::from_iter(self.setup.subject.names.clone()))?;
                params.distinguished_name = DistinguishedName::new();
                let request = params.serialize_request(&self.certificate_key)?;
                order.finalize_csr(request.der()).await?;
            }
            OrderStatus::Processing => {}
            OrderStatus::Valid => return Ok(order.certificate().await?),
            OrderStatus::Invalid => return Err(failure_reason(order).await?),
        }
        Ok(None)
    }

    async fn new_order(&mut self) -> Result<Order, AcmeError> {
        let setup = self.setup;
        let account = if let Some(account) = &self.account {
            account
        } else {
            // For a key that it knows, the CA returns the existing account (RFC 8555, section 7.3.1). So only the key is
            // stored, and it also works with another CA, or with one that has lost the account.
            let key =
                (Key::from_pkcs8_der(self.account_key.clone_key())?, self.account_key.clone_key().into());
            let builder = Account::builder_with_http(Box::new(setup.transport.clone()));
            &*self.account.insert(builder.create_from_key(key, setup.subject.directory.clone()).await?.0)
        };
        if let Some(email) = &setup.email {
            account.update_contacts(&[&format!("mailto:{email}")]).await?;
        }
        let names: Vec<_> = setup.subject.names.iter().cloned().map(Identifier::Dns).collect();
        if let Some(id) = self.replaces.clone() {
            match account.new_order(&NewOrder::new(&names).replaces(id)).await.map_err(AcmeError::from) {
                result @ (Ok(_)
                | Err(
                    AcmeError::BadNonce | AcmeError::Unavailable(_) | AcmeError::RateLimited(_),
                )) => return result,
                // An earlier order may have claimed the certificate, or another account may own it.
                Err(error) => tracing::info!(%error, "cannot order a replacement; placing a regular order"),
            }
            self.replaces = None;
        }
        Ok(account.new_order(&NewOrder::new(&names)).await?)
    }
}

/// Publishes a challenge certificate for each name that needs validation, and asks the CA to validate it.
async fn answer_challenges(
    order: &mut Order,
    setup: &Setup,
    answered: &mut BTreeSet<String>,
) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        let name = authorization.identifier().to_string();
        if authorization.status != AuthorizationStatus::Pending || answered.contains(&name) {
            continue;
        }
        let Some(mut challenge) = authorization.challenge(ChallengeType::TlsAlpn01) else {
            return Err(AcmeError::NoChallenge(printable(&name)));
        };
        let digest = challenge.key_authorization().digest().as_ref().to_vec();
        setup.resolver.add_challenge(&name, &digest)?;
        if let Some(shared) = &setup.shared {
            shared.publish_challenge(&name, &digest).await?;
        }
        if challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
        answered.insert(name);
    }
    Ok(())
}

/// Finds the reason of a failed order, which is usually in one of its challenges.
async fn failure_reason(order: &mut Order) -> Result<AcmeError, AcmeError> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        let state = authorization.refresh().await?;
        if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
            let name = printable(&state.identifier().to_string());
            return Ok(AcmeError::Validation { name, reason: describe(problem) });
        }
    }
    let reason = order.state().error.as_ref().map(describe);
    Ok(AcmeError::Refused(reason.unwrap_or_else(|| "it marked the order invalid and gave no reason".into())))
}
