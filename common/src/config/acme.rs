//! Validation of the `acme_*` keys in a gateway's `[s3_api]` section.

use super::check::Check;
use super::s3_api::{DEFAULT_ACME_DIRECTORY, DEFAULT_ACME_STATE_DIR, S3ApiConfig};
use std::net::IpAddr;

/// The maximum number of names in one certificate, as set by Let's Encrypt.
const MAX_NAMES: usize = 100;

pub(super) fn check(s3: &S3ApiConfig, check: &mut Check<'_>) {
    const NAMES: &str = "s3_api.acme_names";
    check.path("s3_api.acme_state_dir", &s3.acme_state_dir);
    check.optional_path("s3_api.acme_ca_file", s3.acme_ca_file.as_deref());
    let names = &s3.acme_names;
    if names.is_empty() {
        return;
    }
    if s3.tls_cert.is_some() || s3.tls_key.is_some() {
        let text = "a gateway has only one certificate: remove either this key, or `tls_cert` and `tls_key`";
        check.fail(NAMES, text.into());
    }
    if names.len() > MAX_NAMES {
        return check.fail(NAMES, format!("{} names are too many: the limit is {MAX_NAMES}", names.len()));
    }
    for (index, name) in names.iter().enumerate() {
        let repeated = names[..index].contains(name).then_some("is listed twice: remove one");
        if let Some(problem) = name_problem(name).or(repeated) {
            check.fail(NAMES, format!("{name:?} {problem}"));
        }
    }
    if !s3.acme_accept_terms {
        let terms = match s3.acme_directory.as_str() {
            DEFAULT_ACME_DIRECTORY => "Let's Encrypt (https://letsencrypt.org/repository/)",
            _ => "your CA",
        };
        let text = format!(
            "ACME requires your agreement to the terms of service of {terms}: read them, then set `acme_accept_terms = true`"
        );
        check.fail(NAMES, text);
    }
    let url = &s3.acme_directory;
    if !url.strip_prefix("https://").is_some_and(is_one_word) {
        let text = format!(
            "{url:?} is not an HTTPS URL: use the CA's directory URL, such as \"{DEFAULT_ACME_DIRECTORY}\""
        );
        check.fail("s3_api.acme_directory", text);
    }
    if let Some(email) = s3.acme_email.as_deref().filter(|email| !is_email(email)) {
        let text = format!(
            "{email:?} is not an e-mail address: give one, such as \"me@example.org\", or remove the key"
        );
        check.fail("s3_api.acme_email", text);
    }
    if s3.acme_state_dir.as_os_str().is_empty() {
        check.fail(
            "s3_api.acme_state_dir",
            format!("the path is empty: remove the key to use {DEFAULT_ACME_STATE_DIR}"),
        );
    }
}

fn is_one_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Whether `text` is a single plain e-mail address. It becomes a `mailto:` URL, in which RFC 8555 allows neither further addresses nor header fields.
fn is_email(text: &str) -> bool {
    !text.contains([':', ',', '?'])
        && text.split_once('@').is_some_and(|(user, host)| is_one_word(user) && is_one_word(host))
}

/// Why TLS-ALPN-01 cannot validate this name, and what to do.
fn name_problem(name: &str) -> Option<&'static str> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let ends_in_number =
        name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    Some(if name.is_empty() {
        "is empty: give a DNS name such as \"s3.example.org\""
    } else if name.contains('*') {
        "is a wildcard, which needs the DNS challenge: list each name, or obtain the certificate with another ACME client and set `tls_cert`"
    } else if name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        "is an IP address: give a DNS name that points to this gateway"
    } else if !name.is_ascii() {
        "is an internationalized name: write it in Punycode, such as \"xn--bcher-kva.example\" for bücher.example"
    } else if name.len() > 253 || !name.split('.').all(is_label) || ends_in_number {
        "is not a DNS name: write it like \"s3.example.org\", without a scheme, a port, or a dot at either end"
    } else if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        "has upper-case letters: write it in lower case"
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use crate::config::GatewayConfig;

    const VALID: &str = "acme_accept_terms = true\nacme_names = ['s3.example.org']\n";

    fn problems(keys: &str) -> Vec<String> {
        let text = format!("storage_peers = ['a:1']\nrpc_secret = '{}'\n[s3_api]\n{keys}", "ab".repeat(32));
        GatewayConfig::parse(&text).err().into_iter().flatten().map(|problem| problem.text).collect()
    }

    fn assert_refused(keys: &str, message: &str) {
        let problems = problems(keys);
        assert!(matches!(&problems[..], [only] if only.contains(message)), "{keys}: {problems:?}");
    }

    #[test]
    fn acme_names_must_be_plain_dns_names() {
        let keys = |names: &str| format!("acme_accept_terms = true\nacme_names = [{names}]");
        assert_eq!(problems(&keys("'s3.example.org', 'xn--bcher-kva.example', 'nas', '1.example'")), [""; 0]);
        let many: Vec<_> = (0..101).map(|n| format!("'n{n}.example'")).collect();
        for (names, message) in [
            ("''", "is empty"),
            ("'*.example.org'", "wildcard"),
            ("'192.0.2.7'", "IP address"),
            ("'[2001:db8::1]'", "IP address"),
            ("'bücher.example'", "Punycode"),
            ("'S3.example.org'", "lower case"),
            ("'https://s3.example.org'", "not a DNS name"),
            ("'s3.example.org:443'", "not a DNS name"),
            ("'s3.example.org.'", "not a DNS name"),
            ("'.s3.example.org'", "not a DNS name"),
            ("'a-.example.org'", "not a DNS name"),
            ("'192.0.2'", "not a DNS name"),
            (&format!("'{}.example'", "a".repeat(64)), "not a DNS name"),
            ("'a.example', 'a.example'", "twice"),
            (&many.join(","), "too many"),
        ] {
            assert_refused(&keys(names), message);
        }
    }

    #[test]
    fn the_other_acme_keys_are_checked() {
        assert_eq!(problems(&format!("{VALID}acme_email = 'me+s3@example.org'")), [""; 0]);
        assert_refused("acme_names = ['s3.example.org']", "acme_accept_terms = true");
        for (keys, message) in [
            ("tls_cert = '/c'\ntls_key = '/k'", "only one certificate"),
            ("acme_directory = 'http://ca.example/dir'", "not an HTTPS URL"),
            ("acme_directory = 'https://'", "not an HTTPS URL"),
            ("acme_email = 'me'", "not an e-mail address"),
            ("acme_email = 'mailto:me@example.org'", "not an e-mail address"),
            ("acme_state_dir = ''", "empty"),
            ("acme_state_dir = '~/acme'", "absolute path"),
            ("acme_ca_file = '~/ca.pem'", "absolute path"),
        ] {
            assert_refused(&format!("{VALID}{keys}"), message);
        }
    }
}
