//! Has the nodes keep their present state as a recovery point, before a command destroys something.

use super::error::to_store_error;
use super::points::{Points, describe_node};
use super::read_only::Source as _;
use super::row_bytes;
use crate::error::{DomainError, DomainResult};
use futures::future::join_all;
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::layout::Partition;
use hayloft_common::schema::{Row, placement_hash_of};
use hayloft_common::stamp::{RestoreId, RestoreMark};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::point::{EnsurePoint, point_before};
use hayloft_proto::message::table::ReadRow;
use hayloft_proto::quorum::space;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::OnceCell;

const MAX_CLOCK_WAIT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("no recovery point could be taken ({0})")]
pub struct NoPoint(String);

/// Returns the time of the last of the points. Fails unless every partition is in one.
pub async fn ensure_point(cluster: &Cluster, request: EnsurePoint) -> Result<u64, NoPoint> {
    let active = cluster.layout();
    let layout = active.read_layout();
    let call = |node| async move { (node, cluster.request(node, &request, CALL_DEADLINE).await) };
    let calls: Vec<_> =
        layout.storage_nodes().iter().copied().filter(|node| !layout.is_witness(*node)).map(call).collect();
    let (mut taken, mut failure) = (BTreeMap::new(), "there is no layout".to_owned());
    for (node, reply) in join_all(calls).await {
        let reason = match reply {
            Ok(point) => {
                taken.insert(node, point.taken_ms);
                continue;
            }
            Err(RpcError::Remote { code: RemoteCode::Unsupported, .. }) => {
                "it runs release 0.4 or earlier".to_owned()
            }
            Err(RpcError::Remote { message, .. }) => message,
            Err(error) => error.to_string(),
        };
        failure = format!("{}: {reason}", describe_node(cluster, node));
    }
    let is_covered = |number| {
        layout
            .nodes_of(Partition(number as u16))
            .is_ok_and(|nodes| nodes.iter().any(|node| taken.contains_key(node)))
    };
    taken.values().copied().max().filter(|_| (0..layout.partitions()).all(is_covered)).ok_or(NoPoint(failure))
}

/// What lets a restore be undone: the marks of its writes, and a point that is taken before the first of them.
pub struct Undo {
    /// Has the cluster's time, which dates versions.
    env: Env,
    cluster: Arc<Cluster>,
    /// `None` while the cluster has members that cannot name a point after it.
    id: Option<RestoreId>,
    point: OnceCell<Result<u64, NoPoint>>,
    /// Writes that destroy nothing take no point.
    is_lazy: bool,
    reader: OnceCell<Points>,
    newer_writes: AtomicU64,
}

impl Undo {
    /// `earlier` is the [`Undo::outcome`] of the previous batch.
    pub fn new(env: Env, cluster: Arc<Cluster>, earlier: Option<Result<u64, NoPoint>>) -> Self {
        let (point, reader) = (OnceCell::new_with(earlier), OnceCell::new());
        Self { env, cluster, id: None, is_lazy: false, point, reader, newer_writes: 0.into() }
    }

    #[must_use]
    pub fn with_id(self, id: Option<RestoreId>) -> Self {
        Self { id, ..self }
    }

    /// For a restore whose caller undoes it by its marks, and never by returning to its time.
    #[must_use]
    pub fn lazy_if(self, is_lazy: bool) -> Self {
        Self { is_lazy, ..self }
    }

    /// `None` if no point was needed.
    pub fn outcome(&self) -> Option<Result<u64, NoPoint>> {
        self.point.get().cloned()
    }

    /// How many objects and items were left alone, because the point lacks their last write.
    pub fn newer_writes(&self) -> u64 {
        self.newer_writes.load(Relaxed)
    }

    pub(crate) fn record_newer_write(&self) {
        self.newer_writes.fetch_add(1, Relaxed);
    }

    /// A restore without an ID still marks its writes, so that full nodes admit them.
    pub(crate) fn mark(&self, replaces: bool) -> RestoreMark {
        RestoreMark { id: self.id.unwrap_or(RestoreId::new(0)), replaces }
    }

    /// Takes the point, unless the nodes would refuse a write like `sample`: a point retains whatever is deleted to make space. Without a
    /// point, only writes that destroy nothing may proceed.
    pub(crate) async fn prepare<R: Row>(&self, is_destructive: bool, sample: &R) -> DomainResult<()> {
        if self.is_lazy && !is_destructive {
            return Ok(());
        }
        let take = || async {
            let placement = placement_hash_of(&sample.partition_key());
            space::check(&self.cluster, &placement, &[row_bytes(sample)]).await.map_err(to_store_error)?;
            let request = self.id.map_or(EnsurePoint::BeforeRestore, EnsurePoint::Before);
            let taken = ensure_point(&self.cluster, request).await;
            // The restore's versions must be dated after the point, even if a node's clock is slightly ahead.
            let lead_ms =
                taken.as_ref().map_or(0, |ms| ms.saturating_add(1).saturating_sub(self.env.wall_millis()));
            tokio::time::sleep(Duration::from_millis(lead_ms).min(MAX_CLOCK_WAIT)).await;
            Ok::<_, DomainError>(taken)
        };
        match self.point.get_or_try_init(take).await? {
            Err(error) if is_destructive => Err(DomainError::invalid_argument(format!(
                "its present content would be lost for good, because {error}. Delete it first, or restore into another bucket"
            ))),
            _ => Ok(()),
        }
    }

    /// A row as an undo would find it.
    pub(crate) async fn read<R: Row>(&self, request: ReadRow) -> DomainResult<Option<R>> {
        let Some(Ok(taken_ms)) = self.outcome() else { return Ok(None) };
        let pinned = self.id.map(|id| [point_before(id)]);
        let choose = || Points::choose(&self.cluster, taken_ms, pinned.as_ref().map(|ids| &ids[..]), None);
        let mut merged = None::<R>;
        for reply in self.reader.get_or_init(choose).await.read_row(request).await? {
            let Some(bytes) = reply.row else { continue };
            let row =
                codec::decode(&bytes).map_err(|error| DomainError::Damaged { detail: error.to_string() })?;
            match &mut merged {
                Some(merged) => merged.merge(&row),
                None => merged = Some(row),
            }
        }
        Ok(merged)
    }
}
