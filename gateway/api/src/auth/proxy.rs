//! What reverse proxies do to a signed request.
//!
//! A change that leaves the request's meaning intact is undone before the signature is checked again. Any other change is refused, with an
//! error that names the proxy's setting.

use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue};
use std::sync::Once;

/// The versions of `headers` that the client may have signed before a proxy dropped or replaced transport headers. Empty if none of those
/// is signed.
pub(super) fn original_headers(headers: &HeaderMap, signed: &[String]) -> Vec<HeaderMap> {
    let is_absent = |name: &HeaderName| !headers.contains_key(name);
    let originals: [(HeaderName, bool, &[&'static str]); 3] = [
        // A request with neither header has no body, so nobody can add one to a request that was signed as empty.
        (CONTENT_LENGTH, is_absent(&CONTENT_LENGTH) && is_absent(&TRANSFER_ENCODING), &["0"]),
        (EXPECT, is_absent(&EXPECT), &["100-continue", "100-Continue"]),
        // The APIs ignore this header: an object is sent as it was uploaded.
        (ACCEPT_ENCODING, true, &["identity", "gzip"]),
    ];
    let mut versions = vec![headers.clone()];
    for (name, may_be_changed, values) in originals {
        if !may_be_changed || !signed.iter().any(|signed| signed == name.as_str()) {
            continue;
        }
        for version in versions.clone() {
            for value in values {
                let mut version = version.clone();
                version.insert(&name, HeaderValue::from_static(value));
                versions.push(version);
            }
        }
    }
    versions.split_off(1)
}

/// A change by a proxy that is certain, because the signature matches without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyChange {
    #[error(
        "The request was signed as HEAD, but a caching proxy forwarded it as GET. In nginx, set `proxy_cache_convert_head off`. In \
         Cloudflare, bypass the cache for this host."
    )]
    HeadToGet,
    #[error(
        "The request was signed for the host in X-Forwarded-Host, but a proxy replaced its Host header. Pass that header unchanged \
         (nginx: `proxy_set_header Host $http_host`), or add the proxy to `trusted_proxies`."
    )]
    Host,
}

impl ProxyChange {
    /// Logs each kind once per process. The client may never see the error: the response to HEAD has no body.
    pub(super) fn log(self) {
        static LOGGED: [Once; 2] = [Once::new(), Once::new()];
        LOGGED[self as usize]
            .call_once(|| tracing::warn!("a reverse proxy has invalidated a signature. {self}"));
    }
}

/// Advice for a wrong signature on a request that has passed a proxy. The original host or path cannot be recovered.
pub const MISMATCH_ADVICE: &str = "The request came through a proxy, which must not change its host or path. In nginx, set \
    both Host and X-Forwarded-Host to `$http_host`, and give `proxy_pass` no path. In Traefik, set `http.sanitizePath=false` on the entry \
    point. If the proxy removes a path prefix, set `s3_api.public_url`.";

/// The setting that keeps a proxy from removing a signed header, as a sentence with a leading space.
pub(super) fn advice_for_missing(header: &str) -> &'static str {
    match header {
        "content-length" => " Configure the proxy to forward the body with its length, not in chunks.",
        name if name == "range" || name.starts_with("if-") => {
            " Turn off its cache for this host (nginx: `proxy_cache off`)."
        }
        name if name.contains(['_', '.']) => " In nginx, set `ignore_invalid_headers off`.",
        _ => "",
    }
}
