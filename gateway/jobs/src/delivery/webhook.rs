//! Sends one message to a webhook, in the webhook's format. Events and alerts both use it.

use super::throttle::{Throttle, Throttles};
use futures::StreamExt as _;
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{Webhook, WebhookFormat};
use hayloft_common::terminal::printable_lines;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::client::{Client, ClientError, Remote};
use hayloft_gateway_http::date;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use serde::Serialize;
use serde_json::json;
use std::fmt;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout from the start of a request to its response headers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits on reading a response body (for its error text, and to reuse the connection). Exceeding either closes the connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_DRAIN: usize = 64 << 10;
/// The body of an error response is truncated to this many characters.
const MAX_EXPLANATION: usize = 300;
/// A segment of a URL's path that is this long may be a credential by itself.
const MIN_SECRET_SEGMENT: usize = 12;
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
    #[error(transparent)]
    Status(ErrorResponse),
}

/// A response with a 4xx or 5xx status. Only the alternate format (`{:#}`) shows its body, which may repeat an object's key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ErrorResponse {
    status: StatusCode,
    explanation: String,
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the webhook responded with {}", self.status)?;
        if f.alternate() && !self.explanation.is_empty() {
            write!(f, ": {}", self.explanation)?;
        }
        Ok(())
    }
}

impl WebhookError {
    pub fn is_rate_limit(&self) -> bool {
        matches!(self, Self::Status(response) if response.status == StatusCode::TOO_MANY_REQUESTS)
    }

    /// Whether the message itself may be the cause. This includes 500, which receivers often return for a message they cannot parse.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self, Self::Status(response) if !matches!(response.status.as_u16(), 401 | 407 | 408 | 429 | 501..))
    }
}

/// How push services present a message.
#[derive(Clone, Copy, Debug)]
pub struct Heading {
    pub title: &'static str,
    pub ntfy_priority: &'static str,
    pub ntfy_tags: &'static str,
    pub gotify_priority: u8,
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
    throttle: Throttle,
    env: Env,
    /// Credentials to redact from error responses, because error pages often echo the request.
    secrets: Vec<String>,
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
            let mut value = HeaderValue::from_bytes(format!("{scheme}{token}").as_bytes())
                .map_err(|_| invalid("the token contains a control character"))?;
            value.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, value);
        }
        let (throttle, secrets) =
            (Throttles::default().of(env, webhook), secrets(&path, webhook.token.as_deref()));
        Ok(Self {
            client,
            remote,
            path,
            headers,
            format: webhook.format,
            throttle,
            env: env.clone(),
            secrets,
        })
    }

    /// Reports the receiver's rate limit to `throttle`. The caller is responsible for waiting out any pause.
    #[must_use]
    pub fn with_throttle(self, throttle: Throttle) -> Self {
        Self { throttle, ..self }
    }

    /// Whether the format is human-readable text rather than S3 event JSON.
    pub(super) fn is_chat(&self) -> bool {
        self.format != WebhookFormat::S3
    }

    /// Sends `json` if the format is `s3`, and `text` otherwise. Any 2xx status is a success.
    pub async fn post(&self, json: &(impl Serialize + Sync), text: &str) -> Result<(), WebhookError> {
        self.post_with(json, text, None).await
    }

    /// Like [`WebhookClient::post`], with a heading for the formats that have one.
    pub async fn post_with(
        &self,
        json: &(impl Serialize + Sync),
        text: &str,
        heading: Option<Heading>,
    ) -> Result<(), WebhookError> {
        let body = body(self.format, json, text, heading).map_err(invalid)?;
        let mut request = Request::new(ResponseBody::Full(body.into()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.path.clone();
        *request.headers_mut() = self.headers.clone();
        // Other receivers get none of ntfy's headers, because `Priority` has another meaning in HTTP.
        if let Some(heading) = heading.filter(|_| self.format == WebhookFormat::Text) {
            for (name, value) in
                [("title", heading.title), ("priority", heading.ntfy_priority), ("tags", heading.ntfy_tags)]
            {
                request.headers_mut().insert(name, HeaderValue::from_static(value));
            }
        }
        let response = timeout(REQUEST_TIMEOUT, self.client.send(&self.remote, request)).await;
        let response = response.map_err(|_| WebhookError::Timeout)??;
        let status = response.status();
        match requested_pause(status, response.headers(), self.env.wall_millis() / 1000) {
            None if status != StatusCode::TOO_MANY_REQUESTS => self.throttle.record_unthrottled(),
            requested => self.throttle.pause(requested),
        }
        let (mut chunks, mut body) = (response.into_body(), Vec::new());
        let drain = async {
            while body.len() <= MAX_DRAIN
                && let Some(Ok(chunk)) = chunks.next().await
            {
                body.extend_from_slice(&chunk);
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, drain).await;
        match status {
            _ if status.is_success() => Ok(()),
            _ if status.is_redirection() => Err(WebhookError::Redirect(status)),
            _ => Err(WebhookError::Status(ErrorResponse {
                status,
                explanation: explanation(&body, &self.secrets),
            })),
        }
    }
}

/// The pause that a response requests: `Retry-After` on a failure, or Discord's `X-RateLimit-Reset-After` once its limit is used up.
fn requested_pause(status: StatusCode, headers: &HeaderMap, now_secs: u64) -> Option<Duration> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let retry_after = text("retry-after").filter(|_| !status.is_success());
    let reset_after = text("x-ratelimit-reset-after").filter(|_| text("x-ratelimit-remaining") == Some("0"));
    date::parse_retry_after(retry_after.or(reset_after)?, now_secs)
}

/// The parts of a request that may be credentials, longest first.
fn secrets(url: &Uri, token: Option<&str>) -> Vec<String> {
    let segments = url.path().split('/').filter(|segment| segment.len() >= MIN_SECRET_SEGMENT);
    let values = url
        .query()
        .unwrap_or_default()
        .split('&')
        .map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
    let token = token.and_then(|token| token.split_whitespace().next_back());
    let all = segments.chain(values).chain(token).chain([url.path()]);
    let mut secrets: Vec<String> = all.filter(|text| text.len() > 1).map(str::to_owned).collect();
    secrets.sort_by_key(|text| std::cmp::Reverse(text.len()));
    secrets
}

/// The start of a response's body, as one printable line.
fn explanation(body: &[u8], secrets: &[String]) -> String {
    let text = secrets
        .iter()
        .fold(String::from_utf8_lossy(body).into_owned(), |text, secret| text.replace(secret, "…"));
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join(" ").chars().take(MAX_EXPLANATION).collect()
}

/// Mattermost ignores `mrkdwn`, and only a code span disables its mentions and links. A backtick in the text would end the span.
fn without_markdown(text: &str) -> String {
    if !text.contains(['@', '[', '*', '~']) {
        return text.to_owned();
    }
    let span =
        |line: &str| if line.is_empty() { String::new() } else { format!("`{}`", line.replace('`', "'")) };
    text.lines().map(span).collect::<Vec<_>>().join("\n")
}

/// Builds the request body. Chat markup in `text` is escaped, because an object key could otherwise inject mentions or disguised links.
fn body(
    format: WebhookFormat,
    json: &impl Serialize,
    text: &str,
    heading: Option<Heading>,
) -> serde_json::Result<Vec<u8>> {
    let text = &*printable_lines(text);
    match format {
        WebhookFormat::S3 => serde_json::to_vec(json),
        WebhookFormat::Text => Ok(text.into()),
        WebhookFormat::Gotify => serde_json::to_vec(&match heading {
            Some(heading) => {
                json!({"message": text, "title": heading.title, "priority": heading.gotify_priority})
            }
            None => json!({"message": text}),
        }),
        WebhookFormat::Slack => {
            let text = without_markdown(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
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
    fn chat_formats_escape_markup_and_disable_mentions() {
        let sent = |format, text: &str| {
            serde_json::from_slice::<Value>(&body(format, &(), text, None).unwrap()).unwrap()
        };
        assert_eq!(sent(WebhookFormat::Slack, "<!here> & co")["text"], "&lt;!here&gt; &amp; co");
        assert_eq!(sent(WebhookFormat::Slack, "a`\n` @all [b](c)")["text"], "`a'`\n`' @all [b](c)`");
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
            let error = client.post(&[1], "").await.unwrap_err();
            assert!(error.to_string().ends_with("502 Bad Gateway") && !error.is_rejection());
        };
        tokio::join!(serve, post);
    }

    #[test]
    fn an_explanation_is_one_short_line_without_secrets() {
        let secrets = secrets(&Uri::from_static("/message?token=hidden"), Some("Basic sesame"));
        let text = explanation(b"POST /message?token=hidden\r\n\x1b sesame: no message", &secrets);
        assert_eq!(text, "POST …?token=… …: no message");
        assert_eq!(explanation(&[0xff; 5000], &secrets).chars().count(), MAX_EXPLANATION);
    }

    #[test]
    fn a_success_asks_for_a_pause_only_if_it_exhausts_the_limit() {
        let pause = |status, remaining| {
            let headers = [
                ("retry-after", "7"),
                ("x-ratelimit-reset-after", "1.5"),
                ("x-ratelimit-remaining", remaining),
            ];
            let headers = headers
                .into_iter()
                .map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
            requested_pause(status, &headers.collect(), 0).map(|pause| pause.as_millis())
        };
        assert_eq!([pause(StatusCode::OK, "1"), pause(StatusCode::OK, "0")], [None, Some(1500)]);
        assert_eq!(pause(StatusCode::SERVICE_UNAVAILABLE, "1"), Some(7000));
    }
}
