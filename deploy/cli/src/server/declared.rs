//! Parses the keys, buckets and permissions that `hayloft server` creates at startup. They are declared in environment variables or in a
//! provision file.

use super::options::{read_secret, secret, variable};
use crate::provision::{Bucket, Declarations, File, Key};
use anyhow::{Context as _, anyhow, bail, ensure};
use hayloft_common::config::{Secret, check_private};
use hayloft_common::schema::KeyId;
use std::path::Path;
use toml::Spanned;

/// A secret with fewer characters gets a warning.
const SHORT_SECRET: usize = 8;
/// The variables of a key's ID and secret. The first pair with either variable set is used.
pub(super) const KEY_VARIABLES: [(&str, &str); 3] = [
    ("HAYLOFT_ACCESS_KEY", "HAYLOFT_SECRET_KEY"),
    ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"),
    ("MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"),
];
const BUCKET_VARIABLES: [&str; 2] = ["HAYLOFT_BUCKETS", "MINIO_DEFAULT_BUCKETS"];

#[derive(Debug, Default)]
pub(super) struct Declared {
    pub(super) keys: Vec<Key>,
    pub(super) buckets: Vec<Bucket>,
    /// The whole file, if it has more than secrets, rights and the basic settings.
    pub(super) rules: Option<Declarations>,
    /// The warning about a provision file that shows its secrets to other users.
    exposure: Option<String>,
}

/// Quotes in a variable are reported with the variable's name.
fn has_quotes_from_file(key: &Key) -> bool {
    ['"', '\''].iter().any(|quote| key.secret().starts_with(*quote) && key.secret().ends_with(*quote))
        && KEY_VARIABLES
            .iter()
            .all(|(_, name)| variable(name).is_none_or(|value| value.trim() != key.secret()))
}

impl Declared {
    pub(super) fn warnings(&self) -> Vec<String> {
        let weak = self
            .keys
            .iter()
            .filter(|key| key.secret.is_some() && Secret::new(key.secret()).is_guessable(SHORT_SECRET));
        let mut all: Vec<String> = weak
            .map(|key| format!("The secret of the key {} is a sample or weak password, and easy to guess. Declare a long, random one.", key.id))
            .collect();
        all.extend(self.exposure.clone());
        for Key { id, .. } in self.keys.iter().filter(|key| has_quotes_from_file(key)) {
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
            let has_secret = key.secret.is_none() || KeyId::is_valid_secret(key.secret());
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
                "the key {} is declared twice, with different secrets: remove one from the provision file or the variables",
                key.id
            );
        }
        Ok(declared)
    }

    fn from_file(path: &Path) -> anyhow::Result<Self> {
        let mut file =
            File::parse(&hayloft_common::text::read_file(path)?, path.parent().unwrap_or(path), read_secret)?;
        // The file may grant rights to the key of the variables.
        let own_keys = file.keys.len();
        let further =
            key_from_environment()?.filter(|key| file.keys.iter().all(|own| own.get_ref().id != key.id));
        file.keys.extend(further.map(|key| Spanned::new(0..0, key)));
        let rules = file.has_rules().then(|| Declarations::of(&file)).transpose()?;
        file.keys.truncate(own_keys);
        let exposure = check_private(path).err().filter(|_| file.has_secret).map(|error| format!("{error}."));
        let keys = file.keys.into_iter().map(Spanned::into_inner).collect();
        let buckets = file
            .buckets
            .into_iter()
            .map(Spanned::into_inner)
            .filter(|bucket| !bucket.name().is_empty())
            .collect();
        Ok(Self { keys, buckets, rules, exposure })
    }
}

fn key_from_environment() -> anyhow::Result<Option<Key>> {
    for (id_name, secret_name) in KEY_VARIABLES {
        match (secret(id_name)?, secret(secret_name)?) {
            (None, None) => {}
            (Some(id), Some(secret)) => {
                return Ok(Some(Key::of_variables(id.expose().trim().to_owned(), secret)));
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
        Ok(Bucket::of_variables(name, anonymous, owner))
    };
    entries.map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::provision::presets::Anonymous;

    #[test]
    fn a_list_of_buckets_is_read_as_minio_images_read_it() {
        let buckets = parse_buckets(" photos, site:download;tmp:public ", &[]).unwrap();
        let found: Vec<_> = buckets.iter().map(|bucket| (bucket.name(), bucket.anonymous())).collect();
        assert_eq!(
            found,
            [("photos", Anonymous::None), ("site", Anonymous::Download), ("tmp", Anonymous::Public)]
        );
        assert!(parse_buckets("site:open", &[]).is_err());
    }
}
