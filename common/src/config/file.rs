//! Reads a configuration file, checks for unknown keys and applies environment overrides.

use super::check::Check;
use super::environment::{Origin, Variables};
use super::keys::Keys;
use super::known_keys::KnownKeys;
use super::log::LogConfig;
use super::problem::{ConfigError, Problem, line_of};
use super::secret::{EnvVars, env_allows_world_readable};
use super::{keys, relocation, secret};
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use std::path::Path;
use toml::de::DeTable;

/// A configuration file of one of the daemons.
pub(super) trait File: DeserializeOwned + Send + Sync + 'static {
    const DEFAULT_PATH: &'static str;
    /// The keys that can change while the daemon runs.
    const RELOADABLE: &'static [&'static str];
    /// The valid keys.
    fn known_keys() -> KnownKeys;
    /// Whether the file itself holds a secret, so that it must be private.
    fn holds_secret(&self) -> bool;
    fn allow_world_readable(&self) -> bool;
    fn log(&self) -> &LogConfig;
    /// Fits the default sizes of caches and buffers to a limit of `memory` bytes. `set` has the keys that the operator chose.
    fn fit_memory(&mut self, memory: u64, set: &Keys);
    /// Settings that are valid, but a risk.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
    /// Validates the values and resolves secrets.
    fn validate_and_resolve(&mut self, check: &mut Check<'_>);
}

/// Loads and validates the file at `path`, and also returns the keys that were set. The file may be missing if `path` is the default and the
/// environment sets keys.
pub(super) fn load<T: File>(path: &Path, env: EnvVars<'_>) -> Result<(T, Keys), ConfigError> {
    let fail = |problems| ConfigError { path: path.into(), problems };
    let text = match crate::text::read_file(path) {
        Ok(text) => relocation::for_current_place(path, text),
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && path == Path::new(T::DEFAULT_PATH)
                && (!Variables::read(&T::known_keys(), env).is_empty()
                    || env(secret::JOIN_TOKEN).is_some()) =>
        {
            return parse_with_keys("", env)
                .map_err(|problems| ConfigError { path: "environment".into(), problems });
        }
        Err(error) => {
            return Err(fail(vec![Problem { line: None, text: format!("cannot read this file: {error}") }]));
        }
    };
    let (config, keys): (T, _) = parse_with_keys(&text, env).map_err(fail)?;
    let allowed = config.allow_world_readable() || env_allows_world_readable(env);
    if config.holds_secret() && !allowed {
        secret::check_private(path)
            .map_err(|error| fail(vec![Problem { line: None, text: error.to_string() }]))?;
    }
    Ok((config, keys))
}

/// Parses and validates `text`, with environment overrides applied.
pub(super) fn parse<T: File>(text: &str, env: EnvVars<'_>) -> Result<T, Vec<Problem>> {
    parse_with_keys(text, env).map(|(config, _)| config)
}

/// Like `parse`, but also returns the keys that were set.
pub(super) fn parse_with_keys<T: File>(text: &str, env: EnvVars<'_>) -> Result<(T, Keys), Vec<Problem>> {
    let known = T::known_keys();
    let variables = Variables::read(&known, env);
    let origin = Origin::new(text, &variables);
    let toml_problems = |error: toml::de::Error| {
        vec![origin.problem(error.span().map(|span| span.start), error.message().trim().to_owned())]
    };
    let file = DeTable::parse(text).map_err(toml_problems)?;
    let table = variables.apply_to(&file, &origin, &|_| 0);
    let mut problems = Vec::new();
    keys::report_unknown(table.get_ref(), &known, &origin, "", &mut problems);
    if !problems.is_empty() {
        problems.sort_by_key(|problem| problem.line);
        return Err(problems);
    }
    let mut config: T = variables.deserialize(&file, &origin).map_err(toml_problems)?;
    let allow_world_readable = config.allow_world_readable() || env_allows_world_readable(env);
    let mut check =
        Check { origin: &origin, table: &table, env, allow_world_readable, problems, listeners: Vec::new() };
    config.validate_and_resolve(&mut check);
    if check.problems.is_empty() { Ok((config, keys::all_set(&table))) } else { Err(check.problems) }
}

/// Reads an optional settings file. Returns the defaults if the file is missing.
pub(super) fn read_optional<T: Default>(
    path: &Path,
    parse: fn(&str) -> Result<T, Problem>,
) -> Result<T, ConfigError> {
    let parsed = match crate::text::read_file(path) {
        Ok(text) => parse(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(Problem { line: None, text: format!("cannot read this file: {error}") }),
    };
    parsed.map_err(|problem| ConfigError { path: path.into(), problems: vec![problem] })
}

/// Parses TOML without environment overrides.
pub(super) fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, Problem> {
    let text = text.trim_start_matches('\u{feff}');
    toml::from_str(text).map_err(|error| Problem {
        line: error.span().map(|span| line_of(text, span.start)),
        text: error.message().trim().to_owned(),
    })
}
