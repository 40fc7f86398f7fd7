//! The syntax of a provision file. Values keep their positions, so that errors can name their lines.

use super::presets::Anonymous;
use anyhow::anyhow;
use hayloft_common::config::Secret;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::{Spanned, Table, Value};

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct File {
    #[serde(rename = "key")]
    pub(crate) keys: Vec<Spanned<Key>>,
    #[serde(rename = "bucket")]
    pub(crate) buckets: Vec<Spanned<Bucket>>,
    /// The offsets of the line feeds.
    #[serde(skip)]
    line_ends: Vec<usize>,
    /// Where relative paths begin.
    #[serde(skip)]
    directory: PathBuf,
    /// Whether it holds a secret itself.
    #[serde(skip)]
    pub(crate) has_secret: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Key {
    pub(crate) id: String,
    pub(super) name: Option<Spanned<String>>,
    /// Once the file is read, it also has the content of `secret_file`.
    pub(crate) secret: Option<Secret>,
    secret_file: Option<Spanned<PathBuf>>,
    #[serde(default)]
    generate_secret: bool,
    pub(super) create_buckets: Option<Spanned<bool>>,
    pub(super) expires: Option<Spanned<Value>>,
    #[serde(default, rename = "trust")]
    pub(super) trusts: Vec<Spanned<Trust>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Trust {
    pub(super) issuer: String,
    pub(super) audience: String,
    pub(super) subject: Option<String>,
    pub(super) group: Option<String>,
    pub(super) jwks: Option<Spanned<String>>,
    pub(super) jwks_file: Option<Spanned<PathBuf>>,
    pub(super) ca: Option<Spanned<String>>,
    pub(super) ca_file: Option<Spanned<PathBuf>>,
    #[serde(default)]
    pub(super) allow_wide: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Bucket {
    pub(super) name: Option<Spanned<String>>,
    pub(super) aliases: Vec<Spanned<String>>,
    pub(super) versioning: Option<Spanned<bool>>,
    pub(super) anonymous: Option<Spanned<Anonymous>>,
    /// The access key IDs that get each permission. `write` includes `read`, and `owner` includes both.
    pub(crate) read: Vec<Spanned<String>>,
    pub(crate) write: Vec<Spanned<String>>,
    pub(crate) owner: Vec<Spanned<String>>,
    #[serde(rename = "grant")]
    pub(super) grants: Vec<Spanned<Grant>>,
    pub(super) policy: Option<Spanned<String>>,
    pub(super) policy_file: Option<Spanned<PathBuf>>,
    pub(super) protect: Option<Spanned<Value>>,
    pub(super) max_size: Option<Spanned<Value>>,
    pub(super) max_objects: Option<Spanned<u64>>,
    pub(super) lifecycle: Vec<Spanned<Table>>,
    pub(super) cors: Vec<Spanned<Table>>,
    pub(super) settings: BTreeMap<Spanned<String>, Value>,
}

/// Rights that the three lists cannot express, such as writing without reading.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Grant {
    pub(super) key: String,
    #[serde(default)]
    pub(super) read: bool,
    #[serde(default)]
    pub(super) write: bool,
    #[serde(default)]
    pub(super) owner: bool,
    #[serde(default)]
    pub(super) local_aliases: Vec<String>,
}

/// A value that comes from a variable, and so has no line.
fn unplaced<T>(value: T) -> Spanned<T> {
    Spanned::new(0..0, value)
}

impl Key {
    /// A key that may create buckets.
    pub(crate) fn of_variables(id: String, secret: Secret) -> Self {
        Self { id, secret: Some(secret), create_buckets: Some(unplaced(true)), ..Self::default() }
    }

    pub(crate) fn creates_buckets(&self) -> bool {
        self.create_buckets.as_ref().is_some_and(|is_allowed| *is_allowed.get_ref())
    }

    /// Without surrounding spaces, like every other secret.
    pub(crate) fn secret(&self) -> &str {
        self.secret_as_typed().trim()
    }

    /// Release 0.4 stores this form.
    pub(crate) fn secret_as_typed(&self) -> &str {
        self.secret.as_ref().map_or_default(Secret::expose)
    }
}

impl Bucket {
    pub(crate) fn of_variables(name: &str, anonymous: Anonymous, owner: &[String]) -> Self {
        let (name, anonymous) = (Some(unplaced(name.to_owned())), Some(unplaced(anonymous)));
        Self { name, anonymous, owner: owner.iter().cloned().map(unplaced).collect(), ..Self::default() }
    }

    /// Empty for a bucket that has only local aliases.
    pub(crate) fn name(&self) -> &str {
        self.name.as_ref().map_or("", |name| name.get_ref())
    }

    pub(crate) fn anonymous(&self) -> Anonymous {
        self.anonymous.as_ref().map_or_default(|level| *level.get_ref())
    }

    pub(crate) fn has_versioning(&self) -> bool {
        self.versioning.as_ref().is_some_and(|is_on| *is_on.get_ref())
    }

    pub(crate) fn has_own_policy(&self) -> bool {
        self.policy.is_some() || self.policy_file.is_some() || self.protect.is_some()
    }
}

impl File {
    /// `read_secret` reads a secret's file.
    pub(crate) fn parse(
        text: &str,
        directory: &Path,
        read_secret: fn(&Path) -> anyhow::Result<Secret>,
    ) -> anyhow::Result<Self> {
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
        // The TOML error itself would quote the offending line, which may contain a secret.
        let mut file: Self = toml::from_str(text).map_err(|error| {
            let line = line_ends.partition_point(|end| *end < error.span().map_or(0, |span| span.start)) + 1;
            if error.message().starts_with("invalid type") {
                anyhow!("line {line}: the value has the wrong type: put text in quotes, lists in brackets, and a repeated section in [[double brackets]]")
            } else {
                anyhow!("line {line}: {}", error.message())
            }
        })?;
        (file.line_ends, file.directory) = (line_ends, directory.to_owned());
        let mut keys = std::mem::take(&mut file.keys);
        for entry in &mut keys {
            let key = entry.get_ref();
            match (&key.secret, &key.secret_file, key.generate_secret) {
                (Some(_), None, false) => file.has_secret = true,
                (None, Some(path), false) => {
                    let secret = read_secret(&directory.join(path.get_ref()))
                        .map_err(|error| file.error(path, error))?;
                    entry.get_mut().secret = Some(secret);
                }
                (None, None, generates) if generates || !key.trusts.is_empty() => {}
                _ => {
                    let text = format!(
                        "the key {:?} needs either `secret` or `secret_file`, or else `generate_secret = true` or a trust",
                        key.id
                    );
                    return Err(file.error(entry, text));
                }
            }
        }
        file.keys = keys;
        let has_alias =
            |bucket: &Bucket| bucket.grants.iter().any(|grant| !grant.get_ref().local_aliases.is_empty());
        match file
            .buckets
            .iter()
            .find(|bucket| bucket.get_ref().name().is_empty() && !has_alias(bucket.get_ref()))
        {
            Some(bucket) => Err(file.error(bucket, "a bucket has no `name`")),
            None => Ok(file),
        }
    }

    /// Whether it has more than what a server applies at every start.
    pub(crate) fn has_rules(&self) -> bool {
        let of_key = |key: &Key| {
            key.secret.is_none() || key.name.is_some() || key.expires.is_some() || !key.trusts.is_empty()
        };
        let of_bucket = |bucket: &Bucket| {
            bucket.has_own_policy()
                || bucket.max_size.is_some()
                || bucket.max_objects.is_some()
                || bucket.aliases.len()
                    + bucket.grants.len()
                    + bucket.lifecycle.len()
                    + bucket.cors.len()
                    + bucket.settings.len()
                    > 0
        };
        self.keys.iter().any(|key| of_key(key.get_ref()))
            || self.buckets.iter().any(|bucket| of_bucket(bucket.get_ref()))
    }

    pub(super) fn line<T>(&self, value: &Spanned<T>) -> usize {
        self.line_ends.partition_point(|end| *end < value.span().start) + 1
    }

    pub(super) fn error<T>(&self, value: &Spanned<T>, reason: impl std::fmt::Display) -> anyhow::Error {
        anyhow!("line {}: {reason:#}", self.line(value))
    }

    /// A text that is given in place, or by its file. The result has the position of either.
    pub(super) fn text(
        &self,
        inline: Option<&Spanned<String>>,
        path: Option<&Spanned<PathBuf>>,
    ) -> anyhow::Result<Option<Spanned<String>>> {
        let Some(path) = path else { return Ok(inline.cloned()) };
        if inline.is_some() {
            return Err(self.error(path, "give either the text or its file"));
        }
        let full = self.directory.join(path.get_ref());
        let text = hayloft_common::text::read_file(&full)
            .map_err(|error| self.error(path, format_args!("cannot read {}: {error}", full.display())))?;
        Ok(Some(Spanned::new(path.span(), text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_line_and_never_quotes_a_secret() {
        for line in ["secret = Winter2026", "secret = 2026123456", "secrett = \"Winter2026\""] {
            let text = format!("\u{feff}[[key]]\r\nid = \"app\"\r\n{line}\r\n");
            let error =
                File::parse(&text, Path::new(""), |_| Err(anyhow!("unused"))).unwrap_err().to_string();
            assert!(error.starts_with("line 3: ") && !error.contains("2026"), "{error}");
        }
    }
}
