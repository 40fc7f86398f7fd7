//! S3 CORS rules: which web origins may access a bucket from a browser.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

const MAX_RULES: usize = 100;
const METHODS: &[&str] = &["GET", "PUT", "POST", "DELETE", "HEAD"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cors {
    #[serde(rename = "CORSRule", default)]
    pub rules: Vec<CorsRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CorsRule {
    #[serde(rename = "ID", default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(rename = "AllowedOrigin", default)]
    pub origins: Vec<String>,
    #[serde(rename = "AllowedMethod", default)]
    pub methods: Vec<String>,
    #[serde(rename = "AllowedHeader", default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    #[serde(rename = "ExposeHeader", default, skip_serializing_if = "Vec::is_empty")]
    pub exposed: Vec<String>,
    #[serde(rename = "MaxAgeSeconds", default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<u32>,
}

impl Setting for Cors {
    const NUMBER: u16 = super::number::CORS;
    const NAME: &'static str = "cors";
    const ELEMENT: &'static str = "CORSConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        let len = self.rules.len();
        if len == 0 || len > MAX_RULES {
            return Err(Refusal::Malformed(format!("expected 1 to {MAX_RULES} rules, found {len}")));
        }
        self.rules.iter().try_for_each(CorsRule::check)
    }
}

impl Cors {
    /// The first rule that allows this origin and method. `headers` are the request headers that a preflight announces.
    pub fn rule_for(&self, origin: &str, method: &str, headers: &[&str]) -> Option<&CorsRule> {
        self.rules.iter().find(|rule| {
            rule.origins.iter().any(|allowed| matches(allowed, origin))
                && rule.methods.iter().any(|allowed| allowed == method)
                && headers.iter().all(|header| rule.allows_header(header))
        })
    }
}

impl CorsRule {
    fn check(&self) -> Result<(), Refusal> {
        if self.origins.is_empty() || self.methods.is_empty() {
            return Err(Refusal::Malformed("a rule needs an AllowedOrigin and an AllowedMethod".into()));
        }
        for (kind, texts) in [("AllowedOrigin", &self.origins), ("AllowedHeader", &self.headers)] {
            if let Some(text) = texts.iter().find(|text| text.matches('*').count() > 1) {
                return Err(Refusal::Request(format!(
                    "{kind} \"{text}\" can not have more than one wildcard."
                )));
            }
        }
        if let Some(method) = self.methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
            return Err(Refusal::Request(format!(
                "Found unsupported HTTP method in CORS config. Unsupported method is {method}"
            )));
        }
        if let Some(text) = self.exposed.iter().find(|text| text.contains('*')) {
            return Err(Refusal::Request(format!(
                "ExposeHeader \"{text}\" contains wildcard. We currently do not support wildcard for ExposeHeader."
            )));
        }
        Ok(())
    }

    /// Whether the rule allows any origin. The response then does not depend on the origin.
    pub fn allows_any_origin(&self) -> bool {
        self.origins.iter().any(|origin| origin == "*")
    }

    fn allows_header(&self, header: &str) -> bool {
        let header = header.to_ascii_lowercase();
        self.headers.iter().any(|allowed| matches(&allowed.to_ascii_lowercase(), &header))
    }
}

/// Whether `text` matches the pattern `allowed`, which may contain one `*`.
fn matches(allowed: &str, text: &str) -> bool {
    match allowed.split_once('*') {
        None => allowed == text,
        Some((start, end)) => {
            text.len() >= start.len() + end.len() && text.starts_with(start) && text.ends_with(end)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(origins: &[&str], methods: &[&str], headers: &[&str]) -> CorsRule {
        let texts = |of: &[&str]| of.iter().map(ToString::to_string).collect();
        CorsRule {
            origins: texts(origins),
            methods: texts(methods),
            headers: texts(headers),
            ..CorsRule::default()
        }
    }

    #[test]
    fn first_matching_rule_wins() {
        let cors = Cors {
            rules: vec![
                rule(&["https://app.example.org"], &["PUT", "GET"], &["content-*", "X-Amz-Date"]),
                rule(&["http://*.example.org", "null"], &["GET"], &[]),
                rule(&["*"], &["HEAD"], &["*"]),
            ],
        };
        let find = |origin, method, headers: &[&str]| {
            cors.rule_for(origin, method, headers)
                .and_then(|found| cors.rules.iter().position(|rule| rule == found))
        };
        assert_eq!(find("https://app.example.org", "PUT", &["Content-Type", "x-amz-date"]), Some(0));
        assert_eq!(find("https://app.example.org", "PUT", &["authorization"]), None);
        assert_eq!(find("https://app.example.org", "DELETE", &[]), None);
        assert_eq!(find("http://a.b.example.org", "GET", &[]), Some(1));
        assert_eq!(find("http://example.org", "GET", &[]), None);
        assert_eq!(find("http://.example.org", "GET", &[]), Some(1));
        assert_eq!(find("null", "GET", &[]), Some(1));
        assert_eq!(find("https://elsewhere.test", "HEAD", &["any"]), Some(2));
    }

    #[test]
    fn rules_that_s3_refuses_are_refused() {
        let check = |rule| Cors { rules: vec![rule] }.check();
        assert_eq!(check(rule(&["*"], &["GET"], &["*"])), Ok(()));
        for invalid in [rule(&["*"], &[], &[]), rule(&[], &["GET"], &[])] {
            assert!(matches!(check(invalid), Err(Refusal::Malformed(_))));
        }
        let exposed = CorsRule { exposed: vec!["x-*".into()], ..rule(&["*"], &["GET"], &[]) };
        for invalid in [rule(&["*.a.*"], &["GET"], &[]), rule(&["*"], &["OPTIONS"], &[]), exposed] {
            assert!(matches!(check(invalid), Err(Refusal::Request(_))));
        }
        assert!(Cors { rules: Vec::new() }.check().is_err());
        assert!(Cors { rules: vec![rule(&["*"], &["GET"], &[]); MAX_RULES + 1] }.check().is_err());
    }
}
