//! The files of the pages, as they are served: packed, and under an address that changes with them, so that browsers keep them.

use super::answer::Answer;
use crate::http::body::ResponseBody;
use base64::Engine as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use hayloft_common::hash::Hash;
use http::{HeaderMap, HeaderValue, Response, header};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::LazyLock;

macro_rules! files {
    ($($name:literal)*) => {
        [$(($name, include_str!(concat!("../../console/", $name))),)*]
    };
}

const INDEX: &str = include_str!("../../console/index.html");
const FILES: [(&str, &str); FILE_COUNT] = files! {
    "style.css" "app.js" "api.js" "dom.js" "format.js" "overview.js" "cluster.js" "layout.js" "buckets.js" "objects.js"
    "upload.js" "versions.js" "settings.js" "keys.js" "work.js" "events.js" "clients.js" "access.js" "tokens.js"
    "migration.js"
};
const FILE_COUNT: usize = 20;
/// In the index, for where the other files are.
const PLACE: &str = "{files}";

/// A file, as it is and packed.
struct File {
    kind: &'static str,
    plain: Vec<u8>,
    packed: Vec<u8>,
}

struct Pages {
    index: File,
    /// What the index may do: its one script is named by its hash.
    policy: HeaderValue,
    /// By their paths.
    files: BTreeMap<String, File>,
}

fn file(name: &str, text: &str) -> File {
    let kind = match name.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "js")) => "text/javascript; charset=utf-8",
        _ => "text/html; charset=utf-8",
    };
    let mut packer = GzEncoder::new(Vec::new(), Compression::best());
    // Writing to memory does not fail; if it did, the file would be served as it is.
    let packed = packer.write_all(text.as_bytes()).and_then(|()| packer.finish()).unwrap_or_default();
    File { kind, plain: text.as_bytes().to_vec(), packed }
}

static PAGES: LazyLock<Pages> = LazyLock::new(|| {
    let all: String = FILES.iter().map(|(_, text)| *text).collect();
    let place = format!("files/{}", &Hash::of(all.as_bytes()).to_string()[..12]);
    let index = INDEX.replace(PLACE, &place);
    let script = index.split("<script>").nth(1).and_then(|rest| rest.split("</script>").next());
    let hash = base64::engine::general_purpose::STANDARD.encode(Sha256::digest(script.unwrap_or_default()));
    let policy = format!(
        "default-src 'none'; script-src 'self' 'sha256-{hash}'; style-src 'self'; img-src 'self' data: blob:; media-src 'self'; \
         connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    );
    Pages {
        index: file("index.html", &index),
        policy: HeaderValue::from_str(&policy)
            .unwrap_or_else(|_| HeaderValue::from_static("default-src 'none'")),
        files: FILES.iter().map(|(name, text)| (format!("/{place}/{name}"), file(name, text))).collect(),
    }
});

/// The file at a path, if one is there.
pub(super) fn find(path: &str, asked: &HeaderMap) -> Option<Answer> {
    let is_index = ["/", "/index.html"].contains(&path);
    let file = if is_index { &PAGES.index } else { PAGES.files.get(path)? };
    let takes = asked.get(header::ACCEPT_ENCODING).and_then(|takes| takes.to_str().ok()).unwrap_or_default();
    let packed = takes.contains("gzip") && !file.packed.is_empty();
    let bytes: &'static [u8] = if packed { &file.packed } else { &file.plain };
    let mut response = Response::new(ResponseBody::from(bytes));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(file.kind));
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if packed {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    let keep = if is_index { "no-cache" } else { "public, max-age=31536000, immutable" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(keep));
    if is_index {
        headers.insert(header::CONTENT_SECURITY_POLICY, PAGES.policy.clone());
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_found_where_the_index_says() {
        let index = String::from_utf8(PAGES.index.plain.clone()).unwrap();
        let named = index.split('"').filter(|text| text.starts_with("files/"));
        let mut count = 0;
        for path in named {
            assert!(find(&format!("/{path}"), &HeaderMap::new()).is_some(), "{path}");
            count += 1;
        }
        // Each script is fetched at once, not when another one asks for it.
        assert!(count >= FILE_COUNT, "{count} of {FILE_COUNT}");
        assert!(find("/other", &HeaderMap::new()).is_none());
    }
}
