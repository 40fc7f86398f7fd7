//! Share links: presigned URLs for one object.

use super::response::{HttpError, HttpResult, json_response};
use super::user::User;
use super::{Console, read};
use hayloft_common::schema::{Encryption, KeyRow};
use hayloft_gateway_api::auth::Caller;
use hayloft_gateway_api::auth::presigned::Link;
use hayloft_gateway_api::auth::session::Session;
use hayloft_gateway_api::authorize::{self, Requester};
use hayloft_gateway_api::s3::actions::{self, Call};
use hayloft_gateway_api::s3::operation::GET_OBJECT;
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::date;
use hayloft_gateway_http::server::RequestInfo;
use http::{Request, StatusCode};
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;

/// The longest lifetime of a presigned URL in Signature Version 4: seven days.
const MAX_SECONDS: u64 = 7 * 24 * 3600;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Share {
    bucket: String,
    object: String,
    #[serde(default)]
    version: Option<String>,
    seconds: u64,
}

impl Console {
    /// Creates a presigned URL with which anyone can read an object until it expires.
    pub(super) async fn share(
        &self,
        user: &User,
        caller: Caller,
        request: Request<RequestBody>,
        info: &RequestInfo,
    ) -> HttpResult {
        let (parts, body) = request.into_parts();
        let Share { bucket, object, version, seconds } = read(body).await?;
        if !(1..=MAX_SECONDS).contains(&seconds) {
            return Err(HttpError::bad_request(format!(
                "`seconds` must be between 1 and {MAX_SECONDS} (seven days)"
            )));
        }
        let requester = Requester::new(caller, &parts.headers, info, self.now_secs());
        let version_id = version.as_deref().and_then(|version| version.parse().ok());
        let read = Call { version: version_id, ..Call::plain(&GET_OBJECT, &bucket, &object) };
        if matches!(self.encryption_of(requester, read).await, Some(Encryption::Customer(_))) {
            let text = "this object cannot be shared by a link: it can be read only with its customer-provided key (SSE-C)";
            return Err(HttpError::new(StatusCode::CONFLICT, text));
        }
        let key = match user {
            User::Key(key, _) => key.clone(),
            User::Operator(_) => {
                let id = self.gateway.control.resolve(&bucket).await?.id();
                let keys = self.gateway.control.list_keys().await?;
                let can_read = |key: &KeyRow| {
                    key.buckets.get(&id).is_some_and(|rights| rights.value.read)
                        && !self.gateway.control.is_expired(key)
                };
                let no_key = "no access key can read this bucket, so none can sign a share link: grant read access to a key first";
                Arc::new(
                    keys.into_iter()
                        .find(can_read)
                        .ok_or_else(|| HttpError::new(StatusCode::CONFLICT, no_key))?,
                )
            }
        };
        let endpoint = self.endpoints.s3_url(&parts, info.tls);
        let now_secs = self.now_secs();
        // The link of a trusted user must end with the trust, like that user's other access.
        let session =
            Session { key: key.id.0.clone(), until_secs: now_secs + seconds, policy: String::new() };
        let issued = match user {
            User::Key(_, Some(origin)) => Some(session.credentials_from(origin, &key.secret)),
            _ => None,
        };
        let token = issued.iter().map(|issued| ("X-Amz-Security-Token", issued.token.as_str()));
        let query: Vec<(&str, &str)> =
            version.iter().map(|version| ("versionId", version.as_str())).chain(token).collect();
        let region = &self.endpoints.region;
        let link = Link { at: &endpoint, region, bucket: &bucket, object: &object, query: &query, seconds };
        let (id, secret) =
            issued.as_ref().map_or((&key.id.0, &key.secret), |issued| (&issued.id, &issued.secret));
        let url = link.sign((id, secret), now_secs);
        let until = date::iso((now_secs + seconds) * 1000);
        Ok(json_response(StatusCode::OK, &json!({"url": url, "until": until, "key": key.name.value})))
    }

    /// Returns an object's encryption mode, or `None` if the caller cannot read it. That is not an error, because a link may be created
    /// before its object exists.
    async fn encryption_of(&self, requester: Requester, read: Call<'_>) -> Option<Encryption> {
        let access = actions::access_request(requester, read).ok()?;
        let permit = authorize::authorize(&self.gateway, access).await.ok()?;
        let objects = &self.gateway.objects;
        let head = objects.head_version(permit.bucket(), read.object, permit.version(), None).await.ok()?;
        permit.check_object(head.metadata()).ok()?;
        head.metadata().encryption()
    }
}
