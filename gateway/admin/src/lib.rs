//! The admin API, version 2, which the `hayloft` command and consoles call.
//!
//! Its types are in `proto::admin`. Every response with status 400 or above has a JSON error body. It is the only API that deals with nodes,
//! through [`crate::layout_changes`] and the membership; keys and buckets go through `data`.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

mod accept;
mod access;
mod action;
mod activity;
mod activity_counter;
mod alerts;
mod announce;
mod audit;
mod bandwidth;
mod buckets;
mod changes;
mod check;
mod cluster;
mod compliance;
pub mod console;
mod delegation;
mod encryption;
mod events;
mod feeds;
pub mod health;
mod history;
mod keys;
mod layout;
pub mod layout_changes;
mod machines;
pub mod minio;
mod node;
mod objects;
mod operate;
mod origins;
mod overview;
mod plan;
mod recovery;
mod restore;
mod search;
mod state;
mod strict;
mod targets;
mod tokens;
mod trusts;
mod watch;

use crate::health::readiness;
use crate::layout_changes::{ApplyError, LayoutManager};
use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use hayloft_common::config::{GatewayAdmin, Secret};
use hayloft_common::telemetry::metric::{CONTENT_TYPE, Metrics};
use hayloft_gateway_data::{DomainError, EventState, Gateway};
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::observe::Endpoint as EndpointName;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo};
use hayloft_gateway_http::tls::Tls;
use hayloft_proto::admin::{Endpoint, ErrorBody, openapi};
use hayloft_proto::membership::Membership;
use hayloft_proto::membership::layout_consensus::AgreeError;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub(crate) use state::AdminCaller;
use std::sync::{Arc, LazyLock};

/// Longest request body, in bytes.
const MAX_BODY: usize = 1 << 20;
const MAX_NAME: usize = 1024;

/// The OpenAPI document. It is built once, because unauthenticated clients can request it.
static OPENAPI: LazyLock<Bytes> = LazyLock::new(|| openapi::document().to_string().into());

/// The admin port of a gateway.
pub struct Admin {
    pub gateway: Arc<Gateway>,
    pub membership: Arc<Membership>,
    pub layout: LayoutManager,
    pub metrics: Arc<Metrics>,
    pub region: String,
    pub access: ArcSwap<Access>,
    /// The TLS state of the client ports.
    pub tls: Option<Arc<Tls>>,
    pub domains: Domains,
    pub monitor: Arc<health::Monitor>,
    pub announcer: Arc<Announcer>,
}

pub use activity_counter::ActivityCounter;
pub use alerts::Alerts;
pub use announce::Announcer;
pub use compliance::Compliance;
pub use layout::BlockedChanges;
pub use machines::replace::Replacements;
pub use state::Domains;

/// The configured tokens. They can change while the gateway runs.
#[derive(Clone, Default)]
pub struct Access {
    pub admin_token: Option<Secret>,
    pub metrics_token: Option<Secret>,
    pub metrics_require_token: bool,
}

impl From<&GatewayAdmin> for Access {
    fn from(config: &GatewayAdmin) -> Self {
        Self {
            admin_token: config.admin_token().cloned(),
            metrics_token: config.metrics_token().cloned(),
            metrics_require_token: config.metrics_require_token,
        }
    }
}

/// A failed request: the status, a machine-readable code and a message.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct AdminError {
    status: StatusCode,
    code: &'static str,
    message: String,
    /// The location of the error within a submitted document, such as a bucket policy.
    location: Option<String>,
}

type AdminResult<T> = Result<T, AdminError>;

impl AdminError {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), location: None }
    }

    fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "InvalidRequest", message)
    }

    fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "Forbidden", message)
    }

    fn conflict(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, code, message)
    }

    fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
    }

    /// Whether a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        self.status.is_server_error()
    }

    fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message)
    }

    fn not_found(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }
}

impl From<DomainError> for AdminError {
    fn from(error: DomainError) -> Self {
        use DomainError as E;
        let (status, code) = match &error {
            E::NoSuchKeyId { .. } => (StatusCode::NOT_FOUND, "NoSuchAccessKey"),
            E::NoSuchBucket { .. } => (StatusCode::NOT_FOUND, "NoSuchBucket"),
            E::KeyExists { .. } => (StatusCode::CONFLICT, "KeyAlreadyExists"),
            // Reword these errors, because the `data` layer's messages refer to bucket ownership, which does not apply to an operator.
            E::BucketAlreadyExists { name } | E::BucketAlreadyOwnedByYou { name } => {
                let text = format!("a bucket named `{name}` already exists: use it, or choose another name");
                return Self::conflict("BucketAlreadyExists", text);
            }
            E::BucketState { .. } | E::Locked { .. } => (StatusCode::CONFLICT, "Conflict"),
            E::QuotaExceeded { .. } => (StatusCode::CONFLICT, "QuotaExceeded"),
            E::BucketNotEmpty { .. } => (StatusCode::BAD_REQUEST, "BucketNotEmpty"),
            E::InvalidBucketName { .. } => (StatusCode::BAD_REQUEST, "InvalidBucketName"),
            E::LastAlias { .. } | E::InvalidArgument { .. } => (StatusCode::BAD_REQUEST, "InvalidRequest"),
            E::UpgradeRequired(_) | E::CodingDisabled => (StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
            E::Unavailable { .. }
            | E::Origin { .. }
            | E::NoSpace { .. }
            | E::SpoolFull { .. }
            | E::NoReachableCopy { .. }
            | E::Overloaded { .. }
            | E::Contention
            | E::AmbiguousConflict => (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "InternalError"),
        };
        Self::new(status, code, error.to_string())
    }
}

impl From<delegation::Escalation> for AdminError {
    fn from(error: delegation::Escalation) -> Self {
        Self::forbidden(error.to_string())
    }
}

impl From<ApplyError> for AdminError {
    fn from(error: ApplyError) -> Self {
        use ApplyError as E;
        let (status, code) = match &error {
            E::WrongVersion { .. }
            | E::Conflict { .. }
            | E::OtherChange { .. }
            | E::Agree(AgreeError::Conflict { .. } | AgreeError::Contended) => {
                (StatusCode::CONFLICT, "LayoutConflict")
            }
            E::Unreachable { .. }
            | E::Interrupted(_)
            | E::Agree(AgreeError::Unreachable { .. } | AgreeError::Unsigned) => {
                (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable")
            }
            E::Upgrade(_) | E::UnknownRelease { .. } | E::PartitionsNeedUpgrade { .. } => {
                (StatusCode::NOT_IMPLEMENTED, "NotImplemented")
            }
            E::DataAtRisk { .. } => (StatusCode::BAD_REQUEST, "DataAtRisk"),
            E::NoChangeInProgress | E::NoDeadNodes { .. } => (StatusCode::BAD_REQUEST, "NothingToSkip"),
            E::CannotCancel(_) => (StatusCode::BAD_REQUEST, "CannotCancel"),
            E::NothingStaged
            | E::Layout(_)
            | E::Invalid(_)
            | E::UnknownNode { .. }
            | E::PeakTooLarge { .. }
            | E::Agree(AgreeError::Invalid(_) | AgreeError::Refused { .. })
            | E::BadRequest(_) => (StatusCode::BAD_REQUEST, "InvalidLayout"),
        };
        Self::new(status, code, error.to_string())
    }
}

/// An authenticated admin API request.
struct Call {
    query: Query,
    body: Bytes,
    caller: AdminCaller,
    action: Mutex<action::Action>,
}

impl Call {
    fn json<T: DeserializeOwned + Serialize>(&self) -> AdminResult<T> {
        let request = strict::read(&self.body).map_err(AdminError::bad_request)?;
        self.record_request(&request);
        Ok(request)
    }

    /// The body as JSON, for endpoints at which it is optional.
    fn json_or_default<T: DeserializeOwned + Serialize + Default>(&self) -> AdminResult<T> {
        if self.body.is_empty() { Ok(T::default()) } else { self.json() }
    }

    /// Whether a query parameter is `true`.
    fn flag(&self, name: &str) -> bool {
        self.query.get(name) == Some("true")
    }

    fn required_param(&self, name: &str) -> AdminResult<&str> {
        self.query
            .get(name)
            .ok_or_else(|| AdminError::bad_request(format!("the query parameter `{name}` is missing")))
    }
}

impl Handler for Admin {
    fn handle(
        &self,
        request: Request<RequestBody>,
        info: RequestInfo,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            self.route(&path, request, &info.peer).await.unwrap_or_else(|error| self.error(&path, &error))
        })
    }

    fn refuse(
        &self,
        request: &http::request::Parts,
        _: &RequestInfo,
        reason: Refusal,
    ) -> Response<ResponseBody> {
        let code = match reason {
            Refusal::Overloaded => "SlowDown",
            Refusal::HeadersTooLarge => "RequestHeaderSectionTooLarge",
        };
        let (status, message) = reason.status_and_message();
        self.error(request.uri.path(), &AdminError::new(status, code, message))
    }
}

impl Admin {
    async fn route(
        &self,
        path: &str,
        request: Request<RequestBody>,
        peer: &str,
    ) -> AdminResult<Response<ResponseBody>> {
        match (request.method(), path) {
            (&Method::GET, "/health") => return Ok(self.health()),
            (&Method::GET | &Method::HEAD, readiness::READY_PATH) => return Ok(self.monitor.readiness()),
            (&Method::GET | &Method::HEAD, readiness::LIVE_PATH) => return Ok(readiness::liveness()),
            (&Method::GET | &Method::HEAD, readiness::STARTED_PATH) => {
                return Ok(self.monitor.startup().await);
            }
            (&Method::GET, "/metrics") => return self.render_metrics(bearer(&request), peer).await,
            (&Method::GET, openapi::PATH) => {
                return Ok(response(StatusCode::OK, "application/json", OPENAPI.clone()));
            }
            (&Method::GET, "/check") => {
                return self.check_domain(request.uri().query().unwrap_or_default()).await;
            }
            _ => {}
        }
        let token = bearer(&request);
        let caller = self.limit_guesses(peer, token, self.authenticate_token(token).await).await?;
        self.call(caller, path, request).await
    }

    /// Handles a request of a caller that is already authenticated, ignoring its `Authorization` header.
    pub(crate) async fn handle_as(
        &self,
        caller: AdminCaller,
        path: &str,
        request: Request<RequestBody>,
    ) -> Response<ResponseBody> {
        self.call(caller, path, request).await.unwrap_or_else(|error| self.error(path, &error))
    }

    async fn call(
        &self,
        caller: AdminCaller,
        path: &str,
        request: Request<RequestBody>,
    ) -> AdminResult<Response<ResponseBody>> {
        let Some(endpoint) = path.strip_prefix("/v2/").and_then(Endpoint::from_name) else {
            return Err(AdminError::bad_request(format!("there is no endpoint {path}")));
        };
        if !caller.covers(endpoint.name()) {
            let text = format!("the scope of this token does not include {}", endpoint.name());
            return Err(AdminError::forbidden(text));
        }
        if request.method().as_str() != endpoint.method() {
            let text = format!("{path} takes {}, not {}", endpoint.method(), request.method());
            return Err(AdminError::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", text));
        }
        let query = Query::parse(request.uri().query().unwrap_or_default())
            .map_err(|_| AdminError::bad_request("the query string is malformed"))?;
        let omits_extensions = strict::omits_extensions(request.headers(), &query);
        let body = read_body(request.into_body()).await?;
        strict::check_parameters(endpoint, &query).map_err(AdminError::bad_request)?;
        strict::check_lengths(&query, &body).map_err(AdminError::bad_request)?;
        let call = Call { query, body, caller, action: Mutex::default() };
        self.check_not_removed(endpoint)?;
        self.check_token_review(endpoint, &call).await?;
        let (result, event) = self.run_audited(endpoint, &call).await;
        let mut response = match result {
            Ok(mut response) => {
                if omits_extensions {
                    strict::remove_extensions(endpoint, &mut response);
                }
                response.extensions_mut().insert(EndpointName(endpoint.name()));
                response
            }
            Err(error) => self.error(path, &error),
        };
        if let Some((name, value)) = event.and_then(EventState::header) {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        Ok(response)
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each endpoint")]
    async fn run(&self, endpoint: Endpoint, call: &Call) -> AdminResult<Response<ResponseBody>> {
        match endpoint {
            Endpoint::GetClusterStatus => json(&self.cluster_status().await?),
            Endpoint::GetClusterHealth => json(&self.monitor.current_health().await),
            Endpoint::GetClusterStatistics => json(&self.cluster_statistics().await?),
            Endpoint::GetClusterTopology => json(&self.cluster_topology().await),
            Endpoint::GetClusterTraffic => json(&self.cluster_traffic().await),
            Endpoint::ConnectClusterNodes => json(&self.connect_nodes(call.json()?).await),
            Endpoint::AcceptWarnings => json(&self.accept_warnings(call.json()?).await?),
            Endpoint::ForgetClusterNode => json(&self.forget_node(call.json()?).await?),
            Endpoint::GetRoster => json(&self.roster_info(call).await),
            Endpoint::ImportRoster => json(&self.import_roster(call).await?),
            Endpoint::CreateInvitation => json(&self.create_invitation(&call.caller, call.json()?).await?),
            Endpoint::RemoveMachine => json(&self.remove_machine(&call.caller, call.json()?).await?),
            Endpoint::GetReview => json(&self.review_info(&call.caller).await?),
            Endpoint::ConfirmReview => json(&self.confirm_review(&call.caller, call.json()?).await?),
            Endpoint::GetEncryption => json(&self.encryption_info(call).await?),
            Endpoint::GetNodeInfo => json(&self.node_info(call).await?),
            Endpoint::GetNodeStatistics => json(&self.node_statistics(call).await?),
            Endpoint::ListAdminTokens => json(&self.list_tokens().await?),
            Endpoint::GetAdminTokenInfo => json(&self.token_info(call).await?),
            Endpoint::GetCurrentAdminTokenInfo => json(&self.caller_to_api(&call.caller)),
            Endpoint::CreateAdminToken => json(&self.create_token(call).await?),
            Endpoint::UpdateAdminToken => json(&self.update_token(call).await?),
            Endpoint::DeleteAdminToken => json(&self.delete_token(call).await?),
            Endpoint::ListKeysInfo => json(&self.list_keys_info(call).await?),
            Endpoint::ListBucketsInfo => json(&self.list_buckets_info(call).await?),
            Endpoint::CleanupIncompleteUploads => json(&self.cleanup_uploads(call).await?),
            Endpoint::InspectObject => json(&self.inspect_object(call).await?),
            Endpoint::RestoreObjects => json(&self.restore_objects(call).await?),
            Endpoint::ListDeletedObjects => json(&self.list_deleted(call).await?),
            Endpoint::ReadRecoveryPoint => json(&self.past_folder(call).await?),
            Endpoint::CreateBucketSnapshot => json(&self.create_snapshot(call).await?),
            Endpoint::DeleteBucketSnapshot => json(&self.delete_snapshot(call).await?),
            Endpoint::ScheduleBucketSnapshots => json(&self.schedule_snapshots(call).await?),
            Endpoint::GetClusterLayout => json(&self.cluster_layout().await?),
            Endpoint::GetClusterLayoutHistory => json(&self.layout_history().await?),
            Endpoint::UpdateClusterLayout => json(&self.update_layout(call.json()?).await?),
            Endpoint::PreviewClusterLayoutChanges => json(&self.preview_layout().await?),
            Endpoint::ApplyClusterLayout => json(&self.apply_layout(call.json()?, call.flag("force")).await?),
            Endpoint::RevertClusterLayout => json(&self.revert_layout().await?),
            Endpoint::CancelClusterLayoutChange => json(&self.cancel_layout_change(call.json()?).await?),
            Endpoint::ClusterLayoutSkipDeadNodes => json(&self.skip_dead_nodes(call).await?),
            Endpoint::PlanCluster => json(&self.plan(call.json()?).await?),
            Endpoint::ListKeys => json(&self.list_keys(call).await?),
            Endpoint::GetKeyInfo => json(&self.key_info(call).await?),
            Endpoint::CreateKey => json(&self.create_key(call).await?),
            Endpoint::ImportKey => json(&self.import_key(call).await?),
            Endpoint::UpdateKey => json(&self.update_key(call).await?),
            Endpoint::DeleteKey => json(&self.delete_key(call).await?),
            Endpoint::ListKeyTrusts => json(&self.list_trusts(call).await?),
            Endpoint::AddKeyTrust => json(&self.add_trust(call).await?),
            Endpoint::RemoveKeyTrust => json(&self.remove_trust(call).await?),
            Endpoint::GetActivity => json(&self.activity(call).await?),
            Endpoint::ListBuckets => json(&self.list_buckets(call).await?),
            Endpoint::GetBucketInfo => json(&self.bucket_info(call).await?),
            Endpoint::CreateBucket => json(&self.create_bucket(call).await?),
            Endpoint::UpdateBucket => json(&self.update_bucket(call).await?),
            Endpoint::DeleteBucket => json(&self.delete_bucket(call).await?),
            Endpoint::AddBucketAlias => json(&self.add_alias(call).await?),
            Endpoint::RemoveBucketAlias => json(&self.remove_alias(call).await?),
            Endpoint::AllowBucketKey => json(&self.change_permissions(call, true).await?),
            Endpoint::DenyBucketKey => json(&self.change_permissions(call, false).await?),
            Endpoint::LaunchRepairOperation => self.changed_nodes(call, &self.launch_repair(call).await?),
            Endpoint::ListWorkers => json(&self.list_workers(call).await?),
            Endpoint::GetWorkerInfo => json(&self.worker_info(call).await?),
            Endpoint::GetWorkerVariable => json(&self.worker_variables(call).await?),
            Endpoint::SetWorkerVariable => self.changed_nodes(call, &self.set_worker_variable(call).await?),
            Endpoint::ListBlockErrors => json(&self.block_errors(call).await?),
            Endpoint::GetBlockInfo => json(&self.block_info(call).await?),
            Endpoint::RetryBlockResync => self.changed_nodes(call, &self.retry_blocks(call).await?),
            Endpoint::PurgeBlocks => json(&self.purge_blocks(call).await?),
            Endpoint::AcceptDisk => self.changed_nodes(call, &self.accept_disk(call).await?),
            Endpoint::CreateMetadataSnapshot => self.changed_nodes(call, &self.snapshot(call).await?),
            Endpoint::GetMetadataTrustPreview => json(&self.preview_trust(call).await?),
            Endpoint::GetVerification => json(&self.verification(call).await?),
            Endpoint::ListRecoveryPoints => json(&self.list_recovery_points(call).await?),
            Endpoint::EnableRecoveryPoints => {
                self.changed_nodes(call, &self.enable_recovery_points(call).await?)
            }
            Endpoint::CreateRecoveryPoint => {
                self.changed_nodes(call, &self.create_recovery_point(call).await?)
            }
            Endpoint::ReleaseRecoveryPoints => {
                self.changed_nodes(call, &self.release_recovery_points(call).await?)
            }
            Endpoint::ListEvents => json(&self.list_events(call).await?),
            Endpoint::GetBucketOrigin => json(&self.bucket_origin(call).await?),
            Endpoint::SetBucketOrigin => json(&self.set_bucket_origin(call).await?),
            Endpoint::VerifyBucketOrigin => json(&self.verify_origin(call).await?),
            Endpoint::RemoveBucketOrigin => json(&self.remove_bucket_origin(call).await?),
            Endpoint::ExportObjects => json(&self.export(call).await?),
            Endpoint::RepairObject => json(&self.repair_object(call).await?),
            Endpoint::VerifyReplica => json(&self.verify_replica(call).await?),
            Endpoint::ListTargets => json(&self.list_targets().await?),
            Endpoint::GetTargetInfo => json(&self.target_info(call.required_param("name")?).await?),
            Endpoint::CreateTarget => json(&self.create_target(call).await?),
            Endpoint::UpdateTarget => json(&self.update_target(call).await?),
            Endpoint::DeleteTarget => json(&self.delete_target(call).await?),
            Endpoint::TestTarget => json(&self.test_target(call).await?),
            Endpoint::ListBucketFeeds => json(&self.list_feeds().await?),
            Endpoint::GetBucketFeed => json(&self.feed_info(call).await?),
            Endpoint::UpdateBucketFeed => json(&self.update_feed(call).await?),
            Endpoint::SkipFeedEvents => json(&self.skip_events(call).await?),
        }
    }

    async fn render_metrics(&self, token: Option<&str>, peer: &str) -> AdminResult<Response<ResponseBody>> {
        let access = self.access.load_full();
        if access.metrics_token.is_some() || access.metrics_require_token {
            let is_allowed = access
                .metrics_token
                .as_ref()
                .zip(token)
                .is_some_and(|(expected, token)| expected.matches(token))
                || self
                    .authenticate_token(token)
                    .await
                    .is_ok_and(|caller| caller.covers(delegation::METRICS));
            let result = is_allowed
                .then_some(())
                .ok_or_else(|| AdminError::forbidden("the metrics token is missing or wrong"));
            self.limit_guesses(peer, token, result).await?;
        }
        let text = self.metrics.render().map_err(|e| AdminError::internal(e.to_string()))?;
        Ok(response(StatusCode::OK, CONTENT_TYPE, text.into()))
    }

    /// 200 while this gateway can serve every partition, else 503.
    fn health(&self) -> Response<ResponseBody> {
        use hayloft_proto::admin::HealthStatus::{Degraded, Healthy, Unavailable};
        let health = self.monitor.health();
        let (status, text) = match health.status {
            Healthy | Degraded if self.monitor.is_s3_gated() => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable: keys and buckets are being created\n")
            }
            Healthy => (StatusCode::OK, "healthy: every copy is serving\n"),
            Degraded => (StatusCode::OK, "degraded: every partition has a quorum, but there are problems\n"),
            Unavailable if health.partitions == 0 && health.connected_nodes == 0 => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable: no storage node is reachable\n")
            }
            Unavailable if health.partitions == 0 => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable: no layout has been applied yet\n")
            }
            Unavailable if health.encryption.as_ref().is_some_and(|encryption| !encryption.has_keys) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "unavailable: this gateway has not received the cluster's keys\n",
            ),
            Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable: some partitions have no quorum\n"),
        };
        // This route needs no token, so it names no nodes or disks.
        response(status, "text/plain; charset=utf-8", Bytes::from_static(text.as_bytes()))
    }

    fn error(&self, path: &str, error: &AdminError) -> Response<ResponseBody> {
        let body = ErrorBody {
            code: error.code.into(),
            message: error.message.clone(),
            region: self.region.clone(),
            path: path.into(),
            location: error.location.clone(),
        };
        response(error.status, "application/json", serde_json::to_vec(&body).unwrap_or_default().into())
    }
}

/// Checks the name of a key or token.
fn check_name(name: Option<&str>) -> AdminResult<()> {
    if name.is_some_and(|name| name.len() > MAX_NAME) {
        return Err(AdminError::bad_request(format!("the name is longer than {MAX_NAME} bytes")));
    }
    Ok(())
}

fn bearer<T>(request: &Request<T>) -> Option<&str> {
    let token = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")?;
    Some(token.trim()).filter(|token| !token.is_empty())
}

async fn read_body(mut body: RequestBody) -> AdminResult<Bytes> {
    let mut all = Vec::new();
    while let Some(chunk) = body.next().await {
        let chunk = chunk.map_err(|_| AdminError::bad_request("the body could not be read"))?;
        if all.len() + chunk.len() > MAX_BODY {
            let text = format!("the body is longer than {MAX_BODY} bytes");
            return Err(AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, "EntityTooLarge", text));
        }
        all.extend_from_slice(&chunk);
    }
    Ok(all.into())
}

fn json<T: Serialize>(value: &T) -> AdminResult<Response<ResponseBody>> {
    let body = serde_json::to_vec(value).map_err(|e| AdminError::internal(e.to_string()))?;
    Ok(response(StatusCode::OK, "application/json", body.into()))
}

fn response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
