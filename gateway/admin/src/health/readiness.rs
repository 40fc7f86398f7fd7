//! `/health/ready` and `/health/live`. They describe this gateway alone, so that a partial outage does not take every gateway out of service.

use super::monitor::Monitor;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::observe::Endpoint;
use http::{HeaderValue, Response, StatusCode, header};

pub(crate) const READY_PATH: &str = "/health/ready";
pub(crate) const LIVE_PATH: &str = "/health/live";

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
        match self.obstacle() {
            Some(obstacle) => respond(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {obstacle}\n")),
            None => respond(StatusCode::OK, "ready\n".into()),
        }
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
