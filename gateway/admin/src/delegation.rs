//! Prevents privilege escalation: an admin token cannot grant or reveal access beyond its own.

use super::state::AdminCaller;
use hayloft_common::schema::AdminTokenRow;
use hayloft_common::schema::setting::Target;
use hayloft_gateway_data::TokenChange;
use hayloft_proto::admin::Endpoint;

/// The scope for `/metrics`.
pub(super) const METRICS: &str = "Metrics";
/// The scope for obtaining existing access keys, and with them their objects.
pub(super) const KEY_SECRETS: &str = "ShowSecretKey";

/// A request that would grant more access than the caller's token has.
#[derive(Debug, thiserror::Error)]
pub(super) enum Escalation {
    #[error("this token cannot {action}: it lacks the scope `{scope}`")]
    Scope { action: &'static str, scope: String },
    #[error("this token cannot grant access beyond its own expiration")]
    Lifetime,
}

/// Whether the expiry `a` is later than `b`. `None` is never.
fn expires_after(a: Option<u64>, b: Option<u64>) -> bool {
    a.unwrap_or(u64::MAX) > b.unwrap_or(u64::MAX)
}

impl AdminCaller {
    fn expires_ms(&self) -> Option<u64> {
        match self {
            Self::Master | Self::SsoUser(_) => None,
            Self::Token(row) => row.expires_ms.value,
        }
    }

    /// Refuses `action` unless the caller has `scope`.
    pub(super) fn require(&self, scope: &str, action: &'static str) -> Result<(), Escalation> {
        if self.covers(scope) {
            return Ok(());
        }
        Err(Escalation::Scope { action, scope: scope.to_owned() })
    }

    fn check_grant(&self, scope: &[String], expires_ms: Option<u64>) -> Result<(), Escalation> {
        scope.iter().try_for_each(|name| self.require(name, "grant more than it has"))?;
        if expires_after(expires_ms, self.expires_ms()) {
            return Err(Escalation::Lifetime);
        }
        Ok(())
    }

    /// Checks a token that the caller creates. If the request sets no expiry, the new token inherits the caller's.
    pub(super) fn authorize_new_token(&self, new: TokenChange) -> Result<TokenChange, Escalation> {
        let expires_ms = new.expires_ms.unwrap_or(self.expires_ms());
        self.check_grant(new.scope.as_deref().unwrap_or_default(), expires_ms)?;
        Ok(TokenChange { expires_ms: Some(expires_ms), ..new })
    }

    /// Checks a webhook or S3 target that the caller creates or changes. A target receives objects, their names or health alerts, so the
    /// caller must be allowed to read that information directly.
    pub(super) fn authorize_target(&self, target: &Target) -> Result<(), Escalation> {
        if target.all_buckets || !target.buckets.is_empty() {
            self.require(Endpoint::ExportObjects.name(), "set up a target that buckets may use")?;
        }
        if target.alerts {
            self.require(Endpoint::GetClusterHealth.name(), "set up a target for health alerts")?;
        }
        Ok(())
    }

    /// Checks a change to a token. Narrowing its scope or lifetime is always allowed. Widening either is allowed only if the caller could
    /// have created the resulting token.
    pub(super) fn authorize_token_change(
        &self,
        token: &AdminTokenRow,
        change: &TokenChange,
    ) -> Result<(), Escalation> {
        let scope = change.scope.as_ref().unwrap_or(&token.scope.value);
        let expires_ms = change.expires_ms.unwrap_or(token.expires_ms.value);
        if scope.iter().all(|name| token.covers(name)) && !expires_after(expires_ms, token.expires_ms.value) {
            return Ok(());
        }
        self.check_grant(scope, expires_ms)
    }
}
