//! Runs a simulated client's request on a gateway, which may be down, crash or time out.

use super::world::{RunningGateway, World};
use hayloft_gateway::data::DomainError;
use std::time::Duration;

/// A client gives up on a request after this long, as HTTP clients do.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs `work` as a task of a gateway, and aborts it after [`REQUEST_TIMEOUT`] plus `extra_time`.
pub(super) async fn call_gateway<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    world: &World,
    gateway: usize,
    extra_time: Duration,
    work: impl FnOnce(RunningGateway) -> F,
) -> Result<T, Failure> {
    let Some(daemon) = world.running_gateway(gateway) else {
        tokio::time::sleep(Duration::from_millis(20)).await;
        return Err(Failure::Down);
    };
    let (done, result) = tokio::sync::oneshot::channel();
    let work = Box::pin(work(daemon.clone()));
    let task = daemon.env.spawn("request", async move {
        // A client that timed out has dropped the receiver.
        let _ = done.send(work.await);
    });
    match tokio::time::timeout(REQUEST_TIMEOUT + extra_time, result).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(_)) => Err(Failure::Lost),
        Err(_) => {
            task.abort();
            Err(Failure::Lost)
        }
    }
}

/// Why a request gave no result.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The gateway is down: nothing was sent.
    Down,
    /// The gateway crashed meanwhile, or did not answer in time.
    Lost,
    Domain(DomainError),
}

impl Failure {
    /// Whether a write was never sent, or was refused for lack of space. Neither may ever take effect.
    pub(super) fn is_not_written(&self) -> bool {
        matches!(self, Self::Down | Self::Domain(DomainError::NoSpace { .. } | DomainError::SpoolFull { .. }))
    }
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
