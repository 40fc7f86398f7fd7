//! Tests of configuration loading, and that the example files match the code.

use super::file::{self, File, parse};
use super::*;
use std::fmt;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const SECRET: &str = "abababababababababababababababababababababababababababababababab";
const STORAGE_EXAMPLE: &str = include_str!("../../../deploy/config/storage.example.toml");
const GATEWAY_EXAMPLE: &str = include_str!("../../../deploy/config/gateway.example.toml");

fn env(name: &str) -> Option<String> {
    (name == "HAYLOFT_RPC_SECRET").then(|| SECRET.to_owned())
}

fn storage(text: &str) -> Result<StorageConfig, Vec<Problem>> {
    parse(text, &env)
}

fn gateway(text: &str) -> Result<GatewayConfig, Vec<Problem>> {
    parse(text, &env)
}

fn load<T: File>(path: &Path, env: EnvVars<'_>) -> Result<T, ConfigError> {
    file::load(path, env).map(|(config, _)| config)
}

fn minimal_storage() -> String {
    "metadata_dir = '/m'\ndata_dir = '/d'\n".into()
}

fn minimal_gateway() -> String {
    "storage_peers = ['a:1']\n".into()
}

/// The only problem, as `line: text`.
fn single_problem<T: fmt::Debug>(result: Result<T, Vec<Problem>>) -> String {
    let problems = result.unwrap_err();
    assert_eq!(problems.len(), 1, "{problems:?}");
    format!("{}: {}", problems[0].line.unwrap_or(0), problems[0].text)
}

#[test]
fn unknown_keys_are_refused_with_line_and_nearest_key() {
    let text = minimal_storage() + "data_fync = true\n[admin]\napi_bnd_addr = '127.0.0.1:1'\n";
    let problems = storage(&text).unwrap_err();
    assert_eq!(
        problems,
        [
            Problem { line: Some(3), text: "unknown key `data_fync`: did you mean `data_fsync`?".into() },
            Problem {
                line: Some(5),
                text: "unknown key `admin.api_bnd_addr`: did you mean `admin.api_bind_addr`?".into()
            },
        ]
    );
    let text = minimal_gateway() + "s3_region = 'x'\n";
    assert_eq!(
        single_problem(gateway(&text)),
        "2: unknown key `s3_region`: did you mean `s3_api.s3_region`, in the section [s3_api]?"
    );
    let text = minimal_gateway() + "entirely_different = 1\n";
    assert!(single_problem(gateway(&text)).contains("the nearest known key is `"));
    let text = minimal_storage() + "replication_factor = 3\n";
    assert!(single_problem(storage(&text)).contains("hayloft layout config"));
    let text = "metadata_dir = '/m'\ndata_dir = [\n{ path = '/a', capacty = 1 }]\n";
    assert_eq!(
        single_problem(storage(text)),
        "3: unknown key `data_dir.capacty`: did you mean `data_dir.capacity`?"
    );
}

#[test]
fn every_section_refuses_unknown_keys() {
    for section in ["s3_api", "s3_web", "k2v_api", "admin", "limits", "cache", "log", "trace"] {
        let text = format!("{}[{section}]\nbogus = 1\n", minimal_gateway());
        assert!(
            single_problem(gateway(&text)).starts_with(&format!("3: unknown key `{section}.bogus`")),
            "{section}"
        );
    }
    for section in ["admin", "log", "trace"] {
        let text = format!("{}[{section}]\nbogus = 1\n", minimal_storage());
        assert!(
            single_problem(storage(&text)).starts_with(&format!("4: unknown key `{section}.bogus`")),
            "{section}"
        );
    }
}

#[test]
fn type_errors_are_reported_with_their_line() {
    let text = minimal_storage() + "meta_cache_size = 'lots'\n";
    assert!(
        single_problem(storage(&text)).starts_with("3: `lots` is not a size"),
        "{}",
        single_problem(storage(&text))
    );
    let text = minimal_gateway() + "[log]\nformat = 'xml'\n";
    assert!(
        single_problem(gateway(&text)).contains("expected `text` or `json`"),
        "{}",
        single_problem(gateway(&text))
    );
    let text = minimal_gateway() + "compression_level = 23\n";
    assert!(
        single_problem(gateway(&text)).contains("a level from -99 to 22"),
        "{}",
        single_problem(gateway(&text))
    );
    assert!(single_problem(storage("data_dir = '/d'\n")).contains("missing field `metadata_dir`"));
    assert!(single_problem(storage("metadata_dir = ")).starts_with("1: "));
}

#[test]
fn all_validation_problems_are_reported_together() {
    let text = "storage_peers = []\nblock_size = '1k'\n[s3_api]\napi_bind_addr = 'localhost'\ntls_cert = 'x'\n\
                [cache]\ncontrol_max_age = '2m'\n";
    let problems = gateway(text).unwrap_err();
    let has = |line, start: &str| {
        problems.iter().any(|problem| problem.line == Some(line) && problem.text.starts_with(start))
    };
    assert!(has(1, "`storage_peers`: at least one"), "{problems:?}");
    assert!(has(2, "`block_size`: 1000 is out of range: it must be from 64KiB to 16MiB"), "{problems:?}");
    assert!(has(4, "`s3_api.api_bind_addr`: `localhost` is not a valid listen address"), "{problems:?}");
    assert!(has(5, "`s3_api.tls_cert`: `tls_key` is missing"), "{problems:?}");
    assert!(has(7, "`cache.control_max_age`: 2m is out of range"), "{problems:?}");
}

#[test]
fn data_directories_are_checked() {
    for (dirs, expected) in [
        ("[]", "at least one"),
        ("[{ path = '/a', read_only = true }]", "every directory is read-only"),
        ("[{ path = '/a', capacity = '1T' }, { path = '/b' }]", "/b needs a capacity"),
        ("[{ path = '/a', capacity = 1 }, { path = '/a', capacity = 2 }]", "listed twice"),
        ("[{ path = '/a', capacity = 0 }]", "capacity 0"),
        ("'/m'", "also `metadata_dir`"),
    ] {
        let text = format!("metadata_dir = '/m'\ndata_dir = {dirs}\n");
        assert!(
            single_problem(storage(&text)).contains(expected),
            "{dirs}: {}",
            single_problem(storage(&text))
        );
    }
    let text = "metadata_dir = '/m'\ndata_dir = [{ path = '/a', capacity = '2T' }, { path = '/b', read_only = true }]\n";
    assert_eq!(storage(text).unwrap().data_dir[0].capacity, Some(2_000_000_000_000));
}

#[test]
fn data_dir_takes_a_list_of_paths() {
    let with_dirs = |dirs: &str| storage(&format!("metadata_dir = '/m'\ndata_dir = {dirs}\n"));
    assert_eq!(with_dirs("['/a', '/b']").unwrap().data_dir, [DataDir::new("/a"), DataDir::new("/b")]);
    let dirs = with_dirs("['/a', { path = '/b', preallocate = 'never' }]").unwrap().data_dir;
    assert_eq!((dirs[0].preallocate, dirs[1].preallocate), (None, Some(Preallocate::Never)));
    assert!(single_problem(with_dirs("['/a', 5]")).contains("expected a path, or a table"));
    assert!(single_problem(with_dirs("['/a', '/a/']")).contains("listed twice"));
}

#[test]
fn layout_settings_in_a_storage_file_point_to_the_layout_command() {
    for key in ["zone", "capacity", "tags"] {
        let error = single_problem(storage(&format!("{}{key} = 'x'\n", minimal_storage())));
        assert!(error.contains("hayloft layout assign"), "{error}");
    }
}

/// The test finds the keys that hold paths by their name suffixes, so it also covers keys that are added later.
#[test]
fn no_path_may_rely_on_shell_expansion() {
    fn check<T: File + fmt::Debug>(required: &[(&str, &str)]) -> usize {
        let is_path =
            |key: &String| ["_dir", "_file", "tls_cert", "tls_key"].iter().any(|end| key.ends_with(end));
        let keys: Vec<_> = known_keys(&T::known_keys()).into_iter().filter(is_path).collect();
        for key in &keys {
            for path in ["~", "~/hay", "~alice/hay", "$HOME/hay"] {
                let mut lines = vec![format!("{key} = '{path}'")];
                lines.extend(
                    required
                        .iter()
                        .filter(|(name, _)| name != key)
                        .map(|(name, value)| format!("{name} = {value}")),
                );
                let problems = parse::<T>(&lines.join("\n"), &env).unwrap_err();
                let expected = format!("`{key}`: `{path}` begins with");
                assert!(problems.iter().any(|problem| problem.text.starts_with(&expected)), "{problems:?}");
            }
        }
        keys.len()
    }
    assert!(check::<StorageConfig>(&[("metadata_dir", "'/m'"), ("data_dir", "'/d'")]) >= 5);
    assert!(check::<GatewayConfig>(&[("storage_peers", "['a:1']")]) >= 7);
    storage("metadata_dir = './~/m'\ndata_dir = '/srv/~d'\n").unwrap();
}

#[test]
fn two_listeners_cannot_share_an_address() {
    let text = |addr: &str| {
        format!("{}s3_api.api_bind_addr = '{addr}'\nk2v_api.api_bind_addr = '{addr}'", minimal_gateway())
    };
    assert!(
        single_problem(gateway(&text("[::]:3900")))
            .contains("`s3_api.api_bind_addr` also listens on [::]:3900")
    );
    gateway(&text("127.0.0.1:0")).unwrap();
}

#[test]
fn a_missing_or_malformed_secret_is_refused() {
    let empty_env = |_: &str| None;
    assert!(
        single_problem(parse::<StorageConfig>(&minimal_storage(), &empty_env)).contains("no secret is set")
    );
    let text = minimal_storage() + "rpc_secret = 'abc'\n";
    assert!(single_problem(parse::<StorageConfig>(&text, &empty_env)).contains("64 hexadecimal digits"));
    let text = format!("{}rpc_secret = '{SECRET}'\n", minimal_storage());
    let config = parse::<StorageConfig>(&text, &empty_env).unwrap();
    assert_eq!(config.rpc_secret(), Some(&RpcSecret::new([0xab; 32])));
    assert!(!format!("{config:?}").contains("abab"), "{config:?}");
}

#[test]
fn a_file_with_a_secret_in_it_must_be_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("gateway.toml");
    let text = format!("{}rpc_secret = '{SECRET}'\n[admin]\nadmin_token = 'letmein'\n", minimal_gateway());
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    let empty_env = |_: &str| None;
    let error = load::<GatewayConfig>(&path, &empty_env).unwrap_err().to_string();
    assert!(error.contains("chmod 600"), "{error}");
    let allow = |name: &str| (name == "HAYLOFT_ALLOW_WORLD_READABLE_SECRETS").then(|| "true".to_owned());
    assert!(load::<GatewayConfig>(&path, &allow).is_ok());
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    let config = load::<GatewayConfig>(&path, &empty_env).unwrap();
    assert!(config.admin.admin_token().unwrap().matches("letmein"));
    assert!(!format!("{config:?}").contains("letmein"));
}

#[test]
fn unsafe_delays_are_allowed_only_on_loopback_nodes() {
    let text = |bind: &str| format!("{}rpc_bind_addr = '{bind}'\n[workers]\n", minimal_storage());
    for delay in ["tombstone_settle = '119s'", "promise_keep = '30s'", "uncommitted_age = '39m'"] {
        let error = single_problem(storage(&(text("[::]:3901") + delay)));
        assert!(error.starts_with("5: ") && error.contains("is dangerous"), "{error}");
        storage(&(text("127.0.0.1:3901") + delay)).unwrap();
        let public = format!("rpc_public_addr = '192.0.2.1:3901'\n{}{delay}", text("127.0.0.1:3901"));
        assert!(single_problem(storage(&public)).contains("is dangerous"));
    }
    storage(&(text("[::]:3901") + "tombstone_settle = '2m'")).unwrap();
}

#[test]
fn errors_name_file_and_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.toml");
    std::fs::write(&path, minimal_storage() + "bogus = 1\nmetadata_fsynk = true\n").unwrap();
    let error = load::<StorageConfig>(&path, &env).unwrap_err().to_string();
    let lines: Vec<_> = error.lines().collect();
    assert_eq!(lines.len(), 2);
    assert!(lines[1].starts_with(&format!("{}:4: unknown key `metadata_fsynk`", path.display())), "{error}");
    let missing = load::<StorageConfig>(&dir.path().join("gone"), &env).unwrap_err().to_string();
    assert!(missing.contains("cannot read this file"), "{missing}");
}

#[test]
fn new_gives_the_same_defaults_as_an_almost_empty_file() {
    let secret = SECRET.parse::<RpcSecret>().unwrap();
    let constructed = StorageConfig::new(Path::new("/m"), Path::new("/d"), secret.clone());
    assert_eq!(storage(&minimal_storage()).unwrap(), constructed);
    let constructed = GatewayConfig::new(vec!["a:1".parse().unwrap()], secret);
    assert_eq!(gateway(&minimal_gateway()).unwrap(), constructed);
}

/// The keys in an example file, as `section.key`, and whether each has a comment above it. Includes commented-out keys (`#key = …`).
fn example_keys(text: &str) -> Vec<(String, bool)> {
    let mut section = String::new();
    let mut documented = false;
    let mut keys = Vec::new();
    for line in text.lines() {
        let bare = line.strip_prefix('#').unwrap_or(line);
        let is_key = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        if let Some(name) = line.strip_prefix('[') {
            section = format!("{}.", name.trim_end_matches(']'));
        } else if let Some((key, _)) = bare.split_once(" = ").filter(|(key, _)| key.chars().all(is_key)) {
            keys.push((format!("{section}{key}"), documented));
            documented = false;
        } else if line.starts_with("# ") {
            documented = !line.starts_with("# --");
        } else if line.is_empty() {
            documented = false;
        }
    }
    keys
}

/// The keys of the configuration structs, as `section.key`. Excludes section names and the keys of list items.
fn known_keys(known: &KnownKeys) -> Vec<String> {
    let mut keys = Vec::new();
    for key in known.keys {
        match known.sections.iter().find(|(section, _)| section == key) {
            Some((section, inner)) if *section != "data_dir" => {
                keys.extend(inner.keys.iter().map(|key| format!("{section}.{key}")));
            }
            _ => keys.push((*key).to_owned()),
        }
    }
    keys
}

fn check_example(text: &str, known: &KnownKeys) {
    let example_keys = example_keys(text);
    for (key, documented) in &example_keys {
        assert!(documented, "`{key}` has no comment above it");
    }
    let mut example_keys: Vec<_> = example_keys.into_iter().map(|(key, _)| key).collect();
    example_keys.sort();
    example_keys.dedup();
    let mut known = known_keys(known);
    known.sort();
    assert_eq!(example_keys, known, "the example file shows exactly the keys that exist");
}

#[test]
fn examples_document_exactly_the_known_keys() {
    check_example(STORAGE_EXAMPLE, &StorageConfig::known_keys());
    check_example(GATEWAY_EXAMPLE, &GatewayConfig::known_keys());
}

#[test]
fn the_examples_show_the_defaults() {
    let config = storage(STORAGE_EXAMPLE).unwrap();
    let text = "metadata_dir = '/var/lib/hayloft/meta'\ndata_dir = '/var/lib/hayloft/data'\n\
                rpc_secret_file = '/etc/hayloft/rpc_secret'\n";
    assert_eq!(config, storage(text).unwrap());
    let config = gateway(GATEWAY_EXAMPLE).unwrap();
    let text = "storage_peers = ['home1.example.org:3901', 'home2.example.org:3901']\n\
                rpc_secret_file = '/etc/hayloft/rpc_secret'\n";
    assert_eq!(config, gateway(text).unwrap());
}

#[test]
fn the_defaults_are_written_out_not_commented_out() {
    // The examples state every default explicitly. Only keys that default to `None` are commented out.
    for (text, unset) in [
        (STORAGE_EXAMPLE, vec!["rpc_public_addr", "rpc_secret", "otlp_endpoint"]),
        (
            GATEWAY_EXAMPLE,
            vec!["zone", "identity_file", "root_domain", "tls_cert", "otlp_endpoint", "rpc_secret"],
        ),
    ] {
        for key in unset {
            assert!(text.contains(&format!("\n#{key} = ")), "{key}");
            assert!(!text.contains(&format!("\n{key} = ")), "{key}");
        }
    }
}

#[test]
fn the_commented_lines_of_the_examples_are_valid() {
    let uncomment = |text: &str, drop: &[&str]| -> String {
        text.lines()
            .map(|line| match line.strip_prefix('#') {
                Some(rest) if !rest.starts_with(' ') || rest.starts_with("    {") => rest,
                _ => line,
            })
            .filter(|line| !drop.iter().any(|start| line.starts_with(start)))
            .fold(String::new(), |text, line| text + line + "\n")
    };
    // Alternative keys are mutually exclusive, and the placeholders are not valid secrets.
    let text = uncomment(STORAGE_EXAMPLE, &["data_dir = \"", "metrics_token_file"]);
    let text = text.replace("rpc_secret_file = ", "#").replace("<64 hexadecimal digits>", SECRET);
    let config = parse::<StorageConfig>(&text, &|_| None).unwrap();
    assert_eq!(config.data_dir.len(), 3);
    assert_eq!(config.trace.otlp_endpoint.as_deref(), Some("http://127.0.0.1:4318"));
    let text = uncomment(
        GATEWAY_EXAMPLE,
        &["admin_token_file", "metrics_token_file", "rpc_secret_file", "oidc_client_secret_file"],
    );
    let text = text.replace("<64 hexadecimal digits>", SECRET);
    let config = parse::<GatewayConfig>(&text, &|_| None).unwrap();
    assert_eq!(config.zone.as_deref(), Some("paris"));
}

/// A mock environment with these variables.
fn variables(pairs: &[(&'static str, &'static str)]) -> impl Fn(&str) -> Option<String> {
    let pairs = pairs.to_vec();
    move |name| {
        let found = pairs.iter().find(|(given, _)| *given == name).map(|(_, value)| (*value).to_owned());
        found.or_else(|| env(name))
    }
}

#[test]
fn every_kind_of_key_can_come_from_the_environment() {
    let env = variables(&[
        ("HAYLOFT_METADATA_DIR", "/m"),
        ("HAYLOFT_DATA_DIR", r#"[{ path = "/a", capacity = "1T" }, { path = "/b", read_only = true }]"#),
        ("HAYLOFT_DATA_FSYNC", "false"),
        ("HAYLOFT_META_CACHE_SIZE", "64M"),
        ("HAYLOFT_BOOTSTRAP_PEERS", "a:3901, b:3901"),
        ("HAYLOFT_WORKERS_RESYNC_PARALLEL", "8"),
        ("HAYLOFT_TRACE_SAMPLE_RATIO", "0.5"),
        ("HAYLOFT_RPC_BIND_ADDR", "[::]:4901"),
        ("HAYLOFT_RPC_PUBLIC_ADDR", " "),
    ]);
    // Environment variables override the file, and an empty one counts as unset.
    let text = "data_dir = '/file'\nrpc_public_addr = 'node:3901'\n[workers]\nresync_parallel = 2\n";
    let config: StorageConfig = parse(text, &env).unwrap();
    assert_eq!(config.metadata_dir, Path::new("/m"));
    assert_eq!(config.data_dir.len(), 2);
    assert_eq!((config.data_dir[0].capacity, config.data_dir[1].read_only), (Some(1_000_000_000_000), true));
    assert!(!config.data_fsync && config.metadata_fsync);
    assert_eq!(config.bootstrap_peers.len(), 2);
    assert_eq!(config.workers.resync_parallel, 8);
    assert_eq!(config.rpc_bind_addr, "[::]:4901");
    assert_eq!(config.rpc_public_addr.as_deref(), Some("node:3901"));
    let env =
        variables(&[("HAYLOFT_STORAGE_PEERS", "a:1"), ("HAYLOFT_S3_API_ROOT_DOMAIN", ".s3.example.org")]);
    let config: GatewayConfig = parse("", &env).unwrap();
    assert_eq!(config.s3_api.root_domain.as_deref(), Some(".s3.example.org"));
    assert_eq!(config.storage_peers.len(), 1);
}

#[test]
fn error_names_the_invalid_environment_variable() {
    let env = variables(&[("HAYLOFT_DATA_FSYNC", "perhaps")]);
    let error = single_problem(parse::<StorageConfig>(&minimal_storage(), &env));
    assert!(
        error.starts_with("0: invalid type: string \"perhaps\"") && error.contains("HAYLOFT_DATA_FSYNC"),
        "{error}"
    );
    let env = variables(&[("HAYLOFT_WORKERS_RESYNC_PARALLEL", "1000")]);
    let error = single_problem(parse::<StorageConfig>(&minimal_storage(), &env));
    assert!(error.contains("out of range") && error.contains("HAYLOFT_WORKERS_RESYNC_PARALLEL"), "{error}");
}

/// Kubernetes sets variables such as `HAYLOFT_PORT` and `HAYLOFT_ADMIN_SERVICE_HOST` for each service. They must not override a configuration key.
#[test]
fn no_key_has_a_variable_that_kubernetes_sets() {
    fn check(known: &KnownKeys, prefix: &str) {
        for key in known.keys {
            let name = format!("{prefix}_{}", key.to_uppercase());
            assert!(
                !name.ends_with("_PORT") && !name.contains("_SERVICE_") && !name.contains("_PORT_"),
                "{name}"
            );
        }
        known
            .sections
            .iter()
            .for_each(|(name, inner)| check(inner, &format!("{prefix}_{}", name.to_uppercase())));
    }
    check(&StorageConfig::known_keys(), "HAYLOFT");
    check(&GatewayConfig::known_keys(), "HAYLOFT");
}
