//! Gathers the facts for the health model: the nodes' reports, the size of the buckets, and the state of their feeds.

use super::acceptance::Accepted;
use super::encryption::readmitted;
use super::facts::{EncryptionFacts, Facts, NodeFacts, Split};
use super::loss::LossSearch;
use super::model::assess;
use super::replacements::pending_replacements;
use super::spool_trend::SpoolTrend;
use super::survey::Survey;
use super::usage::Usage;
use crate::announce::Announcer;
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::id::NodeId;
use hayloft_common::installation::Installation;
use hayloft_common::layout::Loss;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::setting::Targets;
use hayloft_common::schema::setting::number::ACCEPTED_WARNINGS;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::control::cached_settings::read_record;
use hayloft_gateway_data::{BucketCounters, DomainError, Gateway};
use hayloft_gateway_http::tls::Tls;
use hayloft_gateway_jobs::reseal::Resealer;
use hayloft_proto::admin::{ClusterHealth, HealthStatus, StoredData};
use hayloft_proto::error::RpcError;
use hayloft_proto::membership::Membership;
use hayloft_proto::message::membership::{NodeReport, PeerInfo, ReadReport};
use hayloft_proto::message::operate::WorkerInfo;
use hayloft_proto::roster::{MemberRole, Roster, RosterMember};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The timeout of a node's report.
const REPORT_DEADLINE: Duration = Duration::from_secs(3);
/// How long an assessment is cached. Computing one visits every partition, and unauthenticated clients can request it at `/health`.
const HEALTH_CACHE_TTL: Duration = Duration::from_secs(1);
/// The poll interval while nothing changes and no request asks for the health.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How long the nodes are polled at the full rate after a change or a request. It covers the usual scrape interval.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(20);
/// The minimum pause between bucket usage refreshes, as a multiple of the last refresh's duration.
const COUNT_THROTTLE_FACTOR: u32 = 50;
/// How long metrics scrapes reuse the bucket usage totals, because scrapes are frequent and continuous.
const METRICS_USAGE_TTL: Duration = Duration::from_mins(1);
/// How long metrics scrapes reuse the status of the change feeds.
const METRICS_FEED_STATUS_TTL: Duration = Duration::from_secs(10);
/// How long a request waits for fresh bucket usage or feed status before it uses the previous values.
const REFRESH_WAIT: Duration = Duration::from_millis(800);

pub struct Monitor {
    pub(super) membership: Arc<Membership>,
    gateway: Arc<Gateway>,
    tls: Option<Arc<Tls>>,
    resealer: Option<Arc<Resealer>>,
    survey: Arc<Survey>,
    loss: Arc<LossSearch>,
    usage: Usage,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    polls: BTreeMap<NodeId, Poll>,
    polled_at: Option<Duration>,
    /// The time until which the background task polls on every iteration.
    fast_poll_until: Duration,
    summary: Option<ClusterSummary>,
    recovery_key_file: Option<PathBuf>,
    announcer: Option<Arc<Announcer>>,
    stopped_gateways: BTreeSet<String>,
    secret_gateway_zones: BTreeSet<Option<String>>,
    pool_peers: BTreeSet<(String, Vec<String>)>,
    is_s3_gated: bool,
    wants_traffic: bool,
    accepted: Accepted,
    cached_health: Option<(Duration, ClusterHealth)>,
    stored: Option<StoredData>,
    /// The earliest time of the next bucket usage refresh; `Duration::MAX` while a refresh is running.
    next_count: Duration,
    counted_at: Option<Duration>,
    /// Per node, the time of the last rejected row that `--readmit` made acceptable. It is cached here because the key state keeps no
    /// record of a finished readmission.
    readmitted: BTreeMap<NodeId, Duration>,
}

/// A change in any of these fields suggests that the nodes' reports are changing too.
#[derive(PartialEq, Eq)]
struct ClusterSummary {
    epoch: u64,
    /// Each node with its incarnation, and whether it is connected.
    nodes: Vec<(NodeId, u64, bool)>,
    status: HealthStatus,
    problems: usize,
}

/// The latest request to a node.
#[derive(Default)]
struct Poll {
    requested_at: Duration,
    answered: bool,
    report: Option<Arc<NodeReport>>,
    spool_trend: Option<SpoolTrend>,
}

impl Monitor {
    pub fn new(
        membership: Arc<Membership>,
        gateway: Arc<Gateway>,
        tls: Option<Arc<Tls>>,
        resealer: Option<Arc<Resealer>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            usage: Usage::new(membership.cluster().clone(), gateway.clone()),
            membership,
            gateway,
            tls,
            resealer,
            survey: Arc::default(),
            loss: Arc::default(),
            state: Mutex::default(),
        })
    }

    /// Sets the path of the local recovery key file. The health report has a warning while that file exists.
    pub fn watch_recovery_key(&self, file: Option<PathBuf>) {
        self.state.lock().recovery_key_file = file;
    }

    /// Enables gateway liveness checks: a gateway counts as running only while it announces itself.
    pub fn watch_gateways(&self, announcer: Arc<Announcer>) {
        self.state.lock().announcer = Some(announcer);
    }

    /// Whether the gateway's supervisor keeps the S3 port closed, because it is still creating keys and buckets.
    pub fn is_s3_gated(&self) -> bool {
        self.state.lock().is_s3_gated
    }

    /// Whether the client ports are open, and the gateway is not stopping.
    pub(super) fn wants_traffic(&self) -> bool {
        self.state.lock().wants_traffic
    }

    pub fn set_wants_traffic(&self, wants_traffic: bool) {
        self.state.lock().wants_traffic = wants_traffic;
    }

    pub fn set_s3_gated(&self, is_s3_gated: bool) {
        self.state.lock().is_s3_gated = is_s3_gated;
    }

    /// Assesses the health from the latest reports, without waiting for any node. Also enables fast polling, so that later requests see
    /// fresh reports.
    pub fn health(&self) -> ClusterHealth {
        self.state.lock().fast_poll_until = self.now() + FAST_POLL_PERIOD;
        self.last_health()
    }

    /// As [`Monitor::health`], for background tasks: it causes no polls.
    pub fn last_health(&self) -> ClusterHealth {
        let now = self.now();
        if let Some((at, health)) = &self.state.lock().cached_health
            && now.saturating_sub(*at) < HEALTH_CACHE_TTL
        {
            return health.clone();
        }
        let facts = self.facts();
        self.find_loss(&facts);
        let health = assess(&facts);
        self.state.lock().cached_health = Some((now, health.clone()));
        health
    }

    /// The health from fresh reports, because an operator relies on it before stopping the next node.
    pub async fn current_health(self: &Arc<Self>) -> ClusterHealth {
        // The previous bucket usage totals are used if a refresh times out or is not due yet.
        let counted = tokio::time::timeout(REFRESH_WAIT, self.start_usage_refresh());
        let surveyed = tokio::time::timeout(REFRESH_WAIT, self.start_survey(Duration::ZERO));
        let _ =
            futures::future::join4(self.poll_nodes(), counted, surveyed, self.refresh_acceptances()).await;
        let _ = tokio::time::timeout(REFRESH_WAIT, self.find_loss(&self.facts())).await;
        assess(&self.facts())
    }

    fn find_loss(&self, facts: &Facts) -> oneshot::Receiver<()> {
        let can_search = self.gateway.control.require(Capability::RecentlyDeleted).is_ok();
        let reports = facts.reports_by_node().filter(|_| can_search);
        let deletions =
            reports.filter_map(|(id, report)| Some((id, report.evidence.as_ref()?.mass_deletion?.id)));
        self.loss.start((self.membership.cluster(), &self.gateway), deletions.collect(), self.now_ms())
    }

    /// Reads which warnings the operator has accepted, and whether the latest review is confirmed.
    pub(crate) async fn read_acceptances(&self) -> Result<(), DomainError> {
        let control = &self.gateway.control;
        let (settings, _) =
            futures::try_join!(control.read_settings(Targets::BUCKET), control.unfinished_review())?;
        let mut state = self.state.lock();
        (state.accepted, state.cached_health) =
            (read_record(&settings.row, ACCEPTED_WARNINGS).unwrap_or_default(), None);
        Ok(())
    }

    /// Without a quorum, the last result stays in use.
    pub(crate) async fn refresh_acceptances(&self) {
        if !self.membership.cluster().layout().is_empty()
            && let Ok(Err(error)) = tokio::time::timeout(REPORT_DEADLINE, self.read_acceptances()).await
        {
            tracing::debug!(%error, "cannot read the accepted warnings");
        }
    }

    /// Asks every node for its report.
    #[boxed]
    pub async fn poll_nodes(&self) {
        let requested_at = self.now();
        self.state.lock().polled_at = Some(requested_at);
        let poll = |id: NodeId| async move {
            let report = self.fetch_report(id).await.ok();
            let mut state = self.state.lock();
            state.cached_health = None;
            let last = state.polls.entry(id).or_default();
            // Polls can overlap, so ignore this result if a newer poll has already finished.
            if last.requested_at <= requested_at {
                (last.requested_at, last.answered) = (requested_at, report.is_some());
                if let Some(report) = &report {
                    self.membership.cluster().free_space().record(id, report.accepted_bytes());
                    let spool = report.shares.as_ref().and_then(|shares| shares.spool.as_ref());
                    last.spool_trend =
                        spool.map(|spool| SpoolTrend::observe(last.spool_trend, requested_at, spool.used));
                }
                last.report = report.map(Arc::new).or(last.report.take());
            }
        };
        let reports = futures::future::join_all(self.node_ids().into_iter().map(poll));
        futures::future::join(reports, self.poll_gateways()).await;
    }

    async fn poll_gateways(&self) {
        let Some(announcer) = self.state.lock().announcer.clone() else { return };
        let roster = self.membership.cluster().pool().trust().roster();
        let is_pool = |id| roster.as_ref().is_some_and(|roster| roster.is_pool(id));
        let mut unannounced: BTreeMap<NodeId, String> = roster
            .iter()
            .flat_map(|roster| roster.gateways())
            .filter(|member| member.id != announcer.id() || is_pool(member.id))
            .map(|member| (member.id, member.name.clone()))
            .collect();
        let accepts_secret = roster.as_ref().is_none_or(|roster| !roster.is_secret_retired());
        let (mut zones, mut pool_peers) = (BTreeSet::new(), BTreeSet::new());
        if accepts_secret || !unannounced.is_empty() {
            let gateways = announcer.gateways(false).await;
            if !gateways.is_cluster_wide {
                return;
            }
            for running in gateways.running() {
                unannounced.remove(&running.id);
                let pool = roster.as_ref().and_then(|roster| roster.member(running.id));
                pool_peers.extend(
                    pool.filter(|_| is_pool(running.id)).map(|pool| (pool.name.clone(), running.start_peers)),
                );
                if is_pool(running.id)
                    || accepts_secret
                        && roster.as_ref().is_none_or(|roster| roster.member(running.id).is_none())
                {
                    zones.insert(running.zone);
                }
            }
        }
        let mut state = self.state.lock();
        state.pool_peers = pool_peers;
        (state.stopped_gateways, state.secret_gateway_zones, state.cached_health) =
            (unannounced.into_values().collect(), zones, None);
    }

    /// Asks every node for its report, unless that was done within `max_age`.
    pub async fn poll_nodes_if_older(&self, max_age: Duration) {
        let polled_at = self.state.lock().polled_at;
        if polled_at.is_none_or(|at| self.now().saturating_sub(at) >= max_age) {
            self.poll_nodes().await;
            // Only then can an acceptance through another gateway matter, so the disks of a quiet cluster are not read.
            if self.last_health().alerting_warnings().next().is_some() {
                self.refresh_acceptances().await;
            }
        }
    }

    /// One iteration of the background task: polls the nodes, at a reduced rate while nothing changes and no health requests arrive.
    #[boxed]
    pub async fn poll_nodes_if_due(&self) {
        self.poll_nodes_unless_idle(Duration::ZERO).await;
    }

    /// As [`Monitor::poll_nodes_if_older`], but at the reduced rate in an idle cluster.
    pub(crate) async fn poll_nodes_unless_idle(&self, max_age: Duration) {
        let (cluster, health, now) = (self.membership.cluster(), self.last_health(), self.now());
        let node = |info: PeerInfo| (info.id, info.incarnation, cluster.pool().peer_stats(info.id).connected);
        let summary = Some(ClusterSummary {
            epoch: cluster.layout().epoch,
            nodes: self.membership.peers().into_iter().map(node).collect(),
            status: health.status,
            problems: health.problems.len(),
        });
        let is_fast_polling = {
            let mut state = self.state.lock();
            if state.summary != summary {
                (state.summary, state.fast_poll_until) = (summary, now + FAST_POLL_PERIOD);
            }
            now < state.fast_poll_until
        };
        self.poll_nodes_if_older(if is_fast_polling { max_age } else { IDLE_POLL_INTERVAL }).await;
    }

    /// Polls the nodes, and returns a function that evaluates [`Facts::loss_without`] on their fresh reports.
    pub async fn losses(&self) -> impl FnOnce(&BTreeSet<NodeId>) -> Loss + use<> {
        self.poll_nodes().await;
        let facts = self.facts();
        move |abandoned| facts.loss_without(abandoned)
    }

    /// Names this gateway's machine. The roster's name is preferred, because a container's `hostname` is random.
    pub(crate) fn own_machine(&self, hostname: &str) -> String {
        let pool = self.membership.cluster().pool();
        match pool.trust().roster().as_ref().and_then(|roster| roster.member(pool.local_id())) {
            Some(member) if pool.trust().is_pool() => format!("{hostname} (pool {})", member.name),
            Some(member) => member.name.clone(),
            None => hostname.to_owned(),
        }
    }

    /// The cluster's time.
    pub fn now_ms(&self) -> u64 {
        self.membership.cluster().env().wall_millis().saturating_add_signed(self.membership.clock_offset_ms())
    }

    pub fn facts(&self) -> Facts {
        let (cluster, clocks) = (self.membership.cluster(), self.membership.clocks());
        let (ids, peers) = (self.node_ids(), self.membership.peers());
        let now_ms = self.now_ms();
        let expires = self.tls.as_ref().and_then(|tls| tls.expires_secs());
        let unavailable =
            Capability::ALL.iter().filter_map(|capability| cluster.require(*capability).err()).collect();
        let (roster, staged) = (cluster.pool().trust().roster(), self.membership.staged());
        let members: BTreeMap<NodeId, _> = roster
            .iter()
            .flat_map(|roster| roster.members().chain(roster.removed_members()))
            .map(|member| (member.id, member))
            .collect();
        let own_machine = members.get(&cluster.pool().local_id()).map(|member| &member.name);
        let encryption = self.encryption_facts(roster.as_deref());
        let roster_accepting_secret = roster.as_ref().filter(|roster| !roster.is_secret_retired());
        let is_recovering = cluster.pool().trust().secret().is_none()
            && roster_accepting_secret.is_some_and(|roster| roster.entries().len() == 1);
        let gateways =
            roster.iter().flat_map(|roster| roster.gateways().filter(|member| !roster.is_pool(member.id)));
        let state = self.state.lock();
        let node = |id: NodeId| {
            let (member, stats) = (members.get(&id), cluster.pool().peer_stats(id));
            let (info, poll) = (peers.iter().find(|info| info.id == id), state.polls.get(&id));
            let report =
                poll.filter(|poll| stats.connected && poll.answered).and_then(|poll| poll.report.as_ref());
            let split = report.and_then(|report| Split::of(cluster.layout().epoch, report.status.epoch));
            let facts = NodeFacts {
                hostname: info.map(|info| info.hostname.clone()),
                address: info.and_then(|info| info.addresses.first().cloned()),
                machine: member.map(|member| member.name.clone()),
                bridge_only: member.is_some_and(|member| member.role == MemberRole::Bridge),
                removed: roster.as_ref().is_some_and(|roster| roster.is_removed(id)),
                is_colocated: own_machine
                    .zip(member)
                    .map_or(stats.is_colocated, |(own, member)| *own == member.name),
                via: cluster.pool().bridge_to(id),
                is_punched: cluster.pool().is_punched(id),
                connected: stats.connected && split.is_none(),
                split,
                dial_error: cluster.pool().dial_error(id),
                refusal: cluster.pool().refusal(id),
                answered: poll.is_some_and(|poll| poll.answered),
                report: poll.and_then(|poll| poll.report.clone()),
                clock_ahead_ms: clocks.get(&id).copied().unwrap_or(0),
                spool_trend: poll.and_then(|poll| poll.spool_trend),
            };
            (id, facts)
        };
        let layout = cluster.layout();
        Facts {
            replacements: roster.as_ref().map_or_default(|roster| pending_replacements(roster, &layout)),
            layout,
            staged,
            is_converting: roster_accepting_secret.is_some() && !is_recovering,
            is_recovering,
            mode: cluster.consistency_mode(),
            nodes: ids.into_iter().map(node).collect(),
            certificate_secs_left: expires.map(|secs| secs.wrapping_sub(now_ms / 1000).cast_signed()),
            certificate_renewal: self.tls.as_ref().map_or_default(|tls| tls.renewal()),
            stored: state.stored,
            unavailable,
            encryption,
            feeds: self.survey.feeds(),
            lifecycle_lags: self.survey.lifecycle_lags(),
            has_recovery_key: state.recovery_key_file.as_deref().is_some_and(Path::exists),
            loss: self.loss.loss(),
            setting_warnings: hayloft_common::warnings::current(),
            has_open_review: self.gateway.control.has_open_review(),
            is_revoked: cluster.pool().trust().is_removed(),
            accepted: state.accepted.clone(),
            gateway_machines: gateways.map(|member| (member.name.clone(), member.zone.clone())).collect(),
            choices: cluster.pool().trust().choices(),
            is_time_disputed: self.membership.is_time_disputed(),
            workers: WorkerInfo::list(self.gateway.workers(), self.now()),
            stopped_gateways: state.stopped_gateways.clone(),
            secret_gateway_zones: state.secret_gateway_zones.clone(),
            pool_peers: state.pool_peers.clone(),
            installation: Installation::of_daemon(),
        }
    }

    fn encryption_facts(&self, roster: Option<&Roster>) -> EncryptionFacts {
        let Some(roster) = roster else { return EncryptionFacts::default() };
        let (cluster, name) = (self.membership.cluster(), |member: &RosterMember| member.name.clone());
        let (keys, rejections) = (roster.key_state(), cluster.rejections());
        let readmitted = {
            let mut state = self.state.lock();
            state.readmitted.extend(readmitted(keys, &rejections));
            state.readmitted.clone()
        };
        EncryptionFacts {
            keys,
            lacks_keys: cluster.keys().is_err(),
            gateways_without_key: roster.gateways_without_key().map(name).collect(),
            removed_gateways_with_key: roster.removed_gateways_with_key().map(name).collect(),
            progress: self.resealer.as_ref().map_or_default(|resealer| resealer.progress()),
            rejections,
            readmitted,
            now: self.now(),
        }
    }

    /// Makes a blocked encryption of existing data retry now, for example after the operator has removed the cause.
    pub fn recheck_encryption(&self) {
        if let Some(resealer) = &self.resealer {
            resealer.check_now();
        }
    }

    /// Refreshes the change feeds' status in the background, unless that was done within `max_age`.
    pub fn survey_feeds(&self, max_age: Duration) {
        self.start_survey(max_age);
    }

    fn start_survey(&self, max_age: Duration) -> oneshot::Receiver<()> {
        let cluster = self.membership.cluster();
        if cluster.layout().is_empty() {
            return oneshot::channel().1;
        }
        self.survey.start(cluster.env(), &self.gateway, self.now_ms(), max_age)
    }

    /// Refreshes stale bucket usage totals and feed status in the background, for the next metrics scrape.
    pub fn refresh_for_metrics(self: &Arc<Self>) {
        self.survey_feeds(METRICS_FEED_STATUS_TTL);
        let counted_at = self.state.lock().counted_at;
        if counted_at.is_none_or(|at| self.now().saturating_sub(at) >= METRICS_USAGE_TTL) {
            self.start_usage_refresh();
        }
    }

    /// Refreshes the bucket usage totals in the background, if due. The receiver resolves on completion, or at once if nothing was started.
    ///
    /// The totals are refreshed only on demand, so that the disks of an unmonitored cluster can spin down.
    fn start_usage_refresh(self: &Arc<Self>) -> oneshot::Receiver<()> {
        let (done, counted) = oneshot::channel();
        let (cluster, started) = (self.membership.cluster(), self.now());
        let mut state = self.state.lock();
        if started < state.next_count || cluster.layout().is_empty() {
            return counted;
        }
        state.next_count = Duration::MAX;
        drop(state);
        let this = self.clone();
        cluster.env().spawn("count the buckets", async move {
            let result = this.count().await;
            let pause = match result {
                Ok(_) => this.now().saturating_sub(started) * COUNT_THROTTLE_FACTOR,
                Err(error) => {
                    tracing::debug!(%error, "the buckets could not be counted");
                    Duration::ZERO
                }
            };
            this.state.lock().next_count = this.now() + pause;
            // The caller may have stopped waiting.
            let _ = done.send(());
        });
        counted
    }

    /// Sums the usage counters of all buckets, and caches the totals.
    pub async fn count(&self) -> Result<StoredData, DomainError> {
        let stored = self.usage.total(self.now_ms()).await?;
        let mut state = self.state.lock();
        (state.stored, state.counted_at, state.cached_health) = (Some(stored), Some(self.now()), None);
        Ok(stored)
    }

    /// A bucket's counters, and its locked bytes if they are known.
    pub(crate) async fn bucket_usage(
        &self,
        row: &BucketRow,
    ) -> Result<(BucketCounters, Option<u64>), DomainError> {
        self.usage.of(row, self.now_ms()).await
    }

    fn now(&self) -> Duration {
        self.membership.cluster().env().now()
    }

    fn node_ids(&self) -> BTreeSet<NodeId> {
        let known = self.membership.peers().into_iter().map(|peer| peer.id);
        let cluster = self.membership.cluster();
        let roster = cluster.pool().trust().roster();
        let members = roster.iter().flat_map(|roster| roster.members());
        let joined = members.filter(|member| member.role != MemberRole::Gateway).map(|member| member.id);
        known.chain(joined).chain(cluster.layout().storage_nodes()).collect()
    }

    async fn fetch_report(&self, id: NodeId) -> Result<NodeReport, RpcError> {
        self.membership.cluster().request(id, &ReadReport {}, REPORT_DEADLINE).await
    }
}
