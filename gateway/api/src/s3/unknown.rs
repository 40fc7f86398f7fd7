//! Unknown headers and query parameters. They are ignored, as in S3, but counted and logged. The operator can choose to reject them.

use super::error::{S3Error, S3Result};
use super::operation::Operation;
use hayloft_common::config::UnknownNames;
use hayloft_common::telemetry::metric::IgnoredMetrics;
use hayloft_gateway_http::query::Query;
use http::HeaderMap;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Caps the metric's label cardinality, because clients choose the names. Further names count as `other`.
const MAX_NAMES: usize = 100;
const MAX_NAME_LEN: usize = 64;

/// `x-amz-…` headers that some operation honours or rejects by name, or that have no effect. `*` is a wildcard.
const KNOWN: [&str; 44] = [
    "acl",
    "api-version",
    "bucket-namespace",
    "bucket-object-lock-*",
    "bypass-governance-retention",
    "cf-id",
    "checksum-*",
    "confirm-remove-self-bucket-access",
    "content-sha256",
    "copy-source*",
    "date",
    "decoded-content-length",
    "expected-bucket-owner",
    "grant-*",
    "id-2",
    "if-match-*",
    "max-parts",
    "meta-*",
    "metadata-directive",
    "mfa",
    "mp-object-size",
    "object-annotation-directive",
    "object-attributes",
    "object-lock-*",
    "object-ownership",
    "optional-object-attributes",
    "part-number-marker",
    "request-payer",
    "sdk-checksum-algorithm",
    "security-token",
    "server-side-encryption*",
    "signature-age",
    "skip-destination-validation",
    "source-expected-bucket-owner",
    "storage-class",
    "tagging",
    "tagging-directive",
    "te",
    "trailer",
    "trailer-signature",
    "transition-default-minimum-object-size",
    "user-agent",
    "website-redirect-location",
    "write-offset-bytes",
];

fn is_known(header: &str) -> bool {
    let Some(name) = header.strip_prefix("x-amz-") else { return true };
    KNOWN.iter().any(|known| match known.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *known,
    })
}

/// The policy for unknown names.
#[derive(Debug, Clone, Default)]
pub struct UnknownNameHandler {
    rule: UnknownNames,
    metrics: Option<IgnoredMetrics>,
    seen: Arc<Mutex<BTreeSet<String>>>,
}

impl UnknownNameHandler {
    pub fn new(rule: UnknownNames, metrics: Option<IgnoredMetrics>) -> Self {
        Self { rule, metrics, seen: Arc::default() }
    }

    /// Rejects or counts the names that `operation` does not know.
    pub fn check(&self, operation: &Operation, headers: &HeaderMap, query: &Query) -> S3Result<()> {
        let headers = headers.keys().map(http::HeaderName::as_str).filter(|name| !is_known(name));
        let parameters = query.iter().map(|(name, _)| name);
        // SDKs add the operation's name to the URL.
        let parameters = parameters.filter(|name| *name != "x-id" && !operation.has_param(name));
        for name in headers.chain(parameters) {
            if self.rule == UnknownNames::Refuse {
                let text = format_args!("`{name}` for {} (s3_api.unknown = \"refuse\")", operation.name);
                return Err(S3Error::not_implemented(text));
            }
            self.record(name);
        }
        Ok(())
    }

    fn record(&self, name: &str) {
        let mut seen = self.seen.lock();
        let is_new = !seen.contains(name);
        let label =
            if is_new && (seen.len() >= MAX_NAMES || name.len() > MAX_NAME_LEN) { "other" } else { name };
        if is_new && label == name {
            seen.insert(name.to_owned());
            tracing::info!(name, "ignoring an unknown request header or query parameter");
        }
        drop(seen);
        if let Some(metrics) = &self.metrics {
            metrics.ignored.with_label_values(&[label]).inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::operations;
    use hayloft_common::telemetry::metric::Metrics;
    use http::{HeaderName, HeaderValue};

    #[test]
    fn unknown_names_are_counted_or_rejected() {
        let headers = |name| [(HeaderName::from_static(name), HeaderValue::from_static("1"))];
        let operation = operations::all().find(|operation| operation.name == "GetObject").unwrap();
        let metrics = Metrics::new("test").unwrap();
        let ignored = IgnoredMetrics::new(&metrics).unwrap();
        let is_accepted = |rule, name, query| {
            let headers = headers(name).into_iter().collect();
            let unknown = UnknownNameHandler::new(rule, Some(ignored.clone()));
            unknown.check(operation, &headers, &Query::parse(query).unwrap()).is_ok()
        };
        let known = [("x-amz-meta-a", "versionId=null&x-id=GetObject"), ("range", ""), ("x-amz-date", "")];
        for (name, query) in known {
            assert!(is_accepted(UnknownNames::Refuse, name, query), "{name} {query}");
        }
        for (name, query) in [("x-amz-future-option", ""), ("range", "utm_source=a")] {
            assert!(
                !is_accepted(UnknownNames::Refuse, name, query)
                    && is_accepted(UnknownNames::Ignore, name, query)
            );
        }
        let text = metrics.render().unwrap();
        for name in ["x-amz-future-option", "utm_source"] {
            assert!(text.contains(&format!("hayloft_s3_ignored_total{{name=\"{name}\"}} 1")), "{text}");
        }
        assert!(!text.contains("x-amz-date"), "{text}");
    }
}
