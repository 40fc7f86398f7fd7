//! Static website hosting: index and error documents, and redirect rules.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

const MAX_RULES: usize = 50;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Website {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_all_requests_to: Option<Host>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index_document: Option<IndexDocument>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_document: Option<ErrorDocument>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing_rules: Option<RoutingRules>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Host {
    pub host_name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Http,
    Https,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct IndexDocument {
    pub suffix: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct ErrorDocument {
    pub key: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoutingRules {
    #[serde(rename = "RoutingRule", default)]
    pub rules: Vec<RoutingRule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct RoutingRule {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    pub redirect: Redirect,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Condition {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_prefix_equals: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_error_code_returned_equals: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Redirect {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_key_prefix_with: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_key_with: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_redirect_code: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedirectTarget {
    pub code: u16,
    /// `None` keeps the request's protocol.
    pub protocol: Option<Protocol>,
    pub host: Option<String>,
    /// The rule's replacement text, which starts the path. It is URL text, not a key: `#!/` starts a fragment.
    pub replacement: String,
    /// The part of the requested key that follows the replacement, not encoded.
    pub key: String,
}

impl Setting for Website {
    const NUMBER: u16 = super::number::WEBSITE;
    const NAME: &'static str = "website";
    const ELEMENT: &'static str = "WebsiteConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        let invalid = |text: &str| Err(Refusal::Argument(text.to_owned()));
        if self.redirect_all_requests_to.is_some() {
            let is_only_field = Self { redirect_all_requests_to: None, ..self.clone() } == Self::default();
            return if is_only_field {
                Ok(())
            } else {
                invalid("RedirectAllRequestsTo cannot be provided in conjunction with other Routing Rules.")
            };
        }
        let Some(IndexDocument { suffix }) = &self.index_document else {
            return invalid(
                "A value for IndexDocument Suffix must be provided if RedirectAllRequestsTo is empty",
            );
        };
        if suffix.is_empty() || suffix.contains('/') {
            return invalid("The IndexDocument Suffix is not well formed");
        }
        if self.error_document.as_ref().is_some_and(|error| error.key.is_empty()) {
            return invalid("The ErrorDocument Key is not well formed");
        }
        let rules = self.rules();
        if rules.len() > MAX_RULES {
            return invalid("The number of routing rules must not exceed the allowed limit of 50");
        }
        rules.iter().try_for_each(RoutingRule::check)
    }
}

impl RoutingRule {
    fn check(&self) -> Result<(), Refusal> {
        let invalid = |text: String| Err(Refusal::Argument(text));
        if self.condition.as_ref().is_some_and(|condition| *condition == Condition::default()) {
            return invalid("Condition cannot be empty. To redirect all requests without a condition, the condition element shouldn't be present.".into());
        }
        let Redirect { replace_key_prefix_with, replace_key_with, http_redirect_code, .. } = &self.redirect;
        if self.redirect == Redirect::default() {
            return invalid("Redirect cannot be empty.".into());
        }
        if replace_key_prefix_with.is_some() && replace_key_with.is_some() {
            return invalid("You can only define ReplaceKeyPrefix or ReplaceKey but not both.".into());
        }
        if let Some(code) = http_redirect_code
            && !code.parse().is_ok_and(|code: u16| (301..=399).contains(&code) && code != 304)
        {
            return invalid(format!(
                "The provided HTTP redirect code ({code}) is not valid. Valid codes are 3XX except 300."
            ));
        }
        let error = self.condition.as_ref().and_then(|c| c.http_error_code_returned_equals.as_ref());
        if let Some(code) = error
            && !code.parse().is_ok_and(|code: u16| (400..=599).contains(&code))
        {
            return invalid(format!(
                "The provided HTTP error code ({code}) is not valid. Valid codes are 4XX or 5XX."
            ));
        }
        Ok(())
    }

    fn applies(&self, key: &str, error: Option<u16>) -> bool {
        let Some(Condition { key_prefix_equals, http_error_code_returned_equals }) = &self.condition else {
            return error.is_none();
        };
        let code_matches = match (http_error_code_returned_equals, error) {
            (None, None) => true,
            (Some(wanted), Some(error)) => wanted.parse() == Ok(error),
            _ => false,
        };
        code_matches && key_prefix_equals.as_ref().is_none_or(|prefix| key.starts_with(prefix))
    }

    fn redirect_for(&self, key: &str) -> RedirectTarget {
        let Redirect { protocol, host_name, replace_key_prefix_with, replace_key_with, http_redirect_code } =
            &self.redirect;
        let prefix = self.condition.as_ref().and_then(|c| c.key_prefix_equals.as_deref()).unwrap_or_default();
        let rest = key.strip_prefix(prefix).unwrap_or(key);
        let (replacement, key) = match (replace_key_with, replace_key_prefix_with) {
            (Some(whole), _) => (whole.clone(), ""),
            (None, Some(start)) => (start.clone(), rest),
            (None, None) => (String::new(), key),
        };
        let code = http_redirect_code.as_ref().and_then(|code| code.parse().ok()).unwrap_or(301);
        let (host, key) = (host_name.clone(), key.to_owned());
        RedirectTarget { code, protocol: *protocol, host, replacement, key }
    }
}

impl Website {
    fn rules(&self) -> &[RoutingRule] {
        self.routing_rules.as_ref().map_or(&[], |rules| &rules.rules)
    }

    /// The object key for a path without its leading slash. A folder maps to its index document.
    pub fn key_of(&self, path: &str) -> String {
        let suffix = self.index_document.as_ref().map_or("", |index| index.suffix.as_str());
        if path.is_empty() || path.ends_with('/') { format!("{path}{suffix}") } else { path.to_owned() }
    }

    /// The redirect for a key: before the object is read if `error` is `None`, otherwise after the read failed with that status.
    pub fn redirect(&self, key: &str, error: Option<u16>) -> Option<RedirectTarget> {
        if let Some(Host { host_name, protocol }) = &self.redirect_all_requests_to {
            let (host, key) = (Some(host_name.clone()), key.to_owned());
            let replacement = String::new();
            return Some(RedirectTarget { code: 301, protocol: *protocol, host, replacement, key });
        }
        self.rules().iter().find(|rule| rule.applies(key, error)).map(|rule| rule.redirect_for(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn website(json: &str) -> Website {
        let website: Website = serde_json::from_str(json).unwrap();
        assert_eq!(website.check(), Ok(()));
        website
    }

    const RULES: &str = r#"{
        "IndexDocument": {"Suffix": "index.html"}, "ErrorDocument": {"Key": "404.html"},
        "RoutingRules": {"RoutingRule": [
            {"Condition": {"KeyPrefixEquals": "docs/"}, "Redirect": {"ReplaceKeyPrefixWith": "documents/"}},
            {"Condition": {"HttpErrorCodeReturnedEquals": "404", "KeyPrefixEquals": "old/"},
             "Redirect": {"HostName": "old.example.org", "Protocol": "https", "HttpRedirectCode": "302"}},
            {"Condition": {"KeyPrefixEquals": "a"}, "Redirect": {"ReplaceKeyWith": "b"}}]}}"#;

    #[test]
    fn paths_and_redirects() {
        let site = website(RULES);
        assert_eq!(
            ["", "a/", "a", "a/b.png"].map(|path| site.key_of(path)),
            ["index.html", "a/index.html", "a", "a/b.png"]
        );
        let to = |code, protocol, host: Option<&str>, replacement: &str, key: &str| {
            Some(RedirectTarget {
                code,
                protocol,
                host: host.map(str::to_owned),
                replacement: replacement.to_owned(),
                key: key.to_owned(),
            })
        };
        assert_eq!(site.redirect("docs/a", None), to(301, None, None, "documents/", "a"));
        assert_eq!(site.redirect("old/a", None), None);
        assert_eq!(
            site.redirect("old/a", Some(404)),
            to(302, Some(Protocol::Https), Some("old.example.org"), "", "old/a")
        );
        assert_eq!(site.redirect("old/a", Some(403)), None);
        assert_eq!(site.redirect("abc", None), to(301, None, None, "b", ""));
        assert_eq!(site.redirect("index.html", None), None);
        let moved = website(r#"{"RedirectAllRequestsTo": {"HostName": "new.example.org"}}"#);
        assert_eq!(moved.redirect("a/b", None), to(301, None, Some("new.example.org"), "", "a/b"));
    }

    #[test]
    fn invalid_website_configurations_are_rejected() {
        for invalid in [
            "{}",
            r#"{"IndexDocument": {"Suffix": "a/b"}}"#,
            r#"{"IndexDocument": {"Suffix": ""}}"#,
            r#"{"IndexDocument": {"Suffix": "i"}, "RedirectAllRequestsTo": {"HostName": "h"}}"#,
            r#"{"IndexDocument": {"Suffix": "i"}, "RoutingRules": {"RoutingRule": [{"Redirect": {}}]}}"#,
            r#"{"IndexDocument": {"Suffix": "i"}, "RoutingRules": {"RoutingRule": [{"Redirect": {"HttpRedirectCode": "200"}}]}}"#,
            r#"{"IndexDocument": {"Suffix": "i"}, "RoutingRules": {"RoutingRule": [{"Condition": {}, "Redirect": {"HostName": "h"}}]}}"#,
            r#"{"IndexDocument": {"Suffix": "i"}, "RoutingRules": {"RoutingRule": [{"Redirect": {"ReplaceKeyWith": "a", "ReplaceKeyPrefixWith": "b"}}]}}"#,
        ] {
            let website: Website = serde_json::from_str(invalid).unwrap();
            assert!(matches!(website.check(), Err(Refusal::Argument(_))), "{invalid}");
        }
    }
}
