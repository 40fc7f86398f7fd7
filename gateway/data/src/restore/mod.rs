//! Browses and restores buckets as recovery points have them (`common/docs/restore.md`). The rules for objects are in `objects::restore`.

mod browse;
mod bucket;
mod items;

pub use crate::objects::restore::{Job, PastBucket};

use crate::control::Control;
use crate::error::DomainResult;
use crate::items::Items;
use crate::objects::Objects;
use crate::objects::types::{Restore, Restored};
use crate::overlay::Overlay;
use crate::store::points::Points;
use crate::store::read_only::ReadOnlyStore;
use hayloft_common::boxed;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The cluster at an earlier time.
pub struct Past {
    pub points: Arc<Points>,
    /// Reads from the points.
    objects: Objects,
    present: Objects,
    overlay: Overlay,
    control: Arc<Control>,
    items: Arc<Items>,
}

/// Where a restore continues.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Position {
    Objects { after: Option<String> },
    Items { partition_key: String, sort_key: String },
}

impl Past {
    pub(crate) fn new(
        points: Points,
        present: Objects,
        overlay: Overlay,
        control: Arc<Control>,
        items: Arc<Items>,
    ) -> Self {
        let points = Arc::new(points);
        let store = ReadOnlyStore { source: points.clone(), quorum_store: present.rows.store.clone() };
        Self { points, objects: present.over(Arc::new(store)), present, overlay, control, items }
    }

    /// Restores one batch of objects or of K2V items, and returns where to continue.
    #[boxed]
    pub async fn restore(
        &self,
        job: &Job<'_>,
        position: &Position,
    ) -> DomainResult<(Restored, Option<Position>)> {
        for bucket in job.source.into_iter().chain(job.destination) {
            self.overlay.check_restorable(bucket).await?;
        }
        let after = match position {
            Position::Objects { after } => after.clone(),
            Position::Items { partition_key, sort_key } => {
                return self.restore_items(job, partition_key, sort_key).await;
            }
        };
        let restore = &Restore { after, ..job.restore.clone() };
        let mut restored = self.present.restore_batch(&Job { restore, ..*job }).await?;
        let next = match restored.next.take() {
            // If this check fails, the next batch reports that, so that the error does not hide this one's changes.
            None if matches!(self.has_items(job).await, Ok(false)) => None,
            None => Some(Position::Items { partition_key: restore.prefix.clone(), sort_key: String::new() }),
            after => Some(Position::Objects { after }),
        };
        Ok((restored, next))
    }
}
