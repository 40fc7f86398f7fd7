//! Admin API endpoints that list, add and remove the identities which access keys trust.

use super::delegation::KEY_SECRETS;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::schema::setting::key_trust::KeyTrust;
use hayloft_common::worker::Host as _;
use hayloft_gateway_api::identity::fetch_keys;
use hayloft_gateway_data::Freshness;
use hayloft_gateway_http::client::Client;
use hayloft_proto::admin::{AddKeyTrust, KeyTrustInfo};
use http::StatusCode;

fn to_api(trust: &KeyTrust) -> KeyTrustInfo {
    let (id, is_wide) = (trust.id(), trust.rule.is_wide());
    KeyTrustInfo { id, access_key_id: trust.key.clone(), rule: trust.rule.clone(), is_wide, warning: None }
}

impl Admin {
    pub(super) async fn list_trusts(&self, call: &Call) -> AdminResult<Vec<KeyTrustInfo>> {
        let (all, key) =
            (self.gateway.control.trusts(Freshness::Latest).await?, call.query.get("accessKeyId"));
        Ok(all
            .iter()
            .filter(|trust| key.is_none_or(|key| key == trust.key))
            .map(|trust| to_api(trust))
            .collect())
    }

    pub(super) async fn add_trust(&self, call: &Call) -> AdminResult<KeyTrustInfo> {
        call.caller.require(KEY_SECRETS, "let an identity act as a key")?;
        let AddKeyTrust { access_key_id, rule, allow_wide } = call.json()?;
        let env = self.gateway.env();
        rule.check().map_err(|error| AdminError::bad_request(error.to_string()))?;
        if let Some(pem) = &rule.ca {
            Client::also_trusting(env.clone(), pem.as_bytes())
                .map_err(|error| AdminError::bad_request(error.to_string()))?;
        }
        if rule.is_wide() && !allow_wide {
            let text = format!(
                "nothing was changed, because {} can include third parties. Name the owner before any `*`, as in repo:OWNER/*, or confirm the \
                 wide trust (--allow-wide)",
                rule.describe()
            );
            return Err(AdminError::new(StatusCode::BAD_REQUEST, "TrustTooWide", text));
        }
        let key = self.resolve_key(call, &access_key_id).await?;
        call.record_details([rule.describe()]);
        let trust = self.gateway.control.add_trust(&key.id, rule).await?;
        call.record_begun();
        let failure = if trust.rule.jwks.is_none() { fetch_keys(env, &trust.rule).await.err() } else { None };
        let warning =
            failure.map(|error| format!("The trust is stored, but admits nobody yet, because {error}"));
        Ok(KeyTrustInfo { warning, ..to_api(&trust) })
    }

    pub(super) async fn remove_trust(&self, call: &Call) -> AdminResult<()> {
        let (id, control) = (call.required_param("id")?, &self.gateway.control);
        let not_found = || AdminError::not_found("NoSuchTrust", format!("there is no trust `{id}`"));
        let trust = control.trust(id.parse().map_err(|_| not_found())?).await?.ok_or_else(not_found)?;
        self.resolve_key(call, &trust.key).await?;
        call.record_details([trust.rule.describe()]);
        Ok(control.remove_trust(trust.id()).await?)
    }
}
