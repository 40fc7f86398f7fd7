//! The real admin API of a simulated gateway, called without a socket.

use super::log::FAULT;
use super::options::{Bug, planted};
use super::world::{RunningGateway, World};
use bytes::Bytes;
use hayloft_common::config::Secret;
use hayloft_common::env::Env;
use hayloft_common::telemetry::metric::Metrics;
use hayloft_gateway::admin::health::Monitor;
use hayloft_gateway::admin::layout_changes::LayoutManager;
use hayloft_gateway::admin::{Access, Admin, Announcer, Domains};
use hayloft_gateway::daemon::with_cluster_time;
use hayloft_gateway::data::Gateway;
use hayloft_gateway::data::store::cluster::ClusterStore;
use hayloft_gateway::http::body::RequestBody;
use hayloft_gateway::http::server::{Handler, RequestInfo, Slot};
use hayloft_gateway::limits::DomainConfig;
use hayloft_planted::PlantedBugs;
use hayloft_proto::admin::{Endpoint, ErrorBody};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::Arc;

const TOKEN: &str = "simulated";

#[derive(Debug, thiserror::Error)]
pub(super) enum AdminFailure {
    #[error("{}: {}", .0.code, .0.message)]
    Refused(Box<ErrorBody>),
    #[error("no answer")]
    NoAnswer,
}

impl AdminFailure {
    pub(super) fn has_code(&self, code: &str) -> bool {
        matches!(self, Self::Refused(body) if body.code == code)
    }
}

/// Builds a gateway that uses cluster time, as a real daemon does. A [`RunningGateway`] uses its host's clock instead, which stresses write ordering
/// more but cannot test expiry.
pub(super) fn gateway_on_cluster_time(world: &World, daemon: &RunningGateway) -> (Env, Arc<Gateway>) {
    let env = with_cluster_time(daemon.env.clone(), daemon.membership.clone());
    // The other bugs of gateways are for the workloads, which use a running gateway.
    let of_restores = world.bug.filter(|bug| matches!(bug, Bug::RestoreKeepsAcls | Bug::UndoRewinds));
    let domain = DomainConfig {
        planted: of_restores.map_or(PlantedBugs::default(), planted),
        ..world.knobs.domain.clone()
    };
    let store = Arc::new(ClusterStore::new(daemon.membership.cluster().clone(), &domain));
    (env.clone(), Gateway::new(env, store, domain))
}

fn server(world: &World, daemon: RunningGateway) -> anyhow::Result<Admin> {
    let (env, gateway) = gateway_on_cluster_time(world, &daemon);
    let membership = daemon.membership;
    Ok(Admin {
        layout: LayoutManager::new(daemon.env, membership.clone()),
        metrics: Arc::new(Metrics::new(env!("CARGO_PKG_VERSION"))?),
        region: String::new(),
        access: Arc::new(Access { admin_token: Some(Secret::new(TOKEN)), ..Access::default() }).into(),
        tls: None,
        domains: Domains::default(),
        monitor: Monitor::new(membership.clone(), gateway.clone(), None, None),
        announcer: Announcer::new(env, membership.clone(), None, String::new()),
        gateway,
        membership,
    })
}

async fn send_request<T: DeserializeOwned>(
    admin: Admin,
    (endpoint, query): (Endpoint, &str),
    body: &Value,
) -> anyhow::Result<Result<T, AdminFailure>> {
    let request = Request::builder()
        .method(endpoint.method())
        .uri(format!("/v2/{}?{query}", endpoint.name()))
        .header(http::header::AUTHORIZATION, format!("Bearer {TOKEN}"))
        .body(Bytes::from(body.to_string()))?;
    let (head, bytes) = handle(&admin, request).await?.into_parts();
    Ok(if head.status.is_success() {
        Ok(serde_json::from_slice(&bytes)?)
    } else {
        Err(AdminFailure::Refused(serde_json::from_slice(&bytes)?))
    })
}

/// A client of one gateway's admin API.
#[derive(Clone, Copy)]
pub(super) struct AdminClient<'a> {
    pub(super) world: &'a World,
    pub(super) gateway: usize,
}

impl AdminClient<'_> {
    pub(super) async fn get<T: DeserializeOwned + Send + 'static>(
        self,
        endpoint: Endpoint,
    ) -> Result<T, AdminFailure> {
        self.call(endpoint, String::new(), Value::Null).await
    }

    pub(super) async fn post(self, endpoint: Endpoint, body: Value) -> Result<(), AdminFailure> {
        self.post_with_query(endpoint, String::new(), body).await
    }

    pub(super) async fn post_with_query(
        self,
        endpoint: Endpoint,
        query: String,
        body: Value,
    ) -> Result<(), AdminFailure> {
        let request = format!("operator: {} {query} {body}", endpoint.name());
        let result = self.call::<Value>(endpoint, query, body).await;
        let outcome = result.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned());
        self.world.log.event(FAULT, format!("{request}: {outcome}"));
        result.map(drop)
    }

    pub(super) async fn call<T: DeserializeOwned + Send + 'static>(
        self,
        endpoint: Endpoint,
        query: String,
        body: Value,
    ) -> Result<T, AdminFailure> {
        let world = self.world;
        let admin = server(world, world.running_gateway(self.gateway).ok_or(AdminFailure::NoAnswer)?);
        let answer = world.run_on(world.gateway_hosts().start + self.gateway, |_| async move {
            send_request(admin?, (endpoint, &query), &body).await
        });
        answer.await.ok_or(AdminFailure::NoAnswer)?.unwrap_or_else(|error| {
            world.fail_run(format!("{} cannot be called: {error:#}", endpoint.name()));
            Err(AdminFailure::NoAnswer)
        })
    }
}

/// Passes a request to a port's handler, and reads the whole response.
pub(super) async fn handle(
    handler: &dyn Handler,
    request: Request<Bytes>,
) -> anyhow::Result<Response<Bytes>> {
    let info = RequestInfo {
        id: String::new(),
        peer: String::new(),
        tls: true,
        tls_version: None,
        slot: Slot::default(),
    };
    let request = request.map(|body| -> RequestBody { Box::pin(futures::stream::iter([Ok(body)])) });
    let (head, body) = handler.handle(request, info).await.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}
