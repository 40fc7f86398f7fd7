//! The signing keys of the issuers that keys trust: fetched, cached, and fetched again when they rotate.
//!
//! Only a stored trust names an issuer. Whatever tokens arrive, a gateway asks each issuer at most twice in a row, and then once per
//! [`FETCH_INTERVAL`].

use super::fetch::{self, FetchError};
use super::jwt::{Jwt, JwtError};
use hayloft_common::env::Env;
use hayloft_common::schema::setting::key_trust::{TrustRule, parse_key_set};
use hayloft_gateway_http::client::Client;
use lru::LruCache;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

/// For discovery and the keys together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// A key that the issuer has withdrawn works for this long.
const FRESH_FOR: Duration = Duration::from_mins(5);
/// While the issuer is down, its last keys work for this long.
const USABLE_FOR: Duration = Duration::from_hours(24);
const MAX_ISSUERS: NonZeroUsize = NonZeroUsize::new(1000).unwrap();

#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    #[error(transparent)]
    Invalid(#[from] JwtError),
    #[error("the issuer's keys cannot be fetched: {0}")]
    Unavailable(String),
}

#[derive(Default)]
struct State {
    /// With the time of their fetch.
    keys: Option<(Arc<Vec<Value>>, Duration)>,
    /// Why the last fetch failed.
    failure: Option<String>,
    /// Each fetch moves this on by [`FETCH_INTERVAL`].
    busy_until: Duration,
}

#[derive(Default)]
struct Issuer {
    state: Mutex<State>,
    /// Held during a fetch.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

/// An issuer's URL and its private CA.
type IssuerId = (String, Option<String>);

pub struct Issuers {
    env: Env,
    known: Mutex<LruCache<IssuerId, Arc<Issuer>>>,
}

/// Fetches the keys of a rule's issuer, without the cache.
pub async fn fetch_keys(env: &Env, rule: &TrustRule) -> Result<Vec<Value>, VerifyError> {
    #[derive(Deserialize)]
    struct Metadata {
        issuer: String,
        jwks_uri: String,
    }
    #[derive(Deserialize)]
    struct KeySet {
        keys: Vec<Value>,
    }
    let url = format!("{}/.well-known/openid-configuration", rule.issuer.trim_end_matches('/'));
    let fetch = async {
        let http = match &rule.ca {
            Some(pem) => Client::also_trusting(env.clone(), pem.as_bytes())
                .map_err(|e| fetch::protocol_error(&url, e))?,
            None => Client::new(env.clone()),
        };
        let Metadata { issuer, jwks_uri } = fetch::get(&http, &url).await?;
        // A remote issuer must not direct requests at this machine's own services.
        let is_local = |url: &str| fetch::secure_url(url).is_ok_and(|url| fetch::is_loopback(&url));
        if !rule.has_issuer(&issuer) || is_local(&jwks_uri) && !is_local(&url) {
            let reason = format!("it names the issuer {issuer:?}, with keys at {jwks_uri:?}");
            return Err(FetchError::Protocol { url: url.clone(), reason });
        }
        Ok(fetch::get::<KeySet>(&http, &jwks_uri).await?.keys)
    };
    match tokio::time::timeout(FETCH_TIMEOUT, Box::pin(fetch)).await {
        Ok(keys) => keys.map_err(|error| VerifyError::Unavailable(error.to_string())),
        Err(_) => {
            Err(VerifyError::Unavailable(format!("{} did not answer within {FETCH_TIMEOUT:?}", rule.issuer)))
        }
    }
}

impl Issuers {
    pub fn new(env: Env) -> Self {
        Self { env, known: Mutex::new(LruCache::new(MAX_ISSUERS)) }
    }

    /// Verifies that the issuer of `rule` has signed `token`.
    pub async fn verify(&self, rule: &TrustRule, token: &Jwt<'_>) -> Result<(), VerifyError> {
        token.check_is_asymmetric()?;
        if let Some(given) = &rule.jwks {
            return Ok(token.verify(&parse_key_set(given).unwrap_or_default(), None)?);
        }
        let id = (rule.issuer.trim_end_matches('/').to_owned(), rule.ca.clone());
        let issuer = self.known.lock().get_or_insert(id, Arc::default).clone();
        let verify_within = |max_age| {
            let (keys, fetched) = issuer.state.lock().keys.clone()?;
            (self.env.now().saturating_sub(fetched) <= max_age).then(|| token.verify(&keys, None))
        };
        // Any failure may come from a rotation, because not all issuers give a new key a new ID.
        if let Some(Ok(())) = verify_within(FRESH_FOR) {
            return Ok(());
        }
        self.refresh(&issuer, rule).await;
        let failure = issuer.state.lock().failure.clone();
        match (verify_within(USABLE_FOR), failure) {
            (None | Some(Err(JwtError::NoMatchingKey)), Some(failure)) => {
                Err(VerifyError::Unavailable(failure))
            }
            (verified, _) => Ok(verified.unwrap_or(Err(JwtError::NoMatchingKey))?),
        }
    }

    /// Waits for the running fetch, or for a new one if the rate allows it. The fetch has its own task, so no caller can abort it.
    async fn refresh(&self, issuer: &Arc<Issuer>, rule: &TrustRule) {
        let may_fetch = || {
            let (mut state, now) = (issuer.state.lock(), self.env.now());
            (state.busy_until <= now + FETCH_INTERVAL)
                .then(|| state.busy_until = state.busy_until.max(now) + FETCH_INTERVAL)
        };
        if let Ok(guard) = issuer.fetching.clone().try_lock_owned()
            && may_fetch().is_some()
        {
            let (env, issuer, rule) = (self.env.clone(), issuer.clone(), rule.clone());
            self.env.spawn("fetch an issuer's keys", async move {
                let fetched = fetch_keys(&env, &rule).await;
                let mut state = issuer.state.lock();
                match fetched {
                    Ok(keys) => (state.keys, state.failure) = (Some((Arc::new(keys), env.now())), None),
                    Err(error) => {
                        tracing::warn!(issuer = rule.issuer, %error, "identity tokens are verified only with cached keys");
                        state.failure = Some(error.reason());
                    }
                }
                drop(guard);
            });
        }
        drop(issuer.fetching.lock().await);
    }
}

impl VerifyError {
    fn reason(self) -> String {
        match self {
            Self::Invalid(error) => error.to_string(),
            Self::Unavailable(reason) => reason,
        }
    }
}
