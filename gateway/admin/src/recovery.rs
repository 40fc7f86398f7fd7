//! The admin endpoints for replacing a disk, and for recovery points: point-in-time snapshots that each storage node retains for disaster recovery.
//! The gateway only relays each request; every node validates and executes it independently.

use super::operate::{DEADLINE, SNAPSHOT_DEADLINE};
use super::{Admin, AdminError, AdminResult, Call};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    AcceptDisk, NodeRecoveryPoints, PerNode, RecoveryPointInfo, ReleaseRecoveryPoints, ReleasedRecoveryPoints,
};
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::recovery::{
    EnablePoints, ReadRecovery, RecoveryPoint, RecoveryStatus, ReleasePoints, TakePoint,
};
use hayloft_proto::message::{self, Message};
use hayloft_proto::roster::MemberRole;
use std::time::Duration;

impl Admin {
    pub(super) async fn list_recovery_points(&self, call: &Call) -> AdminResult<PerNode<NodeRecoveryPoints>> {
        self.call_recovery(call, ReadRecovery {}, DEADLINE, |status| {
            status_to_api(&status, self.monitor.now_ms())
        })
        .await
    }

    pub(super) async fn enable_recovery_points(&self, call: &Call) -> AdminResult<PerNode<()>> {
        self.call_recovery(call, EnablePoints {}, SNAPSHOT_DEADLINE, |()| ()).await
    }

    pub(super) async fn create_recovery_point(&self, call: &Call) -> AdminResult<PerNode<RecoveryPointInfo>> {
        let mut taken = self
            .call_recovery(call, TakePoint {}, SNAPSHOT_DEADLINE, |point| point_to_api(&point, None))
            .await?;
        if !taken.success.is_empty() {
            // A spare node has no data, so its refusal does not make the others' points incomplete.
            let layout = self.membership.cluster().layout();
            taken.error.retain(|node, _| layout.has_role(*node));
        }
        Ok(taken)
    }

    pub(super) async fn release_recovery_points(
        &self,
        call: &Call,
    ) -> AdminResult<PerNode<ReleasedRecoveryPoints>> {
        let ReleaseRecoveryPoints { order } = call.json()?;
        let order = BASE64
            .decode(order)
            .ok()
            .and_then(|bytes| message::decode::<ReleasePoints>(ReleasePoints::NAME, &bytes).ok());
        let order = order.ok_or_else(|| {
            AdminError::bad_request("`order` is malformed: use `hayloft recovery-points release`")
        })?;
        let released = self
            .call_recovery(call, order, SNAPSHOT_DEADLINE, |count| ReleasedRecoveryPoints { count })
            .await?;
        call.record_counts([("released", released.success.values().map(|node| node.count as u64).sum())]);
        Ok(released)
    }

    pub(super) async fn accept_disk(&self, call: &Call) -> AdminResult<PerNode<()>> {
        let AcceptDisk { path } = call.json()?;
        let describe = |error| match error {
            RpcError::Remote { code: RemoteCode::Unsupported, .. } => {
                "it runs release 0.4 or earlier: use `hayloft storage accept-disk` on its machine".to_owned()
            }
            error => describe_rpc_error(error),
        };
        Ok(self
            .call_each(self.nodes(call)?, message::operate::AcceptDisk { path }, DEADLINE, |reply| {
                reply.map_err(describe)
            })
            .await)
    }

    /// Sends `message` to the nodes that the request selects. Bridges (members that only relay traffic) are skipped, because they
    /// hold no data.
    async fn call_recovery<M: Message, T>(
        &self,
        call: &Call,
        message: M,
        deadline: Duration,
        convert: impl Fn(M::Reply) -> T,
    ) -> AdminResult<PerNode<T>> {
        let mut nodes = self.nodes(call)?;
        nodes.retain(|node| self.trust().role_of(*node) != Ok(Some(MemberRole::Bridge)));
        Ok(self
            .call_each(nodes, message, deadline, |reply| reply.map(&convert).map_err(describe_rpc_error))
            .await)
    }
}

fn describe_rpc_error(error: RpcError) -> String {
    match error {
        RpcError::Remote { message, .. } => message,
        RpcError::Unreachable { reason, .. } => {
            format!("it is down or unreachable ({reason}): repeat this when it is back")
        }
        other => other.to_string(),
    }
}

fn status_to_api(status: &RecoveryStatus, now_ms: u64) -> NodeRecoveryPoints {
    let to_api = |point: &RecoveryPoint| {
        let aged_ms = point.aged_ms.filter(|_| !status.is_frozen);
        let info =
            point_to_api(point, aged_ms.map(|aged| status.retention_of(point).saturating_sub(aged) / 1000));
        RecoveryPointInfo { is_damaged: status.damaged_points.contains(&point.id), ..info }
    };
    NodeRecoveryPoints {
        summary: status.summary(now_ms),
        interval_secs: status.interval_ms / 1000,
        retention_secs: status.retention_ms / 1000,
        points: status.points.iter().map(to_api).collect(),
    }
}

fn point_to_api(point: &RecoveryPoint, expires_in_secs: Option<u64>) -> RecoveryPointInfo {
    RecoveryPointInfo {
        id: format!("{:016x}", point.id),
        taken: date::iso(point.taken_ms),
        is_daily: point.is_daily,
        is_hourly: point.is_hourly,
        expires_in_secs,
        retained_bytes: point.retained_bytes,
        is_damaged: false,
    }
}
