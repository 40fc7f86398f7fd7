//! ACME errors, worded for the log and for `hayloft status`.

use instant_acme::Problem;
use std::path::PathBuf;

/// Text from the CA is truncated to this many characters.
const MAX_TEXT: usize = 600;

/// Why no certificate could be obtained or stored.
#[derive(Debug, thiserror::Error)]
pub enum AcmeError {
    #[error("`s3_api.{key}`: {reason}")]
    Config { key: &'static str, reason: String },
    #[error(
        "cannot {action} {path}: {reason}. Check that the gateway's user can write to `s3_api.acme_state_dir`, and that its disk has free space"
    )]
    State { action: &'static str, path: PathBuf, reason: std::io::Error },
    #[error("{path} is damaged: {reason}. Restore or delete the file")]
    Damaged { path: PathBuf, reason: String },
    #[error("cannot use the pool's certificate store in the cluster: {0}. See `hayloft status`")]
    Shared(String),
    #[error("the CA is unavailable: {0}")]
    Unavailable(String),
    #[error("the CA rejected the nonces that it issued. Check the CA's status")]
    BadNonce,
    #[error("a rate limit of the CA is reached: {0}")]
    RateLimited(String),
    #[error(
        "the CA could not validate {name}: {reason}. Check that the name's A and AAAA records point to this gateway, and that TCP port 443 \
         reaches its S3 port with no TLS proxy in between"
    )]
    Validation { name: String, reason: String },
    #[error(
        "the CA does not offer the TLS-ALPN-01 challenge for {0}. Use another CA, or another ACME client and `tls_cert`"
    )]
    NoChallenge(String),
    #[error("the CA refused the request: {0}. Check the `acme_` keys in the gateway's configuration")]
    Refused(String),
    #[error("the CA's response cannot be used: {0}. Check `s3_api.acme_directory`")]
    Protocol(String),
    #[error("the CA's certificate has already expired by the cluster's time. Check the clocks")]
    AlreadyExpired,
    #[error("cannot create a key or a certificate request: {0}")]
    Key(#[from] rcgen::Error),
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("the gateway is shutting down")]
    Stopping(#[from] hayloft_common::env::Dropped),
}

impl From<instant_acme::Error> for AcmeError {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) => match kind(&problem) {
                "badNonce" => Self::BadNonce,
                "rateLimited" => Self::RateLimited(describe(&problem)),
                "serverInternal" => Self::Unavailable(describe(&problem)),
                _ => Self::Refused(describe(&problem)),
            },
            // The transport's errors come back in this variant.
            instant_acme::Error::Other(other) => match other.downcast::<Self>() {
                Ok(own) => *own,
                Err(other) => Self::Protocol(printable(&other.to_string())),
            },
            other => Self::Protocol(printable(&other.to_string())),
        }
    }
}

fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().unwrap_or("unknown error").trim_start_matches("urn:ietf:params:acme:error:")
}

/// The CA's own explanation.
pub(super) fn describe(problem: &Problem) -> String {
    let details = problem.subproblems.iter().map(|subproblem| &subproblem.detail);
    let details: Vec<_> = [&problem.detail].into_iter().chain(details).filter_map(Option::as_deref).collect();
    printable(format!("{} ({})", details.join("; "), kind(problem)).trim())
}

/// Sanitizes text from the network for one line of a log or terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(MAX_TEXT).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn error(kind: &str, detail: &str) -> AcmeError {
        let problem = json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail});
        instant_acme::Error::Api(serde_json::from_value(problem).unwrap()).into()
    }

    #[test]
    fn problems_are_classified_by_type() {
        assert!(matches!(error("badNonce", ""), AcmeError::BadNonce));
        assert!(matches!(error("rateLimited", ""), AcmeError::RateLimited(_)));
        assert!(matches!(error("serverInternal", ""), AcmeError::Unavailable(_)));
        assert!(matches!(error("caa", "no"), AcmeError::Refused(text) if text == "no (caa)"));
    }

    #[test]
    fn text_from_the_ca_is_short_and_has_no_control_characters() {
        let text = error("malformed", &"a\n\u{1b}[2J".repeat(1000)).to_string();
        assert!(text.len() < 2 * MAX_TEXT && !text.contains(char::is_control), "{text}");
    }
}
