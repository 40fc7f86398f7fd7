//! Loads and saves the use of keys and buckets.

use crate::activity::Ledger;
use crate::workers::Background;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How long counts stay unsaved on a node that only serves reads.
const MAX_UNSAVED: Duration = Duration::from_hours(12);

/// Loads the counts before any gateway can report, and saves them from then on.
pub(super) fn start(background: Background) -> Arc<Background> {
    match Ledger::load(&*background.node.rows.engine) {
        Ok(ledger) => *background.activity.lock() = ledger,
        Err(error) => tracing::warn!(%error, "the counts of keys and buckets start over"),
    }
    let shared = Arc::new(background);
    let background = shared.clone();
    background.node.env.clone().spawn("save activity", async move {
        loop {
            background.has_activity.notified().await;
            let mut waited = Duration::ZERO;
            while waited < MAX_UNSAVED && background.activity.lock().has_unsaved() {
                let writes = background.row_writes();
                tokio::time::sleep(CHECK_INTERVAL).await;
                waited += CHECK_INTERVAL;
                if background.row_writes() != writes {
                    break;
                }
            }
            // Deletions need what is left of a full disk, so the counts then wait for space or for the node's stop.
            if background.node.metadata_allowance() > 0 {
                save(&background).await;
            }
        }
    });
    shared
}

pub(super) async fn save(background: &Background) {
    let batch = background.activity.lock().take_unsaved();
    if !batch.is_empty()
        && let Err(error) = background.node.rows.blocking(|rows| Ok(rows.engine.commit(batch, true)?)).await
    {
        tracing::warn!(%error, "cannot store the latest counts of keys and buckets");
    }
}
