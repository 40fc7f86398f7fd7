//! Finds environment variables that do not have the effect that their author expects.

use super::environment::Variables;
use super::file::File as _;
use super::{GatewayConfig, StorageConfig};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Marks a daemon that `hayloft server` has started.
pub const SUPERVISED: &str = "HAYLOFT_SUPERVISED";

/// The variables that also have a form with the suffix `_FILE`.
const SECRETS: [&str; 12] = [
    "HAYLOFT_ACCESS_KEY",
    "HAYLOFT_ADMIN_TOKEN",
    "HAYLOFT_JOIN_TOKEN",
    "HAYLOFT_METRICS_TOKEN",
    "HAYLOFT_OIDC_CLIENT_SECRET",
    "HAYLOFT_RECOVERY_KEY",
    "HAYLOFT_RPC_SECRET",
    "HAYLOFT_SECRET_KEY",
    "MINIO_ACCESS_KEY",
    "MINIO_ROOT_PASSWORD",
    "MINIO_ROOT_USER",
    "MINIO_SECRET_KEY",
];
/// The other variables that are not named after a configuration key.
const OTHERS: [&str; 19] = [
    "HAYLOFT_ADMIN_URL",
    "HAYLOFT_ALLOW_WORLD_READABLE_SECRETS",
    "HAYLOFT_BUCKETS",
    "HAYLOFT_CAPACITY",
    "HAYLOFT_CA_CERT",
    "HAYLOFT_DIR",
    "HAYLOFT_GATEWAY_CONFIG",
    "HAYLOFT_MEMBERS",
    "HAYLOFT_NAME",
    "HAYLOFT_NODE_ADMIN_ADDRESS",
    "HAYLOFT_OTHER_SECRET",
    "HAYLOFT_OTHER_SESSION_TOKEN",
    "HAYLOFT_PROVISION_FILE",
    "HAYLOFT_PUBLIC_ADDRESS",
    "HAYLOFT_STORAGE_CONFIG",
    "MINIO_ADDRESS",
    "MINIO_API_CORS_ALLOW_ORIGIN",
    "MINIO_CONSOLE_ADDRESS",
    "MINIO_DEFAULT_BUCKETS",
];

fn known_names() -> BTreeSet<String> {
    let files = SECRETS.map(|name| format!("{name}_FILE"));
    let names: RefCell<BTreeSet<String>> =
        RefCell::new(SECRETS.into_iter().chain(OTHERS).map(str::to_owned).chain(files).collect());
    for keys in [GatewayConfig::known_keys(), StorageConfig::known_keys()] {
        Variables::read(&keys, &|name| {
            names.borrow_mut().insert(name.to_owned());
            None
        });
    }
    names.into_inner()
}

/// Whether Kubernetes has set the variable, as it does for each service.
fn is_service_link(name: &str, value: &str) -> bool {
    let port =
        name.split_once("_PORT_").is_some_and(|(_, rest)| rest.starts_with(|c: char| c.is_ascii_digit()));
    port || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || value.starts_with("tcp://")
}

fn nearest<'a>(name: &str, known: &'a BTreeSet<String>) -> Option<&'a String> {
    let (name, mut best) = (name.to_uppercase(), None);
    // The prefix says nothing about a name's likeness to another.
    let mut allowed = name.len().saturating_sub("HAYLOFT_".len()) / 3;
    for candidate in known {
        let distance = strsim::osa_distance(&name, candidate);
        if distance <= allowed {
            (allowed, best) = (distance, Some(candidate));
        }
    }
    best
}

/// Who reads the environment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// Its environment is its configuration, so every unknown name is a mistake.
    Server,
    /// It may inherit the variables of a shell script, so only a name that resembles a known one is a mistake.
    Daemon,
}

/// The warnings never contain a value, which may be a secret.
fn check(set: &BTreeMap<String, String>, reader: Reader) -> Vec<String> {
    let known = known_names();
    let warning = |(name, value): (&String, &String)| {
        let is_quote = |c| "\"'“”‘’".contains(c);
        let is_ours = name.to_uppercase().starts_with("HAYLOFT_")
            || reader == Reader::Server && name.starts_with("MINIO_");
        if !is_ours || is_service_link(name, value) {
            None
        } else if !known.contains(name) {
            let advice = match nearest(name, &known) {
                Some(other) => format!("Did you mean {other}?"),
                None if reader == Reader::Server => "Correct its name, or remove it.".to_owned(),
                None => return None,
            };
            Some(format!("The variable {} is unknown, and has no effect. {advice}", name.escape_debug()))
        } else if value.trim().starts_with(is_quote) && value.trim().ends_with(is_quote) {
            Some(format!(
                "The value of {name} has quotes around it. Docker's --env-file and lists in Compose pass them on, and they become part of \
                 a secret or a name: remove them."
            ))
        } else {
            let has_both = SECRETS.contains(&name.as_str()) && set.contains_key(&format!("{name}_FILE"));
            has_both
                .then(|| format!("{name} and {name}_FILE are both set, so one has no effect. Remove one."))
        }
    };
    set.iter().filter_map(warning).collect()
}

fn check_process(reader: Reader) -> Vec<String> {
    let all = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
    let set: BTreeMap<String, String> = all.filter(|(_, value)| !value.trim().is_empty()).collect();
    let mut warnings = check(&set, reader);
    if set.contains_key("TZ") && jiff::tz::TimeZone::try_system().is_err() {
        warnings.push(
            "The time zone in TZ is unknown, so bandwidth schedules use UTC. Correct it, or install tzdata."
                .to_owned(),
        );
    }
    warnings
}

/// The mistakes in the environment of `hayloft server`.
pub fn server_warnings() -> Vec<String> {
    check_process(Reader::Server)
}

/// Reports the mistakes in a daemon's environment, unless its server has.
pub fn report_for_daemon() {
    if std::env::var_os(SUPERVISED).is_none() {
        crate::warnings::set("variables", check_process(Reader::Daemon));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(lines: &str, reader: Reader) -> String {
        let pairs = lines.split(' ').map(|line| line.split_once('=').unwrap_or((line, "x")));
        check(&pairs.map(|(name, value)| (format!("HAYLOFT_{name}"), value.to_owned())).collect(), reader)
            .concat()
    }

    #[test]
    fn a_letter_missing_from_any_variable_is_reported() {
        for name in known_names()
            .iter()
            .filter_map(|name| name.strip_prefix("HAYLOFT_"))
            .filter(|name| name.len() > 3)
        {
            assert_eq!(warnings(name, Reader::Server), "");
            assert!(warnings(&name[..name.len() - 1], Reader::Daemon).contains("Did you mean"), "{name}");
        }
    }

    #[test]
    fn only_mistakes_are_reported_and_never_with_their_values() {
        assert_eq!(
            warnings("S3_SERVICE_HOST PORT_3900_TCP_ADDR S3_PORT=tcp://10.0.0.1:1", Reader::Server),
            ""
        );
        assert_eq!(warnings("BIN", Reader::Daemon), "");
        for (line, expected) in [
            ("S3_PORT=2026", "unknown"),
            ("ACCESS_KEY_ID", "HAYLOFT_ACCESS_KEY"),
            ("SECRET_KEY=\"2026\"", "quotes"),
            ("SECRET_KEY=2026 SECRET_KEY_FILE", "both"),
        ] {
            let text = warnings(line, Reader::Server);
            assert!(text.contains(expected) && !text.contains("2026"), "{text}");
        }
    }
}
