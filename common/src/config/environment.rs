//! Configuration from environment variables.
//!
//! Every key has a variable: `s3_api.api_bind_addr` is `HAYLOFT_S3_API_API_BIND_ADDR`. A variable overrides the file. Values have no
//! quotes; lists are comma-separated or in TOML syntax. An empty variable counts as unset. Secrets have shorter names and their
//! own rules: see [`secret`](super::secret).

use super::known_keys::KnownKeys;
use super::problem::{Problem, line_of};
use super::secret::EnvVars;
use crate::file::DISK_MARKER;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue, Deserializer, Error};

/// Keys whose environment variables do not follow the naming rule.
const IRREGULAR_KEYS: [&str; 7] = [
    "rpc_secret",
    "rpc_secret_file",
    "admin_token",
    "admin_token_file",
    "metrics_token",
    "metrics_token_file",
    "allow_world_readable_secrets",
];

/// Variables with a second, shorter name. The full name takes precedence.
const SHORT_NAMES: [(&str, &str); 1] = [("HAYLOFT_S3_API_PUBLIC_URL", "HAYLOFT_PUBLIC_URL")];

/// A configuration key that is set by an environment variable.
struct Variable {
    name: String,
    /// The section name, if any, followed by the key name.
    path: Vec<&'static str>,
    text: String,
}

/// All keys that are set in the environment.
pub(super) struct Variables(Vec<Variable>);

/// Maps a position to its source, for error messages. A position is an offset into the file; offsets past its end identify environment variables.
pub(super) struct Origin<'a> {
    text: &'a str,
    variables: &'a Variables,
}

impl<'a> Origin<'a> {
    pub(super) fn new(text: &'a str, variables: &'a Variables) -> Self {
        Self { text, variables }
    }

    fn span(&self, variable: usize) -> Range<usize> {
        let position = self.text.len() + 1 + variable;
        position..position
    }

    fn variable(&self, position: usize) -> Option<usize> {
        position.checked_sub(self.text.len() + 1).filter(|variable| *variable < self.variables.0.len())
    }

    /// Builds a problem that names the line or the variable at `position`.
    pub(super) fn problem(&self, position: Option<usize>, text: String) -> Problem {
        match position.map(|position| (position, self.variable(position))) {
            Some((_, Some(i))) => {
                let name = &self.variables.0[i].name;
                Problem { line: None, text: format!("{text} (set by the environment variable {name})") }
            }
            Some((position, None)) => Problem { line: Some(line_of(self.text, position)), text },
            None => Problem { line: None, text },
        }
    }
}

impl Variables {
    /// Reads the environment variable of each known key.
    pub(super) fn read(known: &KnownKeys, env: EnvVars<'_>) -> Self {
        let mut found = Vec::new();
        find_variables("HAYLOFT", &[], known, env, &mut found);
        Self(found)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The file's table with all environment overrides applied. `choice` selects one of the [`interpretations`] of each value.
    pub(super) fn apply_to<'a>(
        &'a self,
        file: &Spanned<DeTable<'a>>,
        origin: &Origin<'_>,
        choice: &dyn Fn(usize) -> usize,
    ) -> Spanned<DeTable<'a>> {
        let mut table = file.clone();
        for (i, variable) in self.0.iter().enumerate() {
            if let Some(value) = interpretations(variable).into_iter().nth(choice(i)) {
                set(table.get_mut(), &variable.path, value, &origin.span(i));
            }
        }
        table
    }

    /// Deserializes the configuration. Variables are untyped and only the target field knows its type, so after a mismatch the next interpretation of
    /// that variable is tried.
    pub(super) fn deserialize<T: DeserializeOwned>(
        &self,
        file: &Spanned<DeTable<'_>>,
        origin: &Origin<'_>,
    ) -> Result<T, Error> {
        let mut choices = vec![0; self.0.len()];
        let mut first_errors: Vec<Option<Error>> = self.0.iter().map(|_| None).collect();
        loop {
            let table = self.apply_to(file, origin, &|i| choices[i]);
            let error = match T::deserialize(Deserializer::from(table)) {
                Ok(config) => return Ok(config),
                Err(error) => error,
            };
            let Some(i) = error.span().and_then(|span| origin.variable(span.start)) else {
                return Err(error);
            };
            choices[i] += 1;
            let first_error = first_errors[i].get_or_insert(error);
            if choices[i] == interpretations(&self.0[i]).len() {
                return Err(first_error.clone());
            }
        }
    }
}

fn find_variables(
    prefix: &str,
    path: &[&'static str],
    known: &KnownKeys,
    env: EnvVars<'_>,
    found: &mut Vec<Variable>,
) {
    for key in known.keys.iter().filter(|key| !IRREGULAR_KEYS.contains(key)) {
        let name = format!("{prefix}_{}", key.to_uppercase());
        let path: Vec<_> = path.iter().copied().chain([*key]).collect();
        if let Some((_, inner)) = known.sections.iter().find(|(section, _)| section == key) {
            find_variables(&name, &path, inner, env, found);
        }
        let short = SHORT_NAMES.iter().find(|(full, _)| *full == name).map(|(_, short)| (*short).to_owned());
        let read = |name: String| env(&name).filter(|text| !text.trim().is_empty()).map(|text| (name, text));
        if let Some((name, text)) = [name].into_iter().chain(short).find_map(read) {
            found.push(Variable { name, path, text });
        }
    }
}

/// The possible TOML interpretations of a variable's value, most likely first.
fn interpretations(variable: &Variable) -> Vec<DeValue<'_>> {
    let text = variable.text.trim();
    let plain = DeValue::String(text.into());
    let mut items = DeArray::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        items.push(Spanned::new(0..0, DeValue::String(item.into())));
    }
    let items = DeValue::Array(items);
    match DeValue::parse(text).map(Spanned::into_inner) {
        Ok(parsed @ (DeValue::Array(_) | DeValue::Table(_) | DeValue::String(_))) => vec![parsed],
        Ok(parsed) => vec![plain, parsed, items],
        // This key takes a path or a list. A data directory that has a comma in its name stays one path.
        Err(_)
            if variable.path == ["data_dir"]
                && text.contains(',')
                && !Path::new(text).join(DISK_MARKER).exists() =>
        {
            vec![items]
        }
        Err(_) => vec![plain, items],
    }
}

/// Sets the key at `path`, replacing any existing value.
fn set<'a>(table: &mut DeTable<'a>, path: &[&'static str], value: DeValue<'a>, span: &Range<usize>) {
    let Some((name, rest)) = path.split_first() else { return };
    let key = Spanned::new(span.clone(), Cow::Borrowed(*name));
    if rest.is_empty() {
        // Remove the existing entry first, because an insert would keep the old key's span.
        table.remove(&key);
        table.insert(key, with_span(value, span));
        return;
    }
    let inner =
        table.entry(key).or_insert_with(|| Spanned::new(span.clone(), DeValue::Table(DeTable::new())));
    if let DeValue::Table(inner) = inner.get_mut() {
        set(inner, rest, value, span);
    }
}

/// Assigns `span` to the value and to everything nested in it.
fn with_span<'a>(value: DeValue<'a>, span: &Range<usize>) -> Spanned<DeValue<'a>> {
    let value = match value {
        DeValue::Array(items) => {
            DeValue::Array(items.into_iter().map(|item| with_span(item.into_inner(), span)).collect())
        }
        DeValue::Table(table) => DeValue::Table(
            table
                .into_iter()
                .map(|(key, value)| {
                    (Spanned::new(span.clone(), key.into_inner()), with_span(value.into_inner(), span))
                })
                .collect(),
        ),
        other => other,
    };
    Spanned::new(span.clone(), value)
}
