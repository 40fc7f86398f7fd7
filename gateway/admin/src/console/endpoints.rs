//! Builds the S3, K2V and website URLs that the console shows to users.

use hayloft_common::config::GatewayConfig;
use hayloft_gateway_api::auth::PublicUrl;
use hayloft_gateway_api::pipeline::host_of;
use hayloft_gateway_http::vhost;
use http::request::Parts;
use serde_json::{Value, json};

pub(super) struct Endpoints {
    public_url: Option<PublicUrl>,
    s3_port: String,
    k2v_port: Option<String>,
    web_port: Option<String>,
    web_domain: Option<String>,
    tls: bool,
    pub(super) region: String,
}

fn port_of(addr: &str) -> String {
    addr.rsplit_once(':').map_or("", |(_, port)| port).to_owned()
}

fn format_url(PublicUrl { scheme, host, path }: &PublicUrl) -> String {
    format!("{scheme}://{host}{path}")
}

impl Endpoints {
    pub(super) fn new(config: &GatewayConfig, tls: bool) -> Self {
        Self {
            public_url: config.s3_api.public_url.as_deref().and_then(PublicUrl::parse),
            s3_port: port_of(&config.s3_api.api_bind_addr),
            k2v_port: config.k2v_api.api_bind_addr.as_deref().map(port_of),
            web_port: config.s3_web.bind_addr.as_deref().map(port_of),
            web_domain: config.s3_web.root_domain.clone(),
            tls,
            region: config.s3_api.s3_region.clone(),
        }
    }

    /// The URL scheme. `request_tls` is whether the browser's request used TLS, possibly through a proxy.
    fn scheme(&self, request_tls: bool) -> &'static str {
        if self.tls || request_tls { "https" } else { "http" }
    }

    /// The URL of `port` on the host name that the browser used to reach the console.
    fn url_of(&self, port: &str, request: &Parts, request_tls: bool) -> PublicUrl {
        let host = format!("{}:{port}", vhost::without_port(&host_of(request)));
        PublicUrl { scheme: self.scheme(request_tls).to_owned(), host, path: String::new() }.normalized()
    }

    /// The S3 endpoint as seen from the browser: the configured public URL, or else the S3 port on the console's host.
    pub(super) fn s3_url(&self, request: &Parts, request_tls: bool) -> PublicUrl {
        self.public_url
            .clone()
            .map_or_else(|| self.url_of(&self.s3_port, request, request_tls), PublicUrl::normalized)
    }

    /// The fields of `GET /session`. A port that is not open is `null`.
    pub(super) fn describe(&self, request: &Parts, request_tls: bool) -> [(&'static str, Value); 3] {
        let k2v = |port: &String| json!({"url": format_url(&self.url_of(port, request, request_tls))});
        let website = |port: &String| json!({"scheme": self.scheme(request_tls), "rootDomain": self.web_domain, "port": port});
        [
            ("s3", json!({"url": format_url(&self.s3_url(request, request_tls)), "region": self.region})),
            ("k2v", self.k2v_port.as_ref().map(k2v).into()),
            ("website", self.web_port.as_ref().map(website).into()),
        ]
    }
}
