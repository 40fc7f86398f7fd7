//! Admin tokens: the master token of the configuration, and stored tokens with scopes.

use super::delegation::{KEY_SECRETS, METRICS};
use super::search::find_one;
use super::state::AdminCaller;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::schema::AdminTokenRow;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::TokenChange;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_http::date;
use hayloft_proto::admin::{AdminToken, AdminTokenSettings, Endpoint};
use std::sync::Arc;

fn no_such_token(id: &str) -> AdminError {
    AdminError::not_found("NoSuchAdminToken", format!("there is no admin token `{id}`"))
}

/// Parses a requested expiry. `None` leaves it unchanged, and `Some(None)` removes it.
#[expect(clippy::option_option, reason = "leave it, remove it, or set it")]
pub(super) fn expiration(text: Option<&str>, never: bool) -> AdminResult<Option<Option<u64>>> {
    match (text, never) {
        (Some(_), true) => {
            Err(AdminError::bad_request("`expiration` and `neverExpires` cannot be used together"))
        }
        (None, true) => Ok(Some(None)),
        (None, false) => Ok(None),
        (Some(text), false) => {
            let at: jiff::Timestamp = text.parse().map_err(|_| {
                AdminError::bad_request(format!("`{text}` is not a date such as 2027-01-31T00:00:00Z"))
            })?;
            Ok(Some(Some(u64::try_from(at.as_millisecond()).unwrap_or(0))))
        }
    }
}

fn parse_change(settings: AdminTokenSettings) -> AdminResult<TokenChange> {
    crate::check_name(settings.name.as_deref())?;
    let AdminTokenSettings { name, expiration: text, never_expires, scope } = settings;
    let is_unknown = |name: &&String| {
        Endpoint::from_name(name).is_none() && !["*", METRICS, KEY_SECRETS].contains(&name.as_str())
    };
    if let Some(unknown) = scope.iter().flatten().find(is_unknown) {
        return Err(AdminError::bad_request(format!(
            "there is no endpoint `{unknown}`: write its name, `{METRICS}`, `{KEY_SECRETS}` or `*`"
        )));
    }
    Ok(TokenChange { name, expires_ms: expiration(text.as_deref(), never_expires)?, scope })
}

/// The name under which wrong tokens are counted. They share one, because each is also compared with the configured token.
pub(crate) const ANY_TOKEN: &str = "admin token";

impl Admin {
    /// Returns the result of checking a token when the client may learn it.
    pub(crate) async fn limit_guesses<T>(
        &self,
        peer: &str,
        token: Option<&str>,
        result: AdminResult<T>,
    ) -> AdminResult<T> {
        if token.is_some() {
            let admitted = self
                .gateway
                .guesses
                .admit(self.gateway.env(), peer, ANY_TOKEN, token.filter(|_| result.is_ok()))
                .await;
            admitted.map_err(|error| {
                AdminError::new(http::StatusCode::TOO_MANY_REQUESTS, "SlowDown", error.to_string())
            })?;
        }
        result
    }

    pub(crate) async fn authenticate_token(&self, bearer_token: Option<&str>) -> AdminResult<AdminCaller> {
        let invalid_token = || AdminError::forbidden("the admin token is missing or wrong");
        let bearer_token = bearer_token.ok_or_else(invalid_token)?;
        if self.access.load().admin_token.as_ref().is_some_and(|token| token.matches(bearer_token)) {
            return Ok(AdminCaller::Master.logged());
        }
        let row = self.gateway.control.find_admin_token(bearer_token).await?.ok_or_else(invalid_token)?;
        if self.gateway.control.is_paused_for_clients(|| Item::Token(row.id.clone())).await? {
            return Err(AdminError::unconfirmed_token());
        }
        Ok(AdminCaller::Token(row).logged())
    }

    fn token_to_api(&self, row: &AdminTokenRow) -> AdminToken {
        AdminToken {
            id: Some(row.id.clone()),
            created: Some(date::iso(row.created_ms)),
            name: row.name.value.clone(),
            expiration: row.expires_ms.value.map(date::iso),
            expired: row.is_expired(self.monitor.now_ms()),
            scope: row.scope.value.clone(),
            secret_token: None,
        }
    }

    /// Builds the API's description of a token that is defined in the configuration file.
    fn configured_token(name: &str, scope: &str) -> AdminToken {
        AdminToken {
            name: format!("{name} (from the configuration file)"),
            scope: vec![scope.to_owned()],
            ..AdminToken::default()
        }
    }

    pub(super) fn caller_to_api(&self, caller: &AdminCaller) -> AdminToken {
        match caller {
            AdminCaller::Master => Self::configured_token("admin_token", "*"),
            AdminCaller::Token(row) => self.token_to_api(row),
            AdminCaller::SsoUser(name) => {
                AdminToken { name: name.clone(), ..Self::configured_token("", "*") }
            }
        }
    }

    pub(super) async fn list_tokens(&self) -> AdminResult<Vec<AdminToken>> {
        let rows = self.gateway.control.list_admin_tokens().await?;
        let access = self.access.load();
        let configured = [
            access.admin_token.is_some().then(|| Self::configured_token("admin_token", "*")),
            access.metrics_token.is_some().then(|| Self::configured_token("metrics_token", METRICS)),
        ];
        Ok(configured.into_iter().flatten().chain(rows.iter().map(|row| self.token_to_api(row))).collect())
    }

    /// Reads the token that a call acts on, and records it for the audit trail.
    async fn resolve_token(&self, call: &Call, id: &str) -> AdminResult<Arc<AdminTokenRow>> {
        let row = self.gateway.control.admin_token(id).await?.ok_or_else(|| no_such_token(id))?;
        call.record_token(&row);
        Ok(row)
    }

    pub(super) async fn token_info(&self, call: &Call) -> AdminResult<AdminToken> {
        match (call.query.get("id"), call.query.get("search")) {
            (Some(id), None) => Ok(self.token_to_api(&*self.resolve_token(call, id).await?)),
            (None, Some(text)) => {
                let rows = self.gateway.control.list_admin_tokens().await?;
                let found = find_one("tokens", text, &rows, |row| (row.id.clone(), row.name.value.clone()))?;
                let row = found.ok_or_else(|| no_such_token(text))?;
                call.record_token(row);
                Ok(self.token_to_api(row))
            }
            _ => Err(AdminError::bad_request("give either `id` or `search`")),
        }
    }

    pub(super) async fn create_token(&self, call: &Call) -> AdminResult<AdminToken> {
        let new = call.caller.authorize_new_token(parse_change(call.json()?)?)?;
        let (row, text) = self.gateway.control.create_admin_token(new).await?;
        call.record_token(&row);
        Ok(AdminToken { secret_token: Some(text), ..self.token_to_api(&row) })
    }

    pub(super) async fn update_token(&self, call: &Call) -> AdminResult<AdminToken> {
        let (id, settings) = (call.required_param("id")?, call.json()?);
        let (row, change) = (self.resolve_token(call, id).await?, parse_change(settings)?);
        call.caller.authorize_token_change(&row, &change)?;
        Ok(self.token_to_api(&self.gateway.control.update_admin_token(&row, change).await?))
    }

    pub(super) async fn delete_token(&self, call: &Call) -> AdminResult<()> {
        let row = self.resolve_token(call, call.required_param("id")?).await?;
        Ok(self.gateway.control.delete_admin_token(&row).await?)
    }
}
