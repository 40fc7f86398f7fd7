//! Serves stored objects from the console's origin without letting them act as the signed-in user.
//!
//! The uploader controls an object's `Content-Type` and `Content-Disposition`, and browsers parse these headers in surprising ways: in
//! `application/pdf;,text/html` they use the last type. The stored type therefore only selects an entry of an allowlist.

use http::{HeaderMap, HeaderName, HeaderValue, header};

/// The response header that carries the object's original `Content-Type`, which the console shows in the object's details.
const STORED_TYPE: HeaderName = HeaderName::from_static("x-hayloft-content-type");
const PDF: &str = "application/pdf";
const TEXT: &str = "text/plain";
const INLINE_TYPES: &[&str] = &[
    PDF,
    TEXT,
    "audio/aac",
    "audio/flac",
    "audio/mp4",
    "audio/mpeg",
    "audio/ogg",
    "audio/wav",
    "audio/webm",
    "audio/x-wav",
    "image/avif",
    "image/bmp",
    "image/gif",
    "image/jpeg",
    "image/png",
    "image/svg+xml",
    "image/webp",
    "video/mp4",
    "video/ogg",
    "video/quicktime",
    "video/webm",
];
/// Content types that are preserved on downloads, because S3 API responses use them.
const DATA_TYPES: &[&str] = &["application/json", "application/xml"];
const SANDBOX_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; form-action 'none'; sandbox";
/// The policy for PDFs omits `sandbox`, because browsers do not display a sandboxed PDF. This is safe because a PDF's scripts do not run in
/// the console's origin.
const PDF_POLICY: &str = "default-src 'none'; object-src 'self'; form-action 'none'; base-uri 'none'";

/// A header's value up to its parameters, in lower case.
fn without_parameters(value: Option<&HeaderValue>) -> String {
    let text = value.map_or_default(|value| String::from_utf8_lossy(value.as_bytes()));
    text.split(';').next().unwrap_or_default().trim_matches([' ', '\t']).to_ascii_lowercase()
}

/// Returns `text/plain` with the stored charset, or `None` if the charset is missing or contains unexpected characters.
fn text_type(stored: &HeaderValue) -> Option<HeaderValue> {
    let stored = stored.to_str().ok()?.to_ascii_lowercase();
    let charset = stored.split(';').find_map(|part| part.trim().strip_prefix("charset="))?.trim_matches('"');
    let is_valid_charset = charset.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    HeaderValue::from_bytes(format!("{TEXT}; charset={charset}").as_bytes()).ok().filter(|_| is_valid_charset)
}

/// Makes a response an inline preview in a sandbox, or a download.
pub(super) fn sandbox_response(headers: &mut HeaderMap) {
    let stored = headers.remove(header::CONTENT_TYPE);
    let stored_type = without_parameters(stored.as_ref());
    let known = INLINE_TYPES.iter().chain(DATA_TYPES).find(|known| **known == stored_type);
    let served = known.copied().unwrap_or("application/octet-stream");
    if let Some(stored) = stored {
        let text = text_type(&stored).filter(|_| served == TEXT);
        headers.insert(header::CONTENT_TYPE, text.unwrap_or(HeaderValue::from_static(served)));
        headers.insert(STORED_TYPE, stored);
    }
    let policy = if served == PDF { PDF_POLICY } else { SANDBOX_POLICY };
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if !INLINE_TYPES.contains(&served)
        && without_parameters(headers.get(header::CONTENT_DISPOSITION)) != "attachment"
    {
        headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    }
}
