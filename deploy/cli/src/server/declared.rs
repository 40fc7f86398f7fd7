//! Parses the keys, buckets and permissions that `hayloft server` creates at startup. They are declared in environment variables or in a
//! provision file.

use super::options::{read_secret, secret, variable};
use anyhow::{Context as _, anyhow, bail, ensure};
use hayloft_common::config::{Secret, check_private};
use hayloft_common::schema::KeyId;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// A secret with fewer characters gets a warning.
const SHORT_SECRET: usize = 8;
/// The variables of a key's ID and secret. The first pair with either variable set is used.
pub(super) const KEY_VARIABLES: [(&str, &str); 3] = [
    ("HAYLOFT_ACCESS_KEY", "HAYLOFT_SECRET_KEY"),
    ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"),
    ("MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"),
];
const BUCKET_VARIABLES: [&str; 2] = ["HAYLOFT_BUCKETS", "MINIO_DEFAULT_BUCKETS"];

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Declared {
    #[serde(rename = "key")]
    pub(super) keys: Vec<Key>,
    #[serde(rename = "bucket")]
    pub(super) buckets: Vec<Bucket>,
    /// The warning about a provision file that shows its secrets to other users.
    #[serde(skip)]
    exposure: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    pub(super) id: String,
    /// Always present once the declarations are read.
    secret: Option<Secret>,
    secret_file: Option<PathBuf>,
    #[serde(default)]
    pub(super) create_buckets: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Bucket {
    pub(super) name: String,
    pub(super) versioning: bool,
    pub(super) anonymous: Anonymous,
    /// The access key IDs that get each permission. `write` includes `read`, and `owner` includes both.
    pub(super) read: Vec<String>,
    pub(super) write: Vec<String>,
    pub(super) owner: Vec<String>,
}

/// The access level of anonymous requests. The names are those of `mc anonymous set`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Anonymous {
    #[default]
    #[serde(alias = "private")]
    None,
    Download,
    Upload,
    Public,
}

impl Key {
    /// Without surrounding spaces, like every other secret.
    pub(super) fn secret(&self) -> &str {
        self.secret_as_typed().trim()
    }

    /// Those in a variable are reported with the variable's name.
    fn has_quotes_from_file(&self) -> bool {
        ['"', '\''].iter().any(|quote| self.secret().starts_with(*quote) && self.secret().ends_with(*quote))
            && KEY_VARIABLES
                .iter()
                .all(|(_, name)| variable(name).is_none_or(|value| value.trim() != self.secret()))
    }

    /// Release 0.4 stores this form.
    pub(super) fn secret_as_typed(&self) -> &str {
        self.secret.as_ref().map(Secret::expose).unwrap_or_default()
    }
}

impl Declared {
    pub(super) fn warnings(&self) -> Vec<String> {
        let weak = self.keys.iter().filter(|key| Secret::new(key.secret()).is_guessable(SHORT_SECRET));
        let mut all: Vec<String> = weak
            .map(|key| format!("The secret of the key {} is a sample or weak password, and easy to guess. Declare a long, random one.", key.id))
            .collect();
        all.extend(self.exposure.clone());
        for Key { id, .. } in self.keys.iter().filter(|key| key.has_quotes_from_file()) {
            all.push(format!("The secret of the key {id} has quotes around it, which are part of it. If its clients do not send them, remove them."));
        }
        for names in [&KEY_VARIABLES.map(|(id, _)| id)[..], &BUCKET_VARIABLES] {
            let mut set = names
                .iter()
                .filter(|name| variable(name).or_else(|| variable(&format!("{name}_FILE"))).is_some());
            let used = set.next().copied().unwrap_or_default();
            all.extend(set.map(|name| {
                format!("The variable {name} has no effect, because {used} is set. Remove one.")
            }));
        }
        all
    }

    pub(super) fn read(file: Option<&Path>) -> anyhow::Result<Self> {
        let from_file = |path: &Path| {
            Self::from_file(path).with_context(|| format!("cannot use the provision file {}", path.display()))
        };
        let mut declared = file.map(from_file).transpose()?.unwrap_or_default();
        let key = key_from_environment()?;
        let owner: Vec<String> = key.iter().map(|key| key.id.clone()).collect();
        declared.keys.extend(key);
        if let Some((name, list)) =
            BUCKET_VARIABLES.into_iter().find_map(|name| Some((name, variable(name)?)))
        {
            let buckets = parse_buckets(&list, &owner).with_context(|| format!("{name} is not valid"))?;
            declared.buckets.extend(buckets);
        }
        for key in &declared.keys {
            ensure!(
                !key.secret().contains('\n'),
                "the secret of the key {:?} has several lines: its file must hold the secret alone",
                key.id
            );
            let has_secret = KeyId::is_valid_secret(key.secret());
            ensure!(
                KeyId::is_well_formed(&key.id) && has_secret,
                "the declared key {:?} is not valid: {}",
                key.id,
                KeyId::RULES
            );
            let is_contradicted =
                declared.keys.iter().any(|other| other.id == key.id && other.secret() != key.secret());
            ensure!(
                !is_contradicted,
                "the key {} is declared twice, with different secrets: remove one",
                key.id
            );
        }
        Ok(declared)
    }

    fn from_file(path: &Path) -> anyhow::Result<Self> {
        let text = &hayloft_common::text::read_file(path)?;
        // Build a custom message, because the TOML error would quote the offending line, which may contain a secret.
        let mut declared: Self = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.map_or(1, |before| before.matches('\n').count() + 1);
            if error.message().starts_with("invalid type") {
                anyhow!(
                    "line {line}: the value has the wrong type: put text in quotes, and lists in brackets"
                )
            } else {
                anyhow!("line {line}: {}", error.message())
            }
        })?;
        for key in &mut declared.keys {
            match (&key.secret, &key.secret_file) {
                (Some(_), None) => {
                    declared.exposure = check_private(path).err().map(|error| format!("{error}."));
                }
                (None, Some(file)) => {
                    key.secret = Some(read_secret(&path.parent().unwrap_or(path).join(file))?);
                }
                _ => bail!("the key {:?} needs either `secret` or `secret_file`", key.id),
            }
        }
        ensure!(declared.buckets.iter().all(|bucket| !bucket.name.is_empty()), "a bucket has no `name`");
        Ok(declared)
    }
}

fn key_from_environment() -> anyhow::Result<Option<Key>> {
    for (id_name, secret_name) in KEY_VARIABLES {
        match (secret(id_name)?, secret(secret_name)?) {
            (None, None) => {}
            (Some(id), secret @ Some(_)) => {
                let id = id.expose().trim().to_owned();
                return Ok(Some(Key { id, secret, secret_file: None, create_buckets: true }));
            }
            _ => bail!("only one of {id_name} and {secret_name} is set: set both"),
        }
    }
    Ok(None)
}

/// Parses a list of buckets with optional anonymous access levels, such as `photos,site:download`.
fn parse_buckets(list: &str, owner: &[String]) -> anyhow::Result<Vec<Bucket>> {
    let entries =
        list.split(|c: char| c == ',' || c == ';' || c.is_whitespace()).filter(|entry| !entry.is_empty());
    let parse = |entry: &str| {
        let (name, access) = entry.split_once(':').unwrap_or((entry, "none"));
        let anonymous = toml::Value::from(access).try_into().map_err(|_| {
            anyhow!("the bucket {name:?} has the access {access:?}: use none, download, upload or public")
        })?;
        Ok(Bucket { name: name.to_owned(), anonymous, owner: owner.to_vec(), ..Bucket::default() })
    };
    entries.map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_buckets_is_read_as_minio_images_read_it() {
        let buckets = parse_buckets(" photos, site:download;tmp:public ", &[]).unwrap();
        let found: Vec<_> = buckets.iter().map(|bucket| (bucket.name.as_str(), bucket.anonymous)).collect();
        assert_eq!(
            found,
            [("photos", Anonymous::None), ("site", Anonymous::Download), ("tmp", Anonymous::Public)]
        );
        assert!(parse_buckets("site:open", &[]).is_err());
    }

    #[test]
    fn an_error_names_the_line_and_never_quotes_a_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for line in ["secret = Winter2026", "secret = 2026123456", "secrett = \"Winter2026\""] {
            std::fs::write(file.path(), format!("\u{feff}[[key]]\r\nid = \"app\"\r\n{line}\r\n")).unwrap();
            let error = Declared::from_file(file.path()).unwrap_err().to_string();
            assert!(error.starts_with("line 3: ") && !error.contains("2026"), "{error}");
        }
    }
}
