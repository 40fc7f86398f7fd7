//! Browses and restores buckets as recovery points have them (`common/docs/restore.md`). The rules for objects are in `objects::restore`.

mod access;
mod browse;
mod bucket;
mod deleted;
mod items;
mod missing;

pub use crate::objects::restore::{Job, PastBucket};
pub use deleted::{FormerBucket, Loss, Searched};
pub use missing::Search;

use crate::control::Control;
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::objects::Objects;
use crate::objects::types::{Restore, Restored};
use crate::overlay::Overlay;
use crate::store::points::Points;
use crate::store::read_only::ReadOnlyStore;
use futures::FutureExt as _;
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
}

/// Where a restore continues.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Position {
    Objects {
        after: Option<String>,
    },
    Items {
        partition_key: String,
        sort_key: String,
    },
    /// In the nth query of a [`Search`].
    Deleted {
        query: usize,
        from: Vec<u8>,
    },
}

impl Past {
    pub(crate) fn new(points: Points, present: Objects, overlay: Overlay, control: Arc<Control>) -> Self {
        let points = Arc::new(points);
        let store = ReadOnlyStore { source: points.clone(), quorum_store: present.rows.store.clone() };
        Self { points, objects: present.over(Arc::new(store)), present, overlay, control }
    }

    /// Fails unless the quotas of `bucket` allow the [growth](Restored::growth) of a whole restore.
    #[boxed]
    pub async fn check_quota(&self, bucket: &Bucket, [objects, bytes]: [i64; 2]) -> DomainResult<()> {
        let added = [objects.max(0), bytes.max(0), 0];
        self.control.admit(bucket, added, || async move { Ok(added) }.boxed()).await.map(drop)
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
            Position::Deleted { .. } => {
                return Err(DomainError::invalid_argument("the cursor belongs to another restore"));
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
