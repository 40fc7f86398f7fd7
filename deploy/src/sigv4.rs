//! AWS Signature Version 4, for the commands that use the S3 and K2V APIs.
//!
//! Follows "Signature Calculations for the Authorization Header" in the S3 API reference.

use crate::http::HttpError;
use bytes::Bytes;
use hayloft_common::config::Secret;
use hayloft_common::date::write_iso;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::Request;
use hyper::header::HeaderValue;
use sha2::{Digest as _, Sha256};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// An access key, and the region that it signs for.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
}

impl Credentials {
    /// Signs the body and all present headers of a request from [`crate::http::HttpClient::request`], whose path and
    /// query are already in canonical form. `service` is `s3` or `k2v`.
    pub fn sign(
        &self,
        request: &mut Request<Bytes>,
        service: &str,
        now_millis: u64,
    ) -> Result<(), HttpError> {
        let digits: String = write_iso(now_millis).chars().filter(char::is_ascii_digit).take(14).collect();
        let (day, time) = digits.split_at(digits.len().min(8));
        let date = format!("{day}T{time}Z");
        let body_hash = hex::encode(Sha256::digest(request.body()));
        set_header(request, "x-amz-date", &date)?;
        set_header(request, "x-amz-content-sha256", &body_hash)?;

        let mut headers: Vec<_> =
            request.headers().iter().map(|(name, value)| (name.as_str(), value)).collect();
        headers.sort_unstable();
        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let uri = request.uri();
        let mut canonical =
            vec![request.method().to_string(), uri.path().into(), uri.query().unwrap_or_default().into()];
        for (name, value) in headers {
            canonical.push(format!("{name}:{}", String::from_utf8_lossy(value.as_bytes()).trim()));
        }
        canonical.extend([String::new(), names.clone(), body_hash]);

        let scope = [day, &self.region, service, "aws4_request"];
        let secret = format!("AWS4{}", self.secret_key.expose()).into_bytes();
        let key = scope.iter().try_fold(secret, |key, part| hmac(&key, part))?;
        let scope = scope.join("/");
        let canonical_hash = hex::encode(Sha256::digest(canonical.join("\n")));
        let signature = hex::encode(hmac(&key, &[ALGORITHM, &date, &scope, &canonical_hash].join("\n"))?);
        let authorization = format!(
            "{ALGORITHM} Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
            self.access_key
        );
        set_header(request, "authorization", &authorization)
    }
}

fn set_header(request: &mut Request<Bytes>, name: &'static str, value: &str) -> Result<(), HttpError> {
    request.headers_mut().insert(name, HeaderValue::from_str(value).map_err(hyper::http::Error::from)?);
    Ok(())
}

fn hmac(key: &[u8], message: &str) -> Result<Vec<u8>, HttpError> {
    let mac =
        Hmac::<Sha256>::new_from_slice(key).map_err(|error| HttpError::InvalidRequest(error.to_string()))?;
    Ok(mac.chain_update(message).finalize().into_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::HttpClient;
    use hayloft_common::env::Env;

    /// The signature of a GET with the key, host and date of AWS's examples.
    fn signature(path: &str, query: &[(&str, &str)]) -> String {
        let credentials = Credentials {
            region: "us-east-1".into(),
            access_key: "AKIAIOSFODNN7EXAMPLE".into(),
            secret_key: Secret::new("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"),
        };
        let client = HttpClient::new(Env::real(), "http://examplebucket.s3.amazonaws.com", None).unwrap();
        let mut request = client.request("GET", path, query).body(Bytes::new()).unwrap();
        credentials.sign(&mut request, "s3", 1_369_353_600_000).unwrap();
        request.headers()["authorization"].to_str().unwrap().rsplit('=').next().unwrap().to_owned()
    }

    #[test]
    fn signatures_match_those_of_aws() {
        assert_eq!(
            signature("/test.txt", &[]),
            "df548e2ce037944d03f3e68682813b093763996d597cf890ca3d9037fd231eb4"
        );
        assert_eq!(
            signature("/", &[("prefix", "J"), ("max-keys", "2")]),
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
        );
    }
}
