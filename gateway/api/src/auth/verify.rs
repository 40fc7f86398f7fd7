//! Authenticates a request from its head, with the checks in the same order as S3.
//!
//! The result identifies the caller and says how the body must be verified.

use super::canonical::{self, CanonicalForm, Signable};
use super::chunked::ChunkSigner;
use super::error::Signed;
use super::error::{AuthError, SignatureMismatch};
pub use super::lookup::KeyLookup;
use super::lookup::check_trust;
use super::payload::Payload;
use super::presigned::{self, Presigned};
use super::proxy::{self, ProxyChange};
use super::public_url::PublicUrl;
use super::session::{SessionScope, UnverifiedToken};
use super::sigv2;
use super::sigv4::{self, Authorization, Credential, SigningKey, SigningKeys};
use hayloft_common::boxed;
use hayloft_common::schema::KeyRow;
use hayloft_gateway_http::{date, proxies, vhost};
use http::HeaderMap;
use http::header::{AUTHORIZATION, DATE};
use std::borrow::Cow;
use std::sync::Arc;

/// `x-amz-*` headers that need not be signed: they have no effect, or are covered otherwise.
const MAY_BE_UNSIGNED: [&str; 3] = ["x-amz-content-sha256", "x-amz-user-agent", "x-amz-cf-id"];
/// SSE-C headers that the user of a presigned URL may add unsigned, as in S3. This is safe because they are refused without the
/// SSE-C algorithm header, which must be signed.
const MAY_BE_UNSIGNED_IF_PRESIGNED: [&str; 2] =
    ["x-amz-server-side-encryption-customer-key", "x-amz-server-side-encryption-customer-key-md5"];

#[derive(Debug, Clone)]
pub struct AuthConfig {
    /// `s3` or `k2v`.
    pub service: &'static str,
    /// The region that responses report. A client may sign for any region: verification uses the region in the credential scope.
    pub region: String,
    /// The maximum clock skew, in seconds.
    pub max_skew_secs: u64,
    /// Whether version 2 signatures are accepted.
    pub version_2: bool,
    /// The domain of virtual-hosted buckets. Version 2 signs the bucket name, which must therefore be extracted from the host.
    pub root_domain: Option<String>,
    /// The public URL, if a proxy rewrites the host or path.
    pub public: Option<PublicUrl>,
    pub keys: SigningKeys,
}

impl AuthConfig {
    /// The default configuration. Like S3, it allows 15 minutes of clock skew.
    pub fn new(service: &'static str, region: &str) -> Self {
        Self {
            service,
            region: region.to_owned(),
            max_skew_secs: 15 * 60,
            version_2: false,
            root_domain: None,
            public: None,
            keys: SigningKeys::default(),
        }
    }
}

/// The head of a request, with path and query decoded once.
pub type RequestHead<'a> = Signable<'a>;

/// The authenticated sender of a request, and how its body was signed.
#[derive(Debug, Clone)]
pub struct Caller {
    /// `None` if the request is unsigned.
    pub key: Option<Arc<KeyRow>>,
    /// The restrictions of temporary credentials on the key's permissions.
    pub session: Option<Arc<SessionScope>>,
    pub payload: Payload,
    pub auth_source: AuthSource,
    /// `None`: the request has no signature.
    pub signature: Option<SignatureVersion>,
}

/// The algorithm that a request was signed with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureVersion {
    V2,
    V4,
}

impl SignatureVersion {
    /// The value of the condition key `s3:signatureversion`.
    pub fn name(self) -> &'static str {
        match self {
            Self::V2 => "AWS",
            Self::V4 => sigv4::ALGORITHM,
        }
    }
}

impl Caller {
    pub fn anonymous() -> Self {
        Self {
            key: None,
            session: None,
            payload: Payload::Unsigned,
            auth_source: AuthSource::None,
            signature: None,
        }
    }

    /// Checks that the credentials of a long-running request are still valid, and loads the current state of its key.
    #[boxed]
    pub async fn refresh(&mut self, now_secs: u64, keys: &dyn KeyLookup) -> Result<(), AuthError> {
        if let AuthSource::Query { expires_secs, .. } = self.auth_source
            && expires_secs < now_secs
        {
            return Err(AuthError::Expired { expires_secs, server_secs: now_secs });
        }
        if self.session.as_ref().is_some_and(|session| session.is_expired(now_secs)) {
            return Err(AuthError::SessionExpired);
        }
        if let Some(key) = &mut self.key {
            let found = keys.find(&key.id.0).await.map_err(AuthError::Lookup)?;
            *key = found
                .filter(|found| found.secret == key.secret)
                .ok_or_else(|| AuthError::UnknownKey { id: key.id.0.clone() })?;
            check_trust(&key.id, self.session.as_deref(), keys).await?;
        }
        Ok(())
    }
}

/// Where the request carried its signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthSource {
    None,
    Header,
    Query {
        /// When the URL was signed. Version 2 URLs have no signing time and use 0, so a policy that limits the signature's age
        /// denies them.
        signed_secs: u64,
        expires_secs: u64,
    },
    /// In an HTML form.
    Form,
    /// There is no signature: an operator was authenticated in another way, and has full access.
    Operator,
}

/// The fields common to header and query signatures.
struct SignatureFields {
    credential: Credential,
    signed_headers: Vec<String>,
    signature: String,
    date_secs: u64,
    /// As it appears in the canonical request.
    payload_hash: String,
    /// When a presigned URL expires. `None`: the signature is in a header.
    expires_secs: Option<u64>,
}

/// Authenticates a request; `now_secs` is the wall clock in seconds since the epoch.
pub async fn authenticate(
    config: &AuthConfig,
    now_secs: u64,
    request: RequestHead<'_>,
    keys: &dyn KeyLookup,
) -> Result<Caller, AuthError> {
    let in_header = request.headers.contains_key(AUTHORIZATION);
    let in_query = presigned::is_presigned(request.query);
    if config.version_2 && presigned::is_version_2(request.query) && (in_header || in_query) {
        // The parameters of a version 2 URL are treated as headers, which the request's second signature may not cover.
        return Err(AuthError::TwoMechanisms);
    }
    if config.version_2
        && !in_query
        && let Some(fields) = parse_v2_signature(request)?
    {
        return Box::pin(authenticate_v2(config, now_secs, request, fields, keys)).await;
    }
    let fields = match (in_header, in_query) {
        (true, true) => return Err(AuthError::TwoMechanisms),
        (true, false) => parse_header_signature(config, now_secs, request)?,
        (false, true) => parse_query_signature(config, now_secs, request)?,
        (false, false) if presigned::is_version_2(request.query) => {
            return Err(AuthError::UnsupportedMechanism);
        }
        (false, false) => return anonymous(request.headers),
    };
    check_headers_signed(request.headers, &fields)?;
    let payload = PayloadKind::parse(&fields.payload_hash)?;
    let (key, session, secret) = credentials(now_secs, request, &fields.credential.access_key, keys).await?;
    let signing_key = config.keys.derive(secret.as_deref().unwrap_or(&key.secret), &fields.credential);
    check_signature(config, request, &fields, &signing_key)?;
    let payload = payload.with_signer(&fields, signing_key);
    let auth_source = match fields.expires_secs {
        Some(expires_secs) => AuthSource::Query { signed_secs: fields.date_secs, expires_secs },
        None => AuthSource::Header,
    };
    Ok(Caller { key: Some(key), session, payload, auth_source, signature: Some(SignatureVersion::V4) })
}

/// A key, with the restrictions and secret of a session, if any.
type Credentials = (Arc<KeyRow>, Option<Arc<SessionScope>>, Option<String>);

/// Looks up the key for an id or, with a security token, the session's parent key.
async fn credentials(
    now_secs: u64,
    request: RequestHead<'_>,
    id: &str,
    keys: &dyn KeyLookup,
) -> Result<Credentials, AuthError> {
    let token = single_header(request.headers, "x-amz-security-token")
        .or_else(|| request.query.get("X-Amz-Security-Token"));
    credentials_of(now_secs, id, token, keys).await
}

pub(super) async fn credentials_of(
    now_secs: u64,
    id: &str,
    token: Option<&str>,
    keys: &dyn KeyLookup,
) -> Result<Credentials, AuthError> {
    let unverified = match token {
        None => None,
        Some(token) => Some(UnverifiedToken::parse(token).ok_or(AuthError::SecurityToken)?),
    };
    let owner = unverified.as_ref().map_or(id, |unverified| unverified.session.key.as_str());
    let key = keys.find(owner).await.map_err(AuthError::Lookup)?;
    let key = key.ok_or_else(|| AuthError::UnknownKey { id: id.to_owned() })?;
    let Some(unverified) = unverified else { return Ok((key, None, None)) };
    let secret = unverified.secret(&key.secret, id).ok_or(AuthError::SecurityToken)?;
    if unverified.session.until_secs < now_secs {
        return Err(AuthError::SessionExpired);
    }
    let scope = unverified.into_scope().map_err(|_| AuthError::SecurityToken)?;
    check_trust(&key.id, Some(&scope), keys).await?;
    Ok((key, Some(Arc::new(scope)), Some(secret)))
}

fn parse_v2_signature(request: RequestHead<'_>) -> Result<Option<sigv2::SignatureFields>, AuthError> {
    match single_header(request.headers, AUTHORIZATION.as_str()) {
        Some(header) if header.starts_with("AWS ") => sigv2::SignatureFields::of_header(header).map(Some),
        None if presigned::is_version_2(request.query) => {
            sigv2::SignatureFields::of_query(request.query).map(Some)
        }
        _ => Ok(None),
    }
}

async fn authenticate_v2(
    config: &AuthConfig,
    now_secs: u64,
    request: RequestHead<'_>,
    fields: sigv2::SignatureFields,
    keys: &dyn KeyLookup,
) -> Result<Caller, AuthError> {
    let url_headers;
    let (request, auth_source) = match fields.expires {
        Some(expires_secs) if expires_secs < now_secs => {
            return Err(AuthError::Expired { expires_secs, server_secs: now_secs });
        }
        Some(expires_secs) => {
            url_headers = sigv2::headers_of_url(request.query, request.headers)?;
            (
                Signable { headers: &url_headers, ..request },
                AuthSource::Query { signed_secs: 0, expires_secs },
            )
        }
        None => {
            check_skew(
                config,
                now_secs,
                sigv2::request_date(request.headers).ok_or(AuthError::MissingDate)?,
            )?;
            (request, AuthSource::Header)
        }
    };
    let payload = plain_payload(request.headers)?.ok_or(AuthError::UnsupportedMechanism)?;
    let (key, session, secret) = credentials(now_secs, request, &fields.access_key, keys).await?;
    let is_signed_by = |request: RequestHead<'_>| {
        let bucket = vhost::bucket_of_host(request.host, config.root_domain.as_deref());
        fields.is_signed_by(secret.as_deref().unwrap_or(&key.secret), request, bucket.as_deref())
    };
    // Clients sign the public path, including the prefix that a proxy strips.
    let is_signed_for_public_url = |PublicUrl { path, .. }: &PublicUrl| {
        is_signed_by(Signable { raw_path: &format!("{path}{}", request.raw_path), ..request })
    };
    if !is_signed_by(request) && !config.public.as_ref().is_some_and(is_signed_for_public_url) {
        return Err(AuthError::BadSignatureWithoutDetails { access_key: fields.access_key });
    }
    Ok(Caller { key: Some(key), session, payload, auth_source, signature: Some(SignatureVersion::V2) })
}

fn check_skew(config: &AuthConfig, server_secs: u64, request_secs: u64) -> Result<(), AuthError> {
    let max_secs = config.max_skew_secs;
    if request_secs.abs_diff(server_secs) > max_secs {
        return Err(AuthError::Skewed { request_secs, server_secs, max_secs });
    }
    Ok(())
}

/// An anonymous caller. The bucket's policy and ACLs decide its access.
fn anonymous(headers: &HeaderMap) -> Result<Caller, AuthError> {
    let payload = plain_payload(headers)?.ok_or(AuthError::Anonymous)?;
    Ok(Caller { payload, ..Caller::anonymous() })
}

/// How the body is verified without a version 4 signature. `None` if the body has signed chunks, which require version 4.
fn plain_payload(headers: &HeaderMap) -> Result<Option<Payload>, AuthError> {
    let name = "x-amz-content-sha256";
    if !headers.contains_key(name) {
        return Ok(Some(Payload::Unsigned));
    }
    Ok(match PayloadKind::parse(single_header(headers, name).ok_or(AuthError::InvalidContentSha256)?)? {
        PayloadKind::Plain(payload) => Some(payload),
        PayloadKind::SignedChunks { .. } => None,
    })
}

fn parse_header_signature(
    config: &AuthConfig,
    now_secs: u64,
    request: RequestHead<'_>,
) -> Result<SignatureFields, AuthError> {
    let malformed = |text: &str| AuthError::MalformedHeader(text.to_owned());
    let header = single_header(request.headers, AUTHORIZATION.as_str())
        .ok_or_else(|| malformed("it is repeated or contains invalid characters."))?;
    let parsed = Authorization::parse(header)?;
    check_scope(config, &parsed.credential, false)?;
    let date_secs = request_date(request.headers).ok_or(AuthError::MissingDate)?;
    if date::amz(date_secs)[..8] != parsed.credential.date {
        return Err(malformed("the date in the Credential does not match the date of the request."));
    }
    check_skew(config, now_secs, date_secs)?;
    let payload_hash = single_header(request.headers, "x-amz-content-sha256")
        .ok_or(AuthError::MissingContentSha256)?
        .to_owned();
    Ok(SignatureFields {
        credential: parsed.credential,
        signed_headers: parsed.signed_headers,
        signature: parsed.signature,
        date_secs,
        payload_hash,
        expires_secs: None,
    })
}

fn parse_query_signature(
    config: &AuthConfig,
    now_secs: u64,
    request: RequestHead<'_>,
) -> Result<SignatureFields, AuthError> {
    let parsed = Presigned::parse(request.query)?;
    check_scope(config, &parsed.credential, true)?;
    if date::amz(parsed.date_secs)[..8] != parsed.credential.date {
        return Err(AuthError::MalformedQuery(
            "Error parsing the X-Amz-Credential parameter; its date does not match X-Amz-Date.".to_owned(),
        ));
    }
    parsed.check_time(now_secs, config.max_skew_secs)?;
    // The body is usually unknown when the URL is signed. If a hash is sent anyway, it is verified.
    let (in_header, in_query) =
        (single_header(request.headers, "x-amz-content-sha256"), request.query.get("X-Amz-Content-Sha256"));
    let is_signed = parsed.signed_headers.iter().any(|name| name == "x-amz-content-sha256");
    if !is_signed && in_query.is_some() && in_header.is_some_and(|header| Some(header) != in_query) {
        // A URL that was presigned for one body must not accept another.
        let text =
            "The header x-amz-content-sha256 and the X-Amz-Content-Sha256 parameter of the URL differ.";
        return Err(AuthError::MalformedQuery(text.to_owned()));
    }
    let payload_hash = in_header.or(in_query).unwrap_or("UNSIGNED-PAYLOAD").to_owned();
    Ok(SignatureFields {
        credential: parsed.credential,
        signed_headers: parsed.signed_headers,
        signature: parsed.signature,
        date_secs: parsed.date_secs,
        payload_hash,
        expires_secs: Some(parsed.date_secs + parsed.expires),
    })
}

/// A header's value, if it is given once and is text.
fn single_header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Scanning a request's few headers is cheaper than parsing and hashing `name`.
    let mut values = headers.iter().filter_map(|(sent, value)| (sent.as_str() == name).then_some(value));
    let value = values.next()?;
    if values.next().is_some() {
        return None;
    }
    std::str::from_utf8(value.as_bytes()).ok().map(str::trim)
}

fn request_date(headers: &HeaderMap) -> Option<u64> {
    if headers.contains_key("x-amz-date") {
        return single_header(headers, "x-amz-date").and_then(date::parse_amz);
    }
    let date = single_header(headers, DATE.as_str())?;
    date::parse_amz(date).or_else(|| date::parse_http(date))
}

fn check_scope(config: &AuthConfig, credential: &Credential, presigned: bool) -> Result<(), AuthError> {
    let malformed = |text: String| {
        if presigned {
            AuthError::MalformedQuery(format!("Error parsing the X-Amz-Credential parameter; {text}"))
        } else {
            AuthError::MalformedHeader(text)
        }
    };
    if credential.service != config.service {
        let (given, expected) = (&credential.service, config.service);
        return Err(malformed(format!(
            "incorrect service \"{given}\". This endpoint belongs to \"{expected}\"."
        )));
    }
    Ok(())
}

/// Every `x-amz-*` header must be signed, or a third party could alter the request.
fn check_headers_signed(headers: &HeaderMap, fields: &SignatureFields) -> Result<(), AuthError> {
    let mut unsigned: Vec<&str> = headers
        .keys()
        .map(http::HeaderName::as_str)
        .filter(|n| n.starts_with("x-amz-") && !MAY_BE_UNSIGNED.contains(n))
        .filter(|n| !(fields.expires_secs.is_some() && MAY_BE_UNSIGNED_IF_PRESIGNED.contains(n)))
        .filter(|n| !fields.signed_headers.iter().any(|s| s == n))
        .collect();
    if unsigned.is_empty() {
        return Ok(());
    }
    unsigned.sort_unstable();
    Err(AuthError::HeadersNotSigned(unsigned.join(", ")))
}

/// Checks the signature of the request as it arrived, and then as it may have been before it passed a proxy.
fn check_signature(
    config: &AuthConfig,
    request: RequestHead<'_>,
    fields: &SignatureFields,
    key: &SigningKey,
) -> Result<(), AuthError> {
    let check = |request: RequestHead<'_>| check_canonical_forms(config, request, fields, key);
    let Err(mut error) = check(request) else { return Ok(()) };
    let originals = proxy::original_headers(request.headers, &fields.signed_headers);
    for headers in &originals {
        match check(Signable { headers, ..request }) {
            Ok(()) => return Ok(()),
            // A header that can be restored is not the cause.
            Err(other) if matches!(error, AuthError::SignedHeaderMissing(_)) => error = other,
            Err(_) => {}
        }
    }
    let is_signed = |changed: RequestHead<'_>| {
        let mut versions = originals.iter().chain([request.headers]);
        versions.any(|headers| check(Signable { headers, ..changed }).is_ok())
    };
    let forwarded_host = single_header(request.headers, "x-forwarded-host");
    let change = if request.method == "GET" && is_signed(Signable { method: "HEAD", ..request }) {
        ProxyChange::HeadToGet
    } else if forwarded_host.is_some_and(|host| is_signed(Signable { host, ..request })) {
        ProxyChange::Host
    } else {
        return Err(error);
    };
    change.log();
    Err(AuthError::ChangedByProxy(change))
}

fn check_canonical_forms(
    config: &AuthConfig,
    request: RequestHead<'_>,
    fields: &SignatureFields,
    key: &SigningKey,
) -> Result<(), AuthError> {
    let signed_headers: Vec<&str> = fields.signed_headers.iter().map(String::as_str).collect();
    let hash_is_signed = signed_headers.contains(&"x-amz-content-sha256");
    let declared_hash: &str = match request.query.get("X-Amz-Content-Sha256") {
        _ if fields.expires_secs.is_none() || hash_is_signed => &fields.payload_hash,
        Some(in_query) => in_query,
        None => "UNSIGNED-PAYLOAD",
    };
    let sign_as = |request: Signable<'_>, form| -> Result<Signed, AuthError> {
        let canonical = canonical::canonical_request(request, form, &signed_headers, declared_hash)
            .map_err(|missing| AuthError::SignedHeaderMissing(missing.0))?;
        Ok(Signed::new(canonical, fields.date_secs, &fields.credential))
    };
    let is_valid = |signed: &Signed| sigv4::equal(&key.sign(&signed.string_to_sign), &fields.signature);
    let signed = sign_as(request, CanonicalForm::Encoded)?;
    if is_valid(&signed) {
        return Ok(());
    }
    let fallback_forms: &[CanonicalForm] = if fields.credential.service == "s3" {
        &[CanonicalForm::Raw, CanonicalForm::ValuesAsSent]
    } else {
        &[CanonicalForm::Raw, CanonicalForm::DoubleEncoded]
    };
    for form in fallback_forms {
        if is_valid(&sign_as(request, *form)?) {
            return Ok(());
        }
    }
    // Browsers and most SDKs leave out a default port that the configuration spells out.
    let normalized = config.public.iter().map(|url| Cow::Owned(url.clone().normalized()));
    for url in config.public.iter().map(Cow::Borrowed).chain(normalized) {
        let PublicUrl { host, path, .. } = &*url;
        // The client signed the public host and path, which a proxy has rewritten.
        let (raw_path, decoded) = (format!("{path}{}", request.raw_path), format!("{path}{}", request.path));
        let public = Signable { raw_path: &raw_path, path: &decoded, host, ..request };
        for form in [CanonicalForm::Encoded, CanonicalForm::Raw, CanonicalForm::ValuesAsSent] {
            if is_valid(&sign_as(public, form)?) {
                return Ok(());
            }
        }
    }
    Err(AuthError::BadSignature(Box::new(SignatureMismatch {
        access_key: fields.credential.access_key.clone(),
        provided: fields.signature.clone(),
        signed,
        is_proxied: proxies::is_proxied(request.headers),
    })))
}

/// A parsed `x-amz-content-sha256` value. Becomes a [`Payload`] once the signing key is known.
enum PayloadKind {
    Plain(Payload),
    SignedChunks { trailers: bool },
}

impl PayloadKind {
    fn parse(text: &str) -> Result<Self, AuthError> {
        Ok(match text {
            "UNSIGNED-PAYLOAD" => Self::Plain(Payload::Unsigned),
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => {
                Self::Plain(Payload::Chunked { signer: None, trailers: true })
            }
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" => Self::SignedChunks { trailers: false },
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => Self::SignedChunks { trailers: true },
            other if other.starts_with("STREAMING-") => {
                return Err(AuthError::UnsupportedPayload(other.chars().take(80).collect()));
            }
            other => {
                let mut hash = [0; 32];
                hex::decode_to_slice(other, &mut hash).map_err(|_| AuthError::InvalidContentSha256)?;
                Self::Plain(Payload::Hashed(hash))
            }
        })
    }

    fn with_signer(self, fields: &SignatureFields, key: SigningKey) -> Payload {
        match self {
            Self::Plain(payload) => payload,
            Self::SignedChunks { trailers } => {
                let (date, scope) = (date::amz(fields.date_secs), fields.credential.scope());
                let signer = ChunkSigner::new(key, &date, &scope, &fields.signature);
                Payload::Chunked { signer: Some(signer), trailers }
            }
        }
    }
}
