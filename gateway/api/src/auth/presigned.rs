//! Parses and creates presigned URLs, which carry a version 4 signature in the query string. No I/O.
//!
//! Any other `x-amz-…` parameter of a presigned URL is treated as a request header: see [`hoisted`].

use super::AuthError;
use super::canonical::{CanonicalForm, Signable, canonical_request};
use super::error::Signed;
use super::public_url::PublicUrl;
use super::sigv4::{ALGORITHM, Credential, SigningKey, parse_signature, parse_signed_headers};
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::{date, percent};

/// The maximum validity in seconds: seven days.
pub const MAX_EXPIRES: u64 = 7 * 24 * 3600;

/// The parameters that make a presigned URL.
pub const PARAMETERS: [&str; 6] = [
    "X-Amz-Algorithm",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-SignedHeaders",
    "X-Amz-Signature",
];

/// The signature of a presigned URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Presigned {
    pub credential: Credential,
    /// When it was signed, in seconds since the epoch.
    pub date_secs: u64,
    /// Its validity in seconds, at most [`MAX_EXPIRES`]. With 0 it is never valid.
    pub expires: u64,
    pub signed_headers: Vec<String>,
    pub signature: String,
}

impl Presigned {
    /// Parses the parameters of a query that has at least one of them.
    pub fn parse(query: &Query) -> Result<Self, AuthError> {
        let bad = |text: &str| AuthError::MalformedQuery(text.to_owned());
        let get = |name: &str| {
            query.get(name).ok_or_else(|| {
                bad("Query-string authentication version 4 requires the X-Amz-Algorithm, X-Amz-Credential, X-Amz-Signature, X-Amz-Date, X-Amz-SignedHeaders, and X-Amz-Expires parameters.")
            })
        };
        if get("X-Amz-Algorithm")? != ALGORITHM {
            return Err(bad("X-Amz-Algorithm only supports \"AWS4-HMAC-SHA256\""));
        }
        let credential = Credential::parse(get("X-Amz-Credential")?).ok_or_else(|| {
            bad("Error parsing the X-Amz-Credential parameter; the Credential is mal-formed; expecting \"<YOUR-AKID>/YYYYMMDD/REGION/SERVICE/aws4_request\".")
        })?;
        let date_secs = date::parse_amz(get("X-Amz-Date")?)
            .ok_or_else(|| bad("X-Amz-Date must be in the ISO8601 Long Format \"yyyyMMdd'T'HHmmss'Z'\""))?;
        let expires: i64 =
            get("X-Amz-Expires")?.parse().map_err(|_| bad("X-Amz-Expires should be a number"))?;
        // Signers that are given a deadline in the past write a negative number: such a URL has expired.
        let expires = u64::try_from(expires).unwrap_or(0);
        if expires > MAX_EXPIRES {
            return Err(bad("X-Amz-Expires must be less than a week (in seconds) that is 604800"));
        }
        let signed_headers = parse_signed_headers(get("X-Amz-SignedHeaders")?)
            .ok_or_else(|| bad("X-Amz-SignedHeaders must be unique lower-case names that include host"))?;
        let signature = parse_signature(get("X-Amz-Signature")?)
            .ok_or_else(|| bad("X-Amz-Signature must be 64 hexadecimal digits"))?;
        Ok(Self { credential, date_secs, expires, signed_headers, signature })
    }

    /// Whether the URL may be used at `now` (seconds); `skew` is how far clocks may be apart.
    pub fn check_time(&self, now: u64, skew: u64) -> Result<(), AuthError> {
        if self.date_secs > now.saturating_add(skew) {
            return Err(AuthError::NotYetValid { starts_secs: self.date_secs, server_secs: now });
        }
        let expires_secs = self.date_secs + self.expires;
        if now > expires_secs || self.expires == 0 {
            return Err(AuthError::Expired { expires_secs, server_secs: now });
        }
        Ok(())
    }
}

/// A presigned GET URL for an object.
pub struct Link<'a> {
    /// The public URL of the S3 port.
    pub at: &'a PublicUrl,
    pub region: &'a str,
    pub bucket: &'a str,
    pub object: &'a str,
    /// More parameters, such as `versionId`.
    pub query: &'a [(&'a str, &'a str)],
    /// How long the URL stays valid.
    pub seconds: u64,
}

impl Link<'_> {
    /// Returns the URL, signed with an access key.
    pub fn sign(&self, (id, secret): (&str, &str), now_secs: u64) -> String {
        let date = date::amz(now_secs);
        let credential = Credential {
            access_key: id.to_owned(),
            date: date[..8].to_owned(),
            region: self.region.to_owned(),
            service: "s3".to_owned(),
        };
        let credential_text = format!("{id}/{}", credential.scope());
        let seconds = self.seconds.clamp(1, MAX_EXPIRES).to_string();
        let auth_parameters = [
            ("X-Amz-Algorithm", ALGORITHM),
            ("X-Amz-Credential", &credential_text),
            ("X-Amz-Date", &date),
            ("X-Amz-Expires", &seconds),
            ("X-Amz-SignedHeaders", "host"),
        ];
        let pairs = self.query.iter().chain(&auth_parameters);
        let pairs = pairs
            .map(|(name, value)| format!("{}={}", percent::encode(name, true), percent::encode(value, true)));
        let text = pairs.collect::<Vec<_>>().join("&");
        let path = format!("{}/{}/{}", self.at.path, self.bucket, self.object);
        let raw_path = percent::encode(&path, false);
        let request = Signable {
            method: "GET",
            raw_path: &raw_path,
            path: &path,
            query: &Query::parse(&text).unwrap_or_default(),
            headers: &http::HeaderMap::new(),
            host: &self.at.host,
        };
        // Cannot fail: only the host header is signed.
        let canonical = canonical_request(request, CanonicalForm::Encoded, &["host"], "UNSIGNED-PAYLOAD");
        let signed = Signed::new(canonical.unwrap_or_default(), now_secs, &credential);
        let signature = SigningKey::derive(secret, &credential).sign(&signed.string_to_sign);
        format!("{}://{}{raw_path}?{text}&X-Amz-Signature={signature}", self.at.scheme, self.at.host)
    }
}

/// Whether a query looks like a version 4 presigned URL.
pub fn is_presigned(query: &Query) -> bool {
    query.has("X-Amz-Signature") || query.has("X-Amz-Algorithm") || query.has("X-Amz-Credential")
}

/// Whether a query is a presigned URL of version 2.
pub fn is_version_2(query: &Query) -> bool {
    query.has("Signature") && query.has("AWSAccessKeyId")
}

/// Removes the authentication parameters from a verified query. Also removes and returns the `x-amz-*` headers that the signer moved
/// ("hoisted") into the query, with lower-case names.
pub fn hoisted(query: &mut Query) -> Vec<(String, String)> {
    query.take(|name| PARAMETERS.contains(&name));
    let is_header = |name: &str| name.get(..6).is_some_and(|p| p.eq_ignore_ascii_case("x-amz-"));
    query.take(is_header).into_iter().map(|(name, value)| (name.to_ascii_lowercase(), value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const QUERY: &str = "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";

    #[test]
    fn aws_example_query_parses() {
        let parsed = Presigned::parse(&Query::parse(QUERY).unwrap()).unwrap();
        assert_eq!((parsed.date_secs, parsed.expires), (1_369_353_600, 86400));
        assert_eq!(parsed.signed_headers, ["host"]);
    }

    #[test]
    fn each_broken_parameter_is_refused() {
        for (from, to) in [
            ("AWS4-HMAC-SHA256", "AWS4-ECDSA-P256-SHA256"),
            ("X-Amz-Credential=", "x="),
            ("20130524T000000Z", "2013"),
            ("Expires=86400", "Expires=604801"),
            ("Expires=86400", "Expires=soon"),
            ("SignedHeaders=host", "SignedHeaders=range"),
            ("Signature=aeeed9", "Signature=zeeed9"),
            ("&X-Amz-Signature", "&y"),
        ] {
            let query = Query::parse(&QUERY.replace(from, to)).unwrap();
            assert!(matches!(Presigned::parse(&query), Err(AuthError::MalformedQuery(_))), "{to}");
        }
    }

    #[test]
    fn a_url_is_valid_from_its_date_until_it_expires() {
        let url = Presigned::parse(&Query::parse(QUERY).unwrap()).unwrap();
        let start = url.date_secs;
        assert!(url.check_time(start, 900).is_ok());
        assert!(url.check_time(start - 900, 900).is_ok());
        assert!(matches!(url.check_time(start - 901, 900), Err(AuthError::NotYetValid { .. })));
        assert!(url.check_time(start + 86400, 900).is_ok());
        assert!(matches!(url.check_time(start + 86401, 900), Err(AuthError::Expired { .. })));
    }

    #[test]
    fn a_url_without_a_positive_validity_has_expired() {
        for expires in ["Expires=0", "Expires=-7"] {
            let url =
                Presigned::parse(&Query::parse(&QUERY.replace("Expires=86400", expires)).unwrap()).unwrap();
            assert!(
                matches!(url.check_time(url.date_secs, 900), Err(AuthError::Expired { .. })),
                "{expires}"
            );
        }
    }

    #[test]
    fn hoisted_headers_are_extracted_from_the_query() {
        let mut query =
            Query::parse(&format!("{QUERY}&X-Amz-Meta-A=1&x-amz-acl=private&partNumber=3")).unwrap();
        let headers = hoisted(&mut query);
        assert_eq!(headers, [("x-amz-meta-a".into(), "1".into()), ("x-amz-acl".into(), "private".into())]);
        assert_eq!(query.iter().collect::<Vec<_>>(), [("partNumber", "3")]);
    }

    /// The example from the AWS documentation, with the bucket in the path.
    #[test]
    fn link_is_a_well_formed_presigned_url() {
        let at = PublicUrl::parse("https://examplebucket.s3.amazonaws.com").unwrap();
        let link = Link {
            at: &at,
            region: "us-east-1",
            bucket: "a b",
            object: "ä/?.txt",
            query: &[("versionId", "1+")],
            seconds: 60,
        };
        let url = link.sign(("AKIAIOSFODNN7EXAMPLE", "secret"), 1_369_353_600);
        let (path, query) = url.split_once('?').unwrap();
        assert_eq!(path, "https://examplebucket.s3.amazonaws.com/a%20b/%C3%A4/%3F.txt");
        let parsed = Presigned::parse(&Query::parse(query).unwrap()).unwrap();
        assert_eq!((parsed.expires, parsed.date_secs), (60, 1_369_353_600));
        assert!(query.starts_with("versionId=1%2B&X-Amz-Algorithm="), "{query}");
    }

    proptest! {
        #[test]
        fn arbitrary_query_does_not_panic(text in any::<String>()) {
            if let Ok(query) = Query::parse(&text) {
                let _ = Presigned::parse(&query);
            }
        }
    }
}
