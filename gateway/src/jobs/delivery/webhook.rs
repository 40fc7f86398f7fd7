//! Sends one message to a webhook, in the webhook's format. Events and alerts both use it.

use crate::http::body::ResponseBody;
use crate::http::client::{Client, ClientError, Remote, read_all};
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{Webhook, WebhookFormat};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use serde::Serialize;
use serde_json::json;
use std::time::Duration;
use tokio::time::timeout;

/// From the start of a request to the head of its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A response's body is read only to reuse the connection. One that is slower or longer closes the connection instead.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_DRAIN: usize = 64 << 10;
/// Discord refuses longer messages. It counts UTF-16 units.
const MAX_DISCORD_LENGTH: usize = 2000;

/// Why a message was not accepted. It never contains the URL, which may be secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WebhookError {
    #[error("the webhook is not usable: {0}")]
    Invalid(String),
    #[error("cannot connect to the webhook: {0}")]
    Unreachable(String),
    #[error("the webhook did not respond within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("the connection to the webhook failed: {0}")]
    Broken(String),
    #[error("the webhook responded with {0}. Redirects are not followed: give the target the final URL")]
    Redirect(StatusCode),
    #[error("the webhook responded with {0}")]
    Status(StatusCode),
}

impl From<ClientError> for WebhookError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unreachable { reason, .. } => Self::Unreachable(reason),
            ClientError::Stalled { .. } => Self::Timeout,
            ClientError::Broken { reason, .. } => Self::Broken(reason),
        }
    }
}

fn invalid(reason: impl ToString) -> WebhookError {
    WebhookError::Invalid(reason.to_string())
}

/// Clones share their keep-alive connections.
#[derive(Clone)]
pub struct WebhookClient {
    client: Client,
    remote: Remote,
    path: Uri,
    headers: HeaderMap,
    format: WebhookFormat,
}

impl WebhookClient {
    /// Validates the URL, the token and the CA certificates. Does not connect.
    pub fn new(env: &Env, webhook: &Webhook) -> Result<Self, WebhookError> {
        let (address, path) = webhook.split_url().map_err(invalid)?;
        let remote = Remote::parse(address).ok_or_else(|| invalid("the URL has no valid host name"))?;
        let slash = if path.starts_with('/') { "" } else { "/" };
        let path = format!("{slash}{path}").parse().map_err(|_| invalid("the URL's path is not valid"))?;
        let client = match &webhook.ca_certificates {
            Some(pem) => Client::trusting(env.clone(), pem).map_err(invalid)?,
            None => Client::new(env.clone()),
        };
        let client =
            client.with_trust_advice("For a private or self-signed certificate, give the target a --ca-file");
        let content_type = if webhook.format == WebhookFormat::Text {
            "text/plain; charset=utf-8"
        } else {
            "application/json"
        };
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(
            header::USER_AGENT,
            HeaderValue::from_static(concat!("hayloft/", env!("CARGO_PKG_VERSION"))),
        );
        if let Some(token) = &webhook.token {
            let scheme = if token.contains(' ') { "" } else { "Bearer " };
            let mut value = HeaderValue::from_str(&format!("{scheme}{token}"))
                .map_err(|_| invalid("the token contains a control character"))?;
            value.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, value);
        }
        Ok(Self { client, remote, path, headers, format: webhook.format })
    }

    /// Sends `json` if the format is `s3`, and `text` otherwise. Any 2xx status is a success.
    pub async fn post(&self, json: &(impl Serialize + Sync), text: &str) -> Result<(), WebhookError> {
        self.post_with(json, text, HeaderMap::new()).await
    }

    /// Like [`WebhookClient::post`], with additional headers.
    pub async fn post_with(
        &self,
        json: &(impl Serialize + Sync),
        text: &str,
        headers: HeaderMap,
    ) -> Result<(), WebhookError> {
        let body = body(self.format, json, text).map_err(invalid)?;
        let mut request = Request::new(ResponseBody::Full(body.into()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.path.clone();
        *request.headers_mut() = self.headers.clone();
        request.headers_mut().extend(headers);
        let response = timeout(REQUEST_TIMEOUT, self.client.send(&self.remote, request)).await;
        let response = response.map_err(|_| WebhookError::Timeout)??;
        let status = response.status();
        let _ = timeout(DRAIN_TIMEOUT, read_all(response.into_body(), MAX_DRAIN)).await;
        match status {
            _ if status.is_success() => Ok(()),
            _ if status.is_redirection() => Err(WebhookError::Redirect(status)),
            _ => Err(WebhookError::Status(status)),
        }
    }
}

/// `text` can contain object keys, so chat services must not find mentions or disguised links in it.
fn body(format: WebhookFormat, json: &impl Serialize, text: &str) -> serde_json::Result<Vec<u8>> {
    match format {
        WebhookFormat::S3 => serde_json::to_vec(json),
        WebhookFormat::Text => Ok(text.into()),
        WebhookFormat::Slack => {
            let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            serde_json::to_vec(&json!({"text": text, "mrkdwn": false}))
        }
        WebhookFormat::Discord => {
            let (mut content, mut length) = (String::new(), 0);
            for c in text.chars() {
                let is_markup = "\\*_~`|[]<>".contains(c);
                length += c.len_utf16() + usize::from(is_markup);
                if length > MAX_DISCORD_LENGTH {
                    break;
                }
                content.extend(is_markup.then_some('\\').into_iter().chain([c]));
            }
            serde_json::to_vec(&json!({"content": content, "allowed_mentions": {"parse": []}}))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn text_stays_text_in_chat_formats() {
        let sent =
            |format, text: &str| serde_json::from_slice::<Value>(&body(format, &(), text).unwrap()).unwrap();
        assert_eq!(sent(WebhookFormat::Slack, "<!here> & co")["text"], "&lt;!here&gt; &amp; co");
        let discord = sent(WebhookFormat::Discord, "[a](b) @everyone");
        assert_eq!(discord, json!({"content": "\\[a\\](b) @everyone", "allowed_mentions": {"parse": []}}));
        let long = sent(WebhookFormat::Discord, &"*".repeat(3000));
        assert_eq!(long["content"].as_str().unwrap().len(), MAX_DISCORD_LENGTH);
    }

    #[tokio::test]
    async fn requests_share_a_connection_and_only_2xx_is_a_success() {
        let env = Env::real();
        let listener = env.net.listen("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook/?code=hidden", listener.local_addr());
        let client =
            WebhookClient::new(&env, &Webhook { url, token: Some("t".into()), ..Webhook::default() })
                .unwrap();
        let serve = async {
            let mut stream = listener.accept().await.unwrap().stream;
            for status in ["200 OK", "307 Temporary Redirect\r\nlocation: /other", "502 Bad Gateway"] {
                let mut request = String::new();
                while !request.ends_with("\r\n\r\n[1]") {
                    request.push(stream.read_u8().await.unwrap().into());
                }
                assert!(request.starts_with("POST /hook/?code=hidden HTTP/1.1"), "{request}");
                assert!(
                    request.contains("authorization: Bearer t\r\n")
                        && request.contains("content-length: 3\r\n")
                );
                stream
                    .write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").as_bytes())
                    .await
                    .unwrap();
            }
        };
        let post = async {
            assert_eq!(client.post(&[1], "").await, Ok(()));
            assert_eq!(
                client.post(&[1], "").await,
                Err(WebhookError::Redirect(StatusCode::TEMPORARY_REDIRECT))
            );
            assert_eq!(client.post(&[1], "").await, Err(WebhookError::Status(StatusCode::BAD_GATEWAY)));
        };
        tokio::join!(serve, post);
    }
}
