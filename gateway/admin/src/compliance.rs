//! Keeps an admin token from giving up the last copy of data in a cluster that has had `COMPLIANCE` retention (`common/docs/data-safety.md`).
//!
//! The question arises when partitions cannot be read, so the answer is no row: every storage node records it by itself.

use crate::health::locked;
use crate::{Admin, AdminError, AdminResult, Call};
use futures::future::join_all;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::schema::setting::ObjectLock;
use hayloft_common::schema::setting::number::{OBJECT_LOCK, REMOVAL};
use hayloft_common::schema::{RetentionMode, SettingsRow};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::control::cached_settings::read_record;
use hayloft_gateway_data::{DomainError, Gateway};
use hayloft_proto::admin::Endpoint;
use hayloft_proto::message::operate::SyncCompliance;
use hayloft_proto::roster::consent;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::timeout;

const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request searches the versions before it assumes that one has the retention.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
const SYNC_INTERVAL: Duration = Duration::from_mins(10);
pub(crate) const AT_STAKE: &str = "this could give up the last copy of versions under COMPLIANCE retention";

impl Admin {
    /// Fails unless the owner has signed the call, or no retention is at stake. For calls that would give up data.
    pub(crate) async fn require_owner(&self, endpoint: Endpoint, call: &Call) -> AdminResult<()> {
        if self.has_consent(endpoint, call) || !self.may_have_compliance().await {
            return Ok(());
        }
        Err(self.needs_owner(call, AT_STAKE))
    }

    /// Whether the owner has signed the call.
    pub(crate) fn has_consent(&self, endpoint: Endpoint, call: &Call) -> bool {
        let request =
            consent::Request { endpoint: endpoint.name(), node: call.query.get("node"), body: &call.body };
        let consent = call.query.get("consent").and_then(|text| hex::decode(text).ok());
        consent.is_some_and(|consent| request.has_consent(self.trust(), &consent, self.monitor.now_ms()))
    }

    /// The refusal of a call that lacks the owner's signature. `at_stake` says why it needs one.
    pub(crate) fn needs_owner(&self, call: &Call, at_stake: &str) -> AdminError {
        let (code, credential) = match self.trust().roster() {
            Some(_) => ("NeedsRecoveryKey", "recovery key"),
            None => ("NeedsClusterSecret", "secret"),
        };
        let reason = if call.query.has("consent") {
            format!("that is not this cluster's {credential}, or this machine's clock is over 15 minutes off")
        } else {
            format!("{at_stake}. Only the `hayloft` command with the cluster's {credential} can do that")
        };
        AdminError::conflict(code, format!("nothing was changed, because {reason}"))
    }

    /// Whether `node` may have a last copy, also if concurrent removals succeed. Each records its node before it reads the others', so
    /// that at least one sees both. Errors count as yes.
    pub(crate) async fn conflicts_with_removals(&self, node: NodeId) -> bool {
        let (control, id) = (&self.gateway.control, BucketId(self.gateway.env().random_bytes()));
        let all = async {
            control.set_record(id, REMOVAL, &node).await?;
            control.all_settings().await
        };
        let is_safe = all.await.is_ok_and(|all| {
            let facts = self.monitor.facts();
            let recorded = all.iter().filter_map(|row| read_record::<NodeId>(row, REMOVAL));
            !facts.needs_any(
                &recorded
                    .filter(|other| facts.layout.has_role(*other))
                    .chain([node])
                    .collect::<BTreeSet<_>>(),
            )
        });
        if !is_safe && let Err(error) = control.set_setting(id, REMOVAL, None).await {
            tracing::warn!(%error, "cannot withdraw a refused removal; later ones may need the recovery key");
        }
        !is_safe
    }

    /// A bucket with Object Lock counts if its versions cannot be searched.
    pub(crate) async fn may_have_compliance(&self) -> bool {
        if self.sync_compliance().await {
            return true;
        }
        let Ok(Ok(settings)) = timeout(RPC_TIMEOUT, self.gateway.control.all_settings()).await else {
            return false;
        };
        !matches!(timeout(SEARCH_TIMEOUT, self.search_compliance(&settings)).await, Ok(Ok(false)))
    }

    /// Exchanges with the reachable nodes whether the retention was ever used, and returns that.
    pub(crate) async fn sync_compliance(&self) -> bool {
        let (cluster, known) = (self.membership.cluster(), &self.gateway.control.has_compliance);
        let message = SyncCompliance { is_used: known.get() };
        let nodes = cluster.layout().storage_nodes();
        let replies =
            join_all(nodes.into_iter().map(|node| cluster.request(node, &message, RPC_TIMEOUT))).await;
        if !message.is_used && replies.iter().any(|reply| matches!(reply, Ok(true))) {
            known.set(true);
        }
        known.get()
    }

    /// Finds retention that no node has recorded, such as that of an earlier release.
    async fn search_compliance(&self, settings: &[SettingsRow]) -> AdminResult<bool> {
        for row in settings {
            let Some(lock) = read_record::<ObjectLock>(row, OBJECT_LOCK) else { continue };
            let shards = match self.gateway.control.bucket_row(row.bucket).await {
                Err(DomainError::NoSuchBucket { .. }) => continue,
                bucket => bucket?.index_shards,
            };
            let count = locked::count(self.membership.cluster(), row.bucket, shards, 0);
            if lock.retention(0).is_some_and(|default| default.mode == RetentionMode::Compliance)
                || count.await.map_err(|error| AdminError::unavailable(error.to_string()))?.has_compliance
            {
                self.gateway.control.has_compliance.set(true);
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Tells all nodes about the retention while they are up, including those that join later.
pub struct Compliance {
    admin: Arc<Admin>,
    has_searched: AtomicBool,
    has_told: AtomicBool,
}

impl Compliance {
    pub(crate) const NAME: &str = "compliance";

    pub fn new(admin: Arc<Admin>) -> Self {
        Self { admin, has_searched: false.into(), has_told: false.into() }
    }
}

impl Worker<Gateway> for Compliance {
    type Error = AdminError;

    fn name(&self) -> &'static str {
        Self::NAME
    }

    async fn wakeup(&self, gateway: &Gateway) {
        gateway
            .control
            .has_compliance
            .wait_for(|is_used| *is_used && !self.has_told.load(Ordering::Relaxed))
            .await;
    }

    async fn step(&self, gateway: &Arc<Gateway>, _: &Report) -> AdminResult<Next> {
        self.has_told.store(gateway.control.has_compliance.get(), Ordering::Relaxed);
        if !self.admin.sync_compliance().await && !self.has_searched.load(Ordering::Relaxed) {
            let search = async { self.admin.search_compliance(&gateway.control.all_settings().await?).await };
            if let Err(error) = search.await {
                // Usual before the first layout, and beside nodes of release 0.4.
                tracing::debug!(%error, "cannot search for COMPLIANCE retention yet");
                return Ok(Next::After(RETRY_INTERVAL));
            }
            self.has_searched.store(true, Ordering::Relaxed);
        }
        Ok(Next::After(SYNC_INTERVAL))
    }
}
