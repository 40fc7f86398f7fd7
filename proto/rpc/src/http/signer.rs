//! Signs outgoing requests with Signature Version 4. A request's URI must be a path with its query.

use super::canonical::{CanonicalForm, Signable, canonical_request};
use super::query::Query;
use super::sigv4::{ALGORITHM, Credential, Signed, SigningKey, amz_date, sha256_hex};
use hayloft_common::config::Secret;
use hayloft_common::percent;
use http::{HeaderName, HeaderValue, Request, header};

/// An access key, and the region that it signs for.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
}

/// What a signature covers besides the method, the host and the query.
#[derive(Clone, Copy)]
pub enum Coverage<'a> {
    /// The path and the end-to-end headers, in this form. The body is not hashed, to avoid reading it twice.
    UnsignedPayload(CanonicalForm),
    /// This body, all headers, and the path as sent, in which a K2V partition key may have an encoded slash.
    Full(&'a [u8]),
}

/// Whether a header survives proxies unchanged, and can therefore be signed. Proxies rewrite `Accept-Encoding` and may drop `Content-Length: 0`.
/// All other headers are signed, because stores reject some, such as `Content-MD5`, when unsigned.
fn is_end_to_end(name: &HeaderName, value: &HeaderValue) -> bool {
    name != header::ACCEPT_ENCODING && (name != header::CONTENT_LENGTH || value != "0")
}

impl Credentials {
    pub fn new(region: &str, access_key: &str, secret_key: &str) -> Self {
        Self { region: region.into(), access_key: access_key.into(), secret_key: Secret::new(secret_key) }
    }

    /// Adds the date and the signature. `service` is `s3` or `k2v`. Fails if the access key or the region has control characters.
    pub fn sign<B>(
        &self,
        request: &mut Request<B>,
        host: &str,
        service: &str,
        coverage: Coverage<'_>,
        now_secs: u64,
    ) -> http::Result<()> {
        let (payload_hash, form) = match coverage {
            Coverage::UnsignedPayload(form) => ("UNSIGNED-PAYLOAD".to_owned(), form),
            Coverage::Full(body) => (sha256_hex(body), CanonicalForm::Raw),
        };
        let date = amz_date(now_secs);
        let credential = Credential {
            access_key: self.access_key.clone(),
            date: date[..8].to_owned(),
            region: self.region.clone(),
            service: service.to_owned(),
        };
        request.headers_mut().insert("x-amz-date", date.parse()?);
        request.headers_mut().insert("x-amz-content-sha256", payload_hash.parse()?);
        let is_full = matches!(coverage, Coverage::Full(_));
        let covered = request.headers().iter().filter(|(name, value)| is_full || is_end_to_end(name, value));
        let mut names: Vec<&str> = covered.map(|(name, _)| name.as_str()).chain(["host"]).collect();
        names.sort_unstable();
        names.dedup();
        let signable = Signable {
            method: request.method().as_str(),
            raw_path: request.uri().path(),
            path: &percent::decode(request.uri().path(), false).unwrap_or_default(),
            query: &Query::parse(request.uri().query().unwrap_or_default()).unwrap_or_default(),
            headers: request.headers(),
            host,
        };
        // Cannot fail: every signed header is present.
        let canonical = canonical_request(signable, form, &names, &payload_hash).unwrap_or_default();
        let signed = Signed::new(canonical, now_secs, &credential);
        let signature =
            SigningKey::derive(self.secret_key.expose(), &credential).sign(&signed.string_to_sign);
        let authorization = format!(
            "{ALGORITHM} Credential={}/{}, SignedHeaders={}, Signature={signature}",
            self.access_key,
            credential.scope(),
            names.join(";")
        );
        request.headers_mut().insert(header::AUTHORIZATION, authorization.into_bytes().try_into()?);
        Ok(())
    }
}
