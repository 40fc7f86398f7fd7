//! Serves the console's static files and the manual: compressed, and under a path that changes with their content, so
//! that browsers can cache them forever.

use super::files::{ASSETS, INDEX, MANUAL};
use super::response::HttpResponse;
use base64::Engine as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use hayloft_common::hash::Hash;
use hayloft_common::sha256::Sha256;
use hayloft_gateway_http::body::ResponseBody;
use http::{HeaderMap, HeaderValue, Response, header};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{LazyLock, OnceLock};

/// The placeholder in `index.html` for the content-hashed directory of the other files.
const DIRECTORY: &str = "{files}";
/// The placeholder in `index.html` for the links to all style sheets and scripts, which let the browser fetch them in one round trip.
const LINKS: &str = "<!-- links -->";

struct File {
    content_type: &'static str,
    text: Cow<'static, str>,
    gzipped: OnceLock<Option<Vec<u8>>>,
}

impl File {
    fn new(name: &str, text: impl Into<Cow<'static, str>>) -> Self {
        let content_type = match extension(name) {
            "css" => "text/css; charset=utf-8",
            "js" => "text/javascript; charset=utf-8",
            "html" => "text/html; charset=utf-8",
            _ => "text/plain; charset=utf-8",
        };
        Self { content_type, text: text.into(), gzipped: OnceLock::new() }
    }

    /// Compresses the file on first use.
    fn gzipped(&self) -> Option<&[u8]> {
        let compress = || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
            encoder.write_all(self.text.as_bytes()).and_then(|()| encoder.finish()).ok()
        };
        self.gzipped.get_or_init(compress).as_deref()
    }
}

struct Pages {
    index: File,
    /// The content security policy, which names the index's one inline script by its hash.
    policy: HeaderValue,
    /// The static files, by request path.
    files: BTreeMap<String, File>,
}

fn extension(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(_, extension)| extension)
}

fn link(name: &str) -> String {
    let relation = if extension(name) == "css" { "stylesheet" } else { "modulepreload" };
    format!(r#"<link rel="{relation}" href="{DIRECTORY}/{name}">"#)
}

static PAGES: LazyLock<Pages> = LazyLock::new(|| {
    let all: String = ASSETS.iter().chain(MANUAL).flat_map(|&(name, text)| [name, text]).collect();
    let directory = format!("files/{}", &Hash::of(all.as_bytes()).to_string()[..12]);
    let links: Vec<String> = ASSETS.iter().map(|(name, _)| link(name)).collect();
    let index = INDEX.replace(LINKS, &links.join("\n")).replace(DIRECTORY, &directory);
    let script = index.split("<script>").nth(1).and_then(|rest| rest.split("</script>").next());
    let hash = base64::engine::general_purpose::STANDARD.encode(Sha256::digest(script.unwrap_or_default()));
    let policy = format!(
        "default-src 'none'; script-src 'self' 'sha256-{hash}'; style-src 'self'; img-src 'self' data: blob:; media-src 'self'; \
         connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    );
    let assets = ASSETS.iter().map(|&(name, text)| (format!("/{directory}/{name}"), File::new(name, text)));
    let manual =
        MANUAL.iter().map(|&(name, text)| (format!("/{directory}/docs/{name}"), File::new(name, text)));
    Pages {
        index: File::new("index.html", index),
        policy: HeaderValue::from_bytes(policy.as_bytes())
            .unwrap_or_else(|_| HeaderValue::from_static("default-src 'none'")),
        files: assets.chain(manual).collect(),
    }
});

/// The response for a static file, if `path` names one.
pub(super) fn find(path: &str, request: &HeaderMap) -> Option<HttpResponse> {
    let is_index = ["/", "/index.html"].contains(&path);
    let file = if is_index { &PAGES.index } else { PAGES.files.get(path)? };
    let accepted = request.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    let gzipped = if accepted.is_some_and(|value| value.contains("gzip")) { file.gzipped() } else { None };
    let bytes: &'static [u8] = gzipped.unwrap_or(file.text.as_bytes());
    let mut response = Response::new(ResponseBody::from(bytes));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(file.content_type));
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if gzipped.is_some() {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    let caching = if is_index { "no-cache" } else { "public, max-age=31536000, immutable" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(caching));
    if is_index {
        headers.insert(header::CONTENT_SECURITY_POLICY, PAGES.policy.clone());
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_asset_is_linked_from_the_index_and_served() {
        let linked_paths: Vec<&str> =
            PAGES.index.text.split('"').filter(|text| text.starts_with("files/")).collect();
        for path in &linked_paths {
            assert!(find(&format!("/{path}"), &HeaderMap::new()).is_some(), "{path}");
        }
        for (name, _) in ASSETS {
            assert!(
                linked_paths.iter().any(|path| path.ends_with(&format!("/{name}"))),
                "{name} is not preloaded"
            );
        }
        assert!(find("/other", &HeaderMap::new()).is_none());
    }
}
