//! How a simulated client's request can fail.

use hayloft_gateway::data::DomainError;

/// Why a request gave no result.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The gateway is down: nothing was sent.
    Down,
    /// The gateway crashed meanwhile, or did not answer in time.
    Lost,
    Domain(DomainError),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Down => write!(f, "gateway is down"),
            Self::Lost => write!(f, "no answer"),
            Self::Domain(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for Failure {}
