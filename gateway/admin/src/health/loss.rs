//! Finds the bucket, the folder and the time of a mass deletion that nodes report. They know only its size.

use hayloft_common::id::NodeId;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_data::restore::Loss;
use hayloft_gateway_data::store::points::Points;
use hayloft_proto::cluster::Cluster;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

const RETRY_DELAY: Duration = Duration::from_mins(1);

/// Searches once for each set of reported deletions, because a search reads all points, and so wakes the disks.
#[derive(Default)]
pub(super) struct LossSearch(Mutex<State>);

#[derive(Default)]
struct State {
    deletions: Vec<(NodeId, u64)>,
    loss: Option<Loss>,
    /// The earliest start of the next search; `Duration::MAX` while one runs.
    next: Duration,
}

impl State {
    /// A restore deletes the attack's data, which starts another search. That finds nothing, but the advice on freeing the space still
    /// needs the time of the attack.
    fn record(&mut self, deletions: Vec<(NodeId, u64)>, found: Option<Loss>, since_ms: u64) {
        let earlier = self.loss.take().filter(|loss| loss.first_ms >= since_ms);
        *self = Self { deletions, loss: found.or(earlier), next: Duration::ZERO };
    }
}

impl LossSearch {
    pub(super) fn loss(&self) -> Option<Loss> {
        let state = self.0.lock();
        state.loss.clone().filter(|_| !state.deletions.is_empty())
    }

    /// The receiver resolves when the search ends, or at once if none was started.
    pub(super) fn start(
        self: &Arc<Self>,
        (cluster, gateway): (&Arc<Cluster>, &Arc<Gateway>),
        deletions: Vec<(NodeId, u64)>,
        now_ms: u64,
    ) -> oneshot::Receiver<()> {
        let ((done, searched), mut state) = (oneshot::channel(), self.0.lock());
        if deletions.is_empty() {
            state.deletions.clear();
        }
        if deletions.iter().all(|deletion| state.deletions.contains(deletion))
            || cluster.env().now() < state.next
        {
            return searched;
        }
        state.next = Duration::MAX;
        drop(state);
        let (this, gateway, cluster) = (self.clone(), gateway.clone(), cluster.clone());
        cluster.env().clone().spawn("find a mass deletion", async move {
            let past = gateway.past(Points::choose(&cluster, u64::MAX, None, None).await);
            let since_ms = now_ms.saturating_sub(past.points.interval_ms().saturating_mul(2));
            let result = past.largest_loss(since_ms).await;
            let mut state = this.0.lock();
            match result {
                Ok(loss) => state.record(deletions, loss, since_ms),
                Err(error) => {
                    tracing::debug!(%error, "cannot find the objects of a mass deletion");
                    state.next = cluster.env().now() + RETRY_DELAY;
                }
            }
            // The caller may have stopped waiting.
            let _ = done.send(());
        });
        searched
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_loss_is_remembered_while_a_search_would_cover_its_time() {
        let loss =
            Loss { bucket: "photos".into(), folder: String::new(), first_ms: 50, is_overwritten: true };
        let (search, node) = (LossSearch::default(), NodeId([1; 32]));
        let after = |id, found, since_ms| {
            search.0.lock().record(vec![(node, id)], found, since_ms);
            search.loss()
        };
        assert_eq!(after(1, Some(loss.clone()), 0), Some(loss.clone()));
        assert_eq!(after(2, None, 10), Some(loss));
        assert_eq!(after(3, None, 60), None);
    }
}
