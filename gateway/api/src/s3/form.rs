//! PostObject: an upload by HTML form is a PutObject with another kind of signature.
//!
//! The fields before the file become the headers of that request and the file becomes its body. From there on it is
//! authorized and run like any other PutObject; only the response differs.

use super::config::S3Config;
use super::error::{Code, S3Error, S3Result};
use super::headers::{ACL, TAGS};
use super::request::S3Request;
use super::response::S3Response;
use super::tags;
use super::xml::{self, XmlWriter};
use crate::auth::form::{self, Fields, FormError, Signed, field};
use crate::auth::{Attempt, Payload};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use hayloft_common::schema::setting::Tagging;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::body::{ReadError, RequestBody, ResponseBody};
use hayloft_gateway_http::percent;
use hayloft_gateway_http::response::set_header;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use multer::{Field, Multipart};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};

/// The limit on bytes of field values before the file, as in S3.
const MAX_FIELD_BYTES: usize = 20 << 10;
/// The limit on all bytes before the file's content, which are read before authentication.
const MAX_PREAMBLE: usize = 32 << 10;
/// Fields that are headers of PutObject, besides those that begin with `x-amz-`.
const HEADERS: [&str; 9] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-md5",
    "content-type",
    "expires",
    "if-match",
    "if-none-match",
];
/// `x-amz-` fields that belong to the signature, or would describe a body that a form doesn't have.
const NON_HEADER_FIELDS: [&str; 8] = [
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-trailer",
];
/// Headers of the POST request that are passed on to PutObject. No signature covers them, so the list holds only headers whose
/// sole possible effect is to fail the write.
const FORWARDED_HEADERS: [&str; 3] = ["if-match", "if-none-match", "x-amz-expected-bucket-owner"];

/// The data for a form's response.
pub(super) struct Reply {
    fields: Fields,
    bucket: String,
    key: String,
    /// The bucket's URL.
    url: String,
}

fn malformed(text: impl std::fmt::Display) -> S3Error {
    let start = "The body of your POST request is not well-formed multipart/form-data.";
    S3Error::new(Code::MalformedPOSTRequest, format!("{start} {text}"))
}

fn too_long() -> S3Error {
    let text = "Your POST request fields preceding the upload file were too large.";
    S3Error::new(Code::MaxPostPreDataLengthExceeded, text)
}

/// Reads the form up to its file, verifies its signature and policy, and gives `request` the form's caller, key, headers
/// and body.
pub(super) async fn unpack(request: &mut S3Request, config: &S3Config, gateway: &Gateway) -> S3Result<Reply> {
    let boundary =
        multer::parse_boundary(request.header("content-type")?.unwrap_or_default()).map_err(malformed)?;
    let body = std::mem::replace(request.body.get_mut(), stream::empty().boxed());
    let (fields, file) = read_preamble(body, boundary).await?;
    let key = field(&fields, "key").filter(|key| !key.is_empty()).ok_or_else(|| {
        let text = "Bucket POST must contain a field named 'key'. If it is specified, please check the order of the fields.";
        S3Error::argument("key", "", text)
    })?;
    key.clone_into(&mut request.object);
    if let Some(signed) = Signed::of(&fields)? {
        let (attempt, requester) = (Attempt::new(gateway), &mut request.requester);
        let result = signed.authenticate(&config.auth, requester.now_secs, &attempt).await;
        let peer = requester.address.map_or_default(|address| address.to_string());
        requester.caller = attempt.finish(&peer, result).await?;
        let sizes = form::check(&fields, &request.bucket, request.requester.now_secs * 1000);
        request.allowed_sizes = Some(sizes.map_err(|error| match error {
            FormError::Malformed(_) => S3Error::new(Code::InvalidPolicyDocument, error.to_string()),
            _ => S3Error::access_denied(error.to_string()),
        })?);
    }
    request.headers = headers_of(&fields, &request.headers)?;
    request.payload = Payload::Unsigned;
    *request.body.get_mut() =
        file.map(|chunk| chunk.map_err(|error| ReadError::Broken(error.to_string()))).boxed();
    Ok(Reply {
        fields,
        bucket: request.bucket.clone(),
        key: request.object.clone(),
        url: request.url.clone(),
    })
}

/// Reads the fields, and returns them with the file. `MAX_PREAMBLE` is enforced on the raw body, because the parser buffers all that it reads.
async fn read_preamble(body: RequestBody, boundary: String) -> S3Result<(Fields, Field<'static>)> {
    let allowance = Arc::new(AtomicUsize::new(MAX_PREAMBLE));
    let mut parsing = pin!(read_fields(Multipart::new(limit_reads(body, allowance.clone()), boundary)));
    let parsed = std::future::poll_fn(|task| match parsing.as_mut().poll(task) {
        Poll::Pending if allowance.load(Ordering::Relaxed) == 0 => Poll::Ready(Err(too_long())),
        polled => polled,
    })
    .await;
    allowance.store(usize::MAX, Ordering::Relaxed);
    parsed
}

/// A body that pauses after `allowance` bytes. It registers no waker then, so the reader must check the allowance.
fn limit_reads(mut body: RequestBody, allowance: Arc<AtomicUsize>) -> RequestBody {
    let mut rest = Bytes::new();
    let next = move |task: &mut std::task::Context<'_>| {
        let remaining = allowance.load(Ordering::Relaxed);
        if remaining == 0 {
            return Poll::Pending;
        }
        if rest.is_empty() {
            match ready!(body.poll_next_unpin(task)) {
                Some(Ok(chunk)) => rest = chunk,
                end => return Poll::Ready(end),
            }
        }
        let chunk = rest.split_to(rest.len().min(remaining));
        allowance.store(remaining - chunk.len(), Ordering::Relaxed);
        Poll::Ready(Some(Ok(chunk)))
    };
    stream::poll_fn(next).boxed()
}

async fn read_fields(mut parts: Multipart<'static>) -> S3Result<(Fields, Field<'static>)> {
    let mut fields = Fields::new();
    let file = loop {
        let part = parts.next_field().await.map_err(malformed)?;
        let part = part.ok_or_else(|| {
            S3Error::argument("file", "0", "POST requires exactly one file upload per request.")
        })?;
        let name = part.name().unwrap_or_default().to_ascii_lowercase();
        if name == "file" {
            break part;
        }
        let value = String::from_utf8(part.bytes().await.map_err(malformed)?.into());
        let value = value.map_err(|_| malformed(format_args!("The field `{name}` is not UTF-8.")))?;
        // The policy is checked against one value, so a second one would be stored unchecked.
        if field(&fields, &name).is_some() && !name.starts_with("x-ignore-") {
            return Err(S3Error::argument(&name, &value, "A form field is given more than once."));
        }
        fields.push((name, value));
    };
    // Some browsers send the whole path.
    let file_name = file.file_name().unwrap_or_default().rsplit(['/', '\\']).next().unwrap_or_default();
    let mut total = 0;
    for (_, value) in &mut fields {
        total += value.len() + value.matches("${filename}").count() * file_name.len();
        if total > MAX_FIELD_BYTES {
            return Err(too_long());
        }
        *value = value.replace("${filename}", file_name);
    }
    Ok((fields, file))
}

/// The headers of the PutObject that a form stands for.
fn headers_of(fields: &Fields, post_headers: &HeaderMap) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    // The length of the file is known only at its end.
    headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    for (name, value) in fields {
        let (header, value) = match name.as_str() {
            "acl" => (ACL, value.clone()),
            "tagging" => match tags::write(&xml::read_setting::<Tagging>(value.as_bytes())?.set)? {
                Some(tags) => (TAGS, tags),
                None => continue,
            },
            name if HEADERS.contains(&name) => (name, value.clone()),
            name if name.starts_with("x-amz-") && !NON_HEADER_FIELDS.contains(&name) => (name, value.clone()),
            _ => continue,
        };
        let invalid = || S3Error::argument(name, &value, "The field is not a valid header.");
        let header = HeaderName::try_from(header).map_err(|_| invalid())?;
        headers.append(header, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?);
    }
    for name in FORWARDED_HEADERS {
        for value in post_headers.get_all(name) {
            headers.append(name, value.clone());
        }
    }
    Ok(headers)
}

impl Reply {
    /// Turns the response of PutObject into the one that the form asks for.
    pub(super) fn response(&self, put_response: S3Response) -> S3Response {
        let (mut head, _) = put_response.into_parts();
        let etag = head.headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default();
        let etag = etag.trim_matches('"').to_owned();
        let mut location =
            format!("{}/{}", self.url.trim_end_matches('/'), percent::encode(&self.key, false));
        let mut body = ResponseBody::Empty;
        let redirect =
            field(&self.fields, "success_action_redirect").or_else(|| field(&self.fields, "redirect"));
        head.status = match (redirect, field(&self.fields, "success_action_status")) {
            (Some(redirect), _) if redirect.starts_with("http://") || redirect.starts_with("https://") => {
                let separator = if redirect.contains('?') { '&' } else { '?' };
                let (bucket, key) = (percent::encode(&self.bucket, true), percent::encode(&self.key, true));
                location = format!("{redirect}{separator}bucket={bucket}&key={key}&etag=%22{etag}%22");
                StatusCode::SEE_OTHER
            }
            (_, Some("200")) => StatusCode::OK,
            (_, Some("201")) => {
                let mut xml = XmlWriter::document();
                xml.open("PostResponse").text("Location", &location).text("Bucket", &self.bucket);
                xml.text("Key", &self.key).etag(&etag).close("PostResponse");
                body = ResponseBody::from(xml.finish());
                head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
                StatusCode::CREATED
            }
            _ => StatusCode::NO_CONTENT,
        };
        set_header(&mut head.headers, header::LOCATION, &location);
        Response::from_parts(head, body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a body of `start` followed by endless copies of `chunk`, and a counter of the bytes read.
    fn endless(start: &'static str, chunk: Vec<u8>) -> (RequestBody, Arc<AtomicUsize>) {
        let bytes_read = Arc::new(AtomicUsize::new(0));
        let counter = bytes_read.clone();
        let chunks = stream::iter([Bytes::from(start)]).chain(stream::repeat(Bytes::from(chunk)));
        let count = move |chunk: Bytes| {
            counter.fetch_add(chunk.len(), Ordering::Relaxed);
            Ok(chunk)
        };
        (chunks.map(count).boxed(), bytes_read)
    }

    #[tokio::test]
    async fn no_more_than_the_limit_is_read_before_the_file() {
        let ignored = b"--B\r\nContent-Disposition: form-data; name=\"x-ignore-a\"\r\n\r\n\r\n".to_vec();
        for (start, chunk) in [
            ("", vec![b'a'; 1000]),
            ("--B\r\nContent-Disposition: ", vec![b'a'; 1000]),
            ("--B\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n", vec![b'a'; 1000]),
            ("", ignored),
        ] {
            let (body, bytes_read) = endless(start, chunk);
            let error = read_preamble(body, "B".into()).await.err().unwrap();
            assert_eq!(error.code, Code::MaxPostPreDataLengthExceeded, "{start}");
            assert!(bytes_read.load(Ordering::Relaxed) <= MAX_PREAMBLE + 1000, "{start}");
        }
    }
}
