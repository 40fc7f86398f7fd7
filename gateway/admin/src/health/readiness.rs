//! `/health/ready`, `/health/live` and `/health/started`. They describe this machine alone, so that a partial outage does not take every gateway out of service.

use super::model::has_all_data;
use super::monitor::Monitor;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::observe::Endpoint;
use http::{HeaderValue, Response, StatusCode, header};
use std::time::Duration;

pub(crate) const READY_PATH: &str = "/health/ready";
pub(crate) const LIVE_PATH: &str = "/health/live";
pub(crate) const STARTED_PATH: &str = "/health/started";
/// The route needs no token, so its callers share the nodes' reports for this long.
const REPORT_AGE: Duration = Duration::from_secs(1);

impl Monitor {
    /// Why this gateway should get no traffic. The text is public, so it names no node.
    fn obstacle(&self) -> Option<&'static str> {
        let cluster = self.membership.cluster();
        let (layout, nodes) = (cluster.layout(), self.membership.connected_nodes());
        let obstacles = [
            (layout.is_empty() && !nodes.is_empty(), "no layout has been received"),
            (!nodes.iter().any(|node| layout.has_role(*node)), "no storage node is reachable"),
            (cluster.keys().is_err(), "the cluster's keys have not been received"),
            (!self.wants_traffic(), "the gateway is starting or stopping"),
        ];
        obstacles.into_iter().find_map(|(applies, text)| applies.then_some(text))
    }

    pub(crate) fn readiness(&self) -> Response<ResponseBody> {
        verdict("ready", self.obstacle())
    }

    /// Whether a rolling restart may go on to the next machine: this gateway is ready, and the nodes beside it have all their data.
    pub(crate) async fn startup(&self) -> Response<ResponseBody> {
        self.poll_nodes_if_older(REPORT_AGE).await;
        let facts = self.facts();
        let is_done = |id| {
            // A node without a role may be about to replace one that is down.
            has_all_data(&facts, id)
                || !facts.is_member(id)
                    && facts.layout.storage_nodes().into_iter().all(|id| has_all_data(&facts, id))
        };
        let mut own = facts.nodes.iter().filter(|(_, node)| node.is_colocated && !node.removed);
        let waiting =
            own.any(|(id, _)| !is_done(*id)).then_some("its storage node does not count as a copy yet");
        verdict("started", self.obstacle().or(waiting))
    }
}

fn verdict(state: &str, obstacle: Option<&str>) -> Response<ResponseBody> {
    match obstacle {
        Some(obstacle) => respond(StatusCode::SERVICE_UNAVAILABLE, format!("not {state}: {obstacle}\n")),
        None => respond(StatusCode::OK, format!("{state}\n")),
    }
}

pub(crate) fn liveness() -> Response<ResponseBody> {
    respond(StatusCode::OK, "live\n".into())
}

fn respond(status: StatusCode, text: String) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Full(text.into()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.extensions_mut().insert(Endpoint("Health"));
    response
}
