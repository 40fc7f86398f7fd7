//! Undoes what stores add to an object's headers, and what they rewrite (`deploy/docs/providers.md`). Does no I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::schema::ObjectMetadata;
use hayloft_gateway_http::percent;
use http::{HeaderMap, HeaderName, HeaderValue, header};

pub(super) const METADATA: &str = "x-amz-meta-";
/// Marks an object whose metadata was sent as UTF-8. Without it, an RFC 2047 word may be what the object's author wrote.
pub(super) const SENT_AS_UTF8: &str = "x-amz-meta-hayloft-utf8";
const GOOGLE_PRIVATE: &str = "private, max-age=0";
/// The `Cache-Control` of objects that have none: at Google, private and public, and at Backblaze.
const DEFAULT_CACHING: [&str; 3] = [GOOGLE_PRIVATE, "public, max-age=3600", "max-age=0, no-cache, no-store"];

/// A response's headers as they were uploaded, as far as the response shows that.
pub(super) fn as_uploaded(response: &HeaderMap) -> HeaderMap {
    let (is_google, was_utf8) =
        (response.contains_key("x-goog-generation"), response.contains_key(SENT_AS_UTF8));
    let mut headers = HeaderMap::new();
    for (name, value) in response {
        let is_added = name == header::EXPIRES || name == header::CACHE_CONTROL && value == GOOGLE_PRIVATE;
        if is_google && is_added || name == SENT_AS_UTF8 {
            continue;
        }
        let decoded = value.to_str().ok().filter(|_| is_metadata(name)).and_then(decode_words);
        let original = decoded
            .and_then(|text| undo_latin1(&text).or(Some(text).filter(|text| was_utf8 && !text.is_ascii())));
        headers.append(
            name,
            original
                .and_then(|text| HeaderValue::from_bytes(text.as_bytes()).ok())
                .unwrap_or_else(|| value.clone()),
        );
    }
    headers
}

fn is_metadata(name: &HeaderName) -> bool {
    name.as_str().starts_with(METADATA)
}

/// Gives `remote` the `local` form of each header that differs only as a store rewrites it.
pub(crate) fn reconcile(local: &ObjectMetadata, remote: &mut ObjectMetadata) {
    // Stores apply different default types, and R2 guesses one from the content.
    if local.header("content-type").is_none() {
        remote.set_header("content-type", None);
    }
    match (local.header("cache-control"), remote.header("cache-control")) {
        (None, Some(added)) if DEFAULT_CACHING.contains(&added) => remote.set_header("cache-control", None),
        (Some(GOOGLE_PRIVATE), None) => remote.set_header("cache-control", Some(GOOGLE_PRIVATE.to_owned())),
        _ => {}
    }
    for (name, value) in local.headers().filter(|(name, _)| name.starts_with(METADATA)) {
        if remote.header(name).is_some_and(|theirs| theirs != value && meaning(theirs) == meaning(value)) {
            remote.set_header(name, Some(value.to_owned()));
        }
    }
}

fn meaning(value: &str) -> String {
    decode_words(value).map_or_else(|| value.to_owned(), |text| undo_latin1(&text).unwrap_or(text))
}

/// AWS takes each byte of a UTF-8 value for a Latin-1 character.
fn undo_latin1(text: &str) -> Option<String> {
    let bytes: Option<Vec<u8>> = text.chars().map(|c| u8::try_from(c).ok()).collect();
    String::from_utf8(bytes?).ok().filter(|text| !text.is_ascii())
}

/// Decodes the UTF-8 words of RFC 2047. `None` if the value has none.
fn decode_words(value: &str) -> Option<String> {
    let (mut bytes, mut follows_word) = (Vec::new(), false);
    for (index, token) in value.split(' ').enumerate() {
        let word = decode_word(token);
        // A space between two words is not part of the text.
        if index > 0 && !(follows_word && word.is_some()) {
            bytes.push(b' ');
        }
        follows_word = word.is_some();
        bytes.extend(word.as_deref().unwrap_or(token.as_bytes()));
    }
    String::from_utf8(bytes).ok().filter(|text| text != value)
}

fn decode_word(word: &str) -> Option<Vec<u8>> {
    let (charset, rest) = word.strip_prefix("=?")?.strip_suffix("?=")?.split_once('?')?;
    match rest.split_once('?').filter(|_| charset.eq_ignore_ascii_case("utf-8"))? {
        ("B" | "b", text) => BASE64.decode(text).ok(),
        ("Q" | "q", text) => {
            let escaped = text.replace('%', "%25").replace('=', "%").replace('_', " ");
            percent::decode(&escaped, false).ok().map(String::into_bytes)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_decoded_only_if_the_store_has_encoded_it() {
        for (returned, is_marked, uploaded) in [
            ("=?UTF-8?B?w4PCtg==?=", false, "ö"),
            ("=?UTF-8?Q?sch=C3=83=C2=B6n_5%?= =?utf-8?q?!?=", false, "schön 5%!"),
            ("=?UTF-8?B?w7Y=?=", true, "ö"),
            ("=?UTF-8?B?w7Y=?=", false, "=?UTF-8?B?w7Y=?="),
            ("=?UTF-8?Q?=C3=B6=0A?=", true, "=?UTF-8?Q?=C3=B6=0A?="),
            ("=?= two  spaces", true, "=?= two  spaces"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-amz-meta-a", HeaderValue::from_static(returned));
            headers.extend(is_marked.then(|| (HeaderName::from_static(SENT_AS_UTF8), 1.into())));
            assert_eq!(as_uploaded(&headers).values().collect::<Vec<_>>(), [uploaded]);
            assert_eq!(meaning(returned), meaning(uploaded));
        }
    }
}
