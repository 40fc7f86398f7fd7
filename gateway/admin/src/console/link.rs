//! Sign-in links. `hayloft sign-in` trades an admin token for a code, which opens one session with that token's rights.
//!
//! The code is signed like a cookie, so any gateway accepts it, and its use is recorded like a sign-out. It is in the link's fragment, which
//! browsers do not send, so it reaches no log.

use super::Console;
use super::response::{HttpError, HttpResult, json_response};
use super::session::{Claims, Subject, UnverifiedCookie};
use crate::{AdminCaller, bearer};
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::date;
use hayloft_gateway_http::server::RequestInfo;
use hayloft_proto::admin::SignInLink;
use http::{Request, StatusCode};
use serde_json::json;

const LIFETIME_SECS: u64 = 15 * 60;
/// The name under which used links are recorded. No user has it.
const USED_LINKS: &str = "sign-in links";

/// What signs a link. It differs from a cookie's, so that neither passes for the other.
fn link_credential(credential: &str) -> String {
    format!("link\n{credential}")
}

impl Console {
    pub(super) async fn create_link(&self, request: Request<RequestBody>, info: &RequestInfo) -> HttpResult {
        let token = bearer(&request).map(str::to_owned);
        let caller = self.admin.authenticate_token(token.as_deref()).await;
        let caller = self.admin.limit_guesses(&info.peer, token.as_deref(), caller).await;
        let (subject, credential) =
            match caller.map_err(|error| HttpError::new(error.status, error.message))? {
                AdminCaller::Token(row) => (Subject::Token(row.id.clone()), row.secret.to_string()),
                _ => (Subject::Master, token.unwrap_or_default()),
            };
        let claims =
            Claims { subject, until_secs: self.now_secs() + LIFETIME_SECS, nonce: self.env.random_u64() };
        let link = SignInLink {
            code: self.sessions().sign(&claims, &link_credential(&credential)),
            console_url: self.endpoints.console_url.clone(),
            expires: date::iso(claims.until_secs * 1000),
        };
        Ok(json_response(StatusCode::OK, &json!(link)))
    }

    /// Uses up a code. Returns the subject and the credential of its session, unless it is invalid, expired or used.
    pub(super) async fn redeem_link(&self, code: &str) -> Result<Option<(Subject, String)>, HttpError> {
        let Some(link) = UnverifiedCookie::parse(code) else { return Ok(None) };
        let Some((_, credential)) = self.resolve(&link.claims.subject).await? else { return Ok(None) };
        if !self.sessions().is_valid(&link, &link_credential(&credential), self.now_secs()) {
            return Ok(None);
        }
        let (control, Claims { subject, until_secs, nonce }) = (&self.gateway.control, link.claims);
        let _guard = self.redeeming.lock().await;
        if control.is_signed_out(USED_LINKS, nonce, until_secs).await? {
            return Ok(None);
        }
        control.sign_out(USED_LINKS, nonce, until_secs).await?;
        Ok(Some((subject, credential)))
    }
}
