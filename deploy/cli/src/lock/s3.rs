//! A lock's object in S3, which is read with GET and replaced with a conditional PUT.
//!
//! Nothing is retried here, so the caller learns for each write whether it succeeded, failed or has an unknown outcome.

use super::holder::{LockError, Object, PutOutcome};
use super::state::{LockState, Observed, Precondition};
use crate::http::HttpError;
use crate::s3::{S3Object, S3Response, describe, error_code_and_message, is_transient};
use hyper::StatusCode;

/// Classifies the failure of a request that changed nothing. A wrong certificate or scheme must not be retried forever.
fn transport_error(error: HttpError) -> LockError {
    let text = error.to_string();
    if error.is_transient() { LockError::Unavailable(text) } else { LockError::Refused(text) }
}

/// Classifies a response that is neither a success nor a failed condition.
fn status_error(status: StatusCode, body: &[u8]) -> LockError {
    let text = describe(status, body);
    if is_transient(status) { LockError::Unavailable(text) } else { LockError::Refused(text) }
}

/// The state in the response to a GET.
fn state_of((status, etag, body): S3Response) -> Result<Option<Observed>, LockError> {
    match status {
        StatusCode::OK => {
            let etag = etag.ok_or_else(|| LockError::Unavailable("the response has no ETag".into()))?;
            Ok(Some(Observed { etag, state: LockState::parse(&body)? }))
        }
        StatusCode::NOT_FOUND if error_code_and_message(&body).0 == "NoSuchKey" => Ok(None),
        status => Err(status_error(status, &body)),
    }
}

impl Object for S3Object {
    async fn get(&self) -> Result<Option<Observed>, LockError> {
        state_of(self.send("GET", None, Vec::new()).await.map_err(transport_error)?)
    }

    async fn wait(&self, known: &Observed, seconds: u64) -> Result<Option<Observed>, LockError> {
        match self.get_changed(&known.etag, seconds).await.map_err(transport_error)? {
            (StatusCode::NOT_MODIFIED, ..) => Ok(Some(known.clone())),
            response => state_of(response),
        }
    }

    async fn put(&self, precondition: &Precondition, state: &LockState) -> Result<PutOutcome, LockError> {
        let condition = match precondition {
            Precondition::Absent => ("if-none-match", "*"),
            Precondition::Etag(etag) => ("if-match", etag.as_str()),
        };
        let body = serde_json::to_vec(state).map_err(|e| LockError::Refused(e.to_string()))?;
        let (status, etag, body) = match self.send("PUT", Some(condition), body).await {
            Ok(response) => response,
            Err(error) if error.may_have_been_sent() => return Ok(PutOutcome::Unknown(error.to_string())),
            Err(error) => return Err(transport_error(error)),
        };
        match (status, etag) {
            (StatusCode::OK, Some(etag)) => Ok(PutOutcome::Written(etag)),
            (StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT, _) => Ok(PutOutcome::Refused),
            (StatusCode::NOT_FOUND, _) if error_code_and_message(&body).0 == "NoSuchKey" => {
                Ok(PutOutcome::Refused)
            }
            (status, _) => match status_error(status, &body) {
                LockError::Unavailable(reason) => Ok(PutOutcome::Unknown(reason)),
                error => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::Access;
    use hayloft_common::config::Secret;
    use hayloft_common::env::Env;
    use hayloft_proto::http::signer::Credentials;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    fn access(endpoint: &str) -> Access {
        Access {
            endpoint: endpoint.into(),
            credentials: Credentials {
                region: "r".into(),
                access_key: "k".into(),
                secret_key: Secret::new("s"),
            },
        }
    }

    /// Runs `operation` against a server that answers one request with `response`. Returns its result, and the request it sent.
    async fn with_mock_server<T>(
        response: &str,
        operation: impl AsyncFnOnce(S3Object) -> Result<T, LockError>,
    ) -> (Result<T, LockError>, String) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let access = access(&format!("http://{}", listener.local_addr().unwrap()));
        let location = ("locks", "a b/c");
        let object = S3Object::new(Env::real(), access, None, location, Duration::from_secs(10)).unwrap();
        let serve = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = String::new();
            while !(received.ends_with('}') || received.starts_with("GET") && received.ends_with("\r\n\r\n"))
            {
                let mut buffer = [0; 4096];
                let n = stream.read(&mut buffer).await.unwrap();
                received.push_str(&String::from_utf8_lossy(&buffer[..n]));
            }
            stream.write_all(response.as_bytes()).await.unwrap();
            received
        };
        tokio::join!(operation(object), serve)
    }

    fn response(status: &str, headers: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn get_returns_the_lock_or_none_if_missing() {
        let state = LockState::held(3, "t", "me", Duration::from_secs(9));
        let body = serde_json::to_string(&state).unwrap();
        let (observed, request) =
            with_mock_server(&response("200 OK", "etag: \"e\"\r\n", &body), async |object| {
                object.get().await
            })
            .await;
        assert_eq!(observed.unwrap(), Some(Observed { etag: "\"e\"".into(), state }));
        assert!(request.starts_with("GET /locks/a%20b/c HTTP/1.1\r\n"), "{request}");
        let missing = response("404 Not Found", "", "<Error><Code>NoSuchKey</Code></Error>");
        assert_eq!(with_mock_server(&missing, async |object| object.get().await).await.0.unwrap(), None);
        let no_bucket = response("404 Not Found", "", "<Error><Code>NoSuchBucket</Code></Error>");
        let error = with_mock_server(&no_bucket, async |object| object.get().await).await.0.unwrap_err();
        assert!(matches!(error, LockError::Refused(text) if text.contains("NoSuchBucket")));
    }

    #[tokio::test]
    async fn a_wait_is_a_conditional_read_and_304_means_unchanged() {
        let known =
            Observed { etag: "\"e\"".into(), state: LockState::held(3, "t", "me", Duration::from_secs(9)) };
        let (observed, request) = with_mock_server(&response("304 Not Modified", "", ""), async |object| {
            object.wait(&known, 7).await
        })
        .await;
        assert_eq!(observed.unwrap(), Some(known));
        assert!(
            request.contains("if-none-match: \"e\"\r\n") && request.contains("x-hayloft-wait: 7\r\n"),
            "{request}"
        );
    }

    #[tokio::test]
    async fn put_classifies_responses_by_outcome() {
        let state = LockState::held(3, "t", "me", Duration::from_secs(9));
        let put = async |response: String, precondition: Precondition| {
            with_mock_server(&response, async |object| object.put(&precondition, &state).await).await
        };
        let etag = Precondition::Etag("\"old\"".into());
        let (outcome, request) = put(response("200 OK", "etag: \"n\"\r\n", ""), etag.clone()).await;
        assert_eq!(outcome.unwrap(), PutOutcome::Written("\"n\"".into()));
        assert!(request.contains("if-match: \"old\"\r\n"), "{request}");
        let (outcome, request) = put(response("412 Precondition Failed", "", ""), Precondition::Absent).await;
        assert_eq!(outcome.unwrap(), PutOutcome::Refused);
        assert!(request.contains("if-none-match: *\r\n"), "{request}");
        assert_eq!(put(response("409 Conflict", "", ""), etag.clone()).await.0.unwrap(), PutOutcome::Refused);
        for unknown in [response("503 Slow Down", "", ""), response("500 Oops", "", ""), String::new()] {
            assert!(matches!(put(unknown, etag.clone()).await.0.unwrap(), PutOutcome::Unknown(_)));
        }
        let error = put(response("403 Forbidden", "", ""), etag.clone()).await.0.unwrap_err();
        assert!(matches!(error, LockError::Refused(_)));
        let error = put(response("501 Not Implemented", "", ""), etag).await.0.unwrap_err();
        assert!(matches!(error, LockError::Refused(_)));
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        for (endpoint, is_valid) in [
            ("http://h:1", true),
            ("https://h/", true),
            ("h:1", false),
            ("http://h/x", false),
            ("ftp://h", false),
        ] {
            let result =
                S3Object::new(Env::real(), access(endpoint), None, ("b", "k"), Duration::from_secs(1));
            assert_eq!(result.is_ok(), is_valid, "{endpoint}");
        }
    }
}
