//! What this server has applied of its declarations. It tells a changed declaration from an outdated one.

use anyhow::Context as _;
use hayloft_common::file::replace_private;
use hayloft_common::sha256::Sha256;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

/// It lies beside the gateway's key, which opens the secrets themselves.
const FILE: &str = "var/lib/hayloft-gateway/declared.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Applied {
    /// For each key that was ever declared here, the digest of its last declared secret.
    pub(super) keys: BTreeMap<String, String>,
    /// The rights that the last start found declared: a key's ID, a right, and a bucket's ID or nothing.
    pub(super) rights: BTreeSet<[String; 3]>,
    /// Those that only earlier starts found.
    pub(super) former_rights: BTreeSet<[String; 3]>,
    /// The digests of the trusts, rules and other declarations that the last start found, and that are not applied again.
    pub(super) rules: BTreeSet<String>,
}

impl Applied {
    pub(super) fn digest(id: &str, secret: &str) -> String {
        hex::encode(Sha256::digest(["hayloft declared secret", id, secret].join("\n")))
    }

    pub(super) fn load(dir: &Path) -> anyhow::Result<Self> {
        let loaded = match std::fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            bytes => bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        loaded.with_context(|| format!("cannot read {}; it is safe to delete", dir.join(FILE).display()))
    }

    pub(super) fn save(&self, dir: &Path) -> std::io::Result<()> {
        replace_private(&dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }
}
