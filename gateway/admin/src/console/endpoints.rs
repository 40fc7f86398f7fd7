//! Builds the S3, K2V, website and console URLs that the console shows to users.

use hayloft_common::config::GatewayConfig;
use hayloft_gateway_api::auth::PublicUrl;
use hayloft_gateway_api::pipeline::host_of;
use hayloft_gateway_http::vhost;
use http::request::Parts;
use serde_json::{Value, json};
use std::net::SocketAddr;

pub(super) struct Endpoints {
    public_url: Option<PublicUrl>,
    s3_port: String,
    k2v_port: Option<String>,
    web_port: Option<String>,
    web_domain: Option<String>,
    tls: bool,
    pub(super) region: String,
    /// See [`console_url`].
    pub(super) console_url: Option<String>,
}

fn port_of(addr: &str) -> String {
    addr.rsplit_once(':').map_or("", |(_, port)| port).to_owned()
}

fn format_url(PublicUrl { scheme, host, path }: &PublicUrl) -> String {
    format!("{scheme}://{host}{path}")
}

/// Where a browser finds the console, unless that is the admin port. Without TLS, it is best kept on this machine.
fn console_url(config: &GatewayConfig, tls: bool) -> Option<String> {
    let (s3, console) = (&config.s3_api, &config.console);
    let on_own_port = |bind: &String| {
        let public = s3.public_url.as_deref().and_then(PublicUrl::parse);
        let name =
            public.map(|url| vhost::without_port(&url.host).to_owned()).or(s3.acme_names.first().cloned());
        let is_wildcard = bind.parse::<SocketAddr>().is_ok_and(|bind| bind.ip().is_unspecified());
        let local = if is_wildcard { "127.0.0.1" } else { vhost::without_port(bind) };
        let (scheme, host) = if tls { ("https", name.as_deref().unwrap_or(local)) } else { ("http", local) };
        format!("{scheme}://{host}:{}", port_of(bind))
    };
    console.public_url.clone().or_else(|| console.bind_addr.as_ref().map(on_own_port))
}

impl Endpoints {
    pub(super) fn new(config: &GatewayConfig, tls: bool) -> Self {
        Self {
            public_url: config.s3_api.public_url.as_deref().and_then(PublicUrl::parse),
            s3_port: port_of(&config.s3_api.api_bind_addr),
            k2v_port: config.k2v_api.api_bind_addr.as_deref().map(port_of),
            web_port: config.s3_web.bind_addr.as_deref().map(port_of),
            web_domain: config.s3_web.root_domain.clone(),
            console_url: console_url(config, tls),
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
