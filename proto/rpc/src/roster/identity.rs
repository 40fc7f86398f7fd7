//! A node's Ed25519 key: its generation, its key file, which must be private, and its self-signed certificate. The node ID is the raw
//! public key, so a peer cannot claim another's ID.

use crate::roster::SigningKey;
use hayloft_common::config::{SecretError, check_private};
use hayloft_common::file::replace_private;
use hayloft_common::id::NodeId;
use hayloft_common::text;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::io;
use std::path::{Path, PathBuf};

/// What precedes the seed in the PKCS#8 encoding of an Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Why there is no usable node key.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("node key file {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(
        "node key file {} is readable by other users (mode {mode:o}): run `chmod 600 {}`, or set \
         HAYLOFT_ALLOW_WORLD_READABLE_SECRETS=true",
        path.display(), text::shell_word(path)
    )]
    Exposed { path: PathBuf, mode: u32 },
    #[error("node key: {0}: expected an Ed25519 key in PKCS#8 PEM form")]
    Key(#[from] rcgen::Error),
    #[error("node key: not an Ed25519 key")]
    NotEd25519,
}

/// A node's key and its self-signed certificate.
pub struct Identity {
    id: NodeId,
    key: rcgen::KeyPair,
    signing_key: SigningKey,
    certificate: CertificateDer<'static>,
}

impl Identity {
    /// A new random identity.
    pub fn generate() -> Result<Self, IdentityError> {
        Self::from_key(rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?)
    }

    /// Reads the PKCS#8 PEM form.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        Self::from_key(rcgen::KeyPair::from_pkcs8_pem_and_sign_algo(pem, &rcgen::PKCS_ED25519)?)
    }

    pub(super) fn from_seed(seed: &[u8; 32]) -> Result<Self, IdentityError> {
        let der = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, seed.as_slice()].concat());
        Self::from_key(rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519)?)
    }

    fn from_key(key: rcgen::KeyPair) -> Result<Self, IdentityError> {
        let id = NodeId::try_from(key.public_key_raw()).map_err(|_| IdentityError::NotEd25519)?;
        let params = rcgen::CertificateParams::new(vec![TLS_NAME.to_owned()])?;
        let certificate = params.self_signed(&key)?.der().clone();
        let signing_key = SigningKey::from_pkcs8(key.serialized_der()).ok_or(IdentityError::NotEd25519)?;
        Ok(Self { id, key, signing_key, certificate })
    }

    /// The secret key in PKCS#8 PEM form.
    pub fn to_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Reads the key file, refusing one that others may read. Blocks on file I/O.
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        Self::read(path, false)
    }

    /// As [`Self::load`], with the configuration's `allow_world_readable_secrets`.
    pub fn read(path: &Path, allow_world_readable: bool) -> Result<Self, IdentityError> {
        let pem =
            text::read_file(path).map_err(|source| IdentityError::File { path: path.to_owned(), source })?;
        match check_private(path) {
            Err(SecretError::WorldReadable { path, mode }) if !allow_world_readable => {
                Err(IdentityError::Exposed { path, mode })
            }
            _ => Self::from_pem(&pem),
        }
    }

    /// Writes or replaces the key file (mode 0600), atomically even across a power loss. Blocks on file I/O.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        replace_private(path, self.to_pem().as_bytes())
            .map_err(|source| IdentityError::File { path: path.to_owned(), source })
    }

    /// Reads the key file, or makes a key and writes it if there is no file. Blocks on file I/O.
    pub fn load_or_create(path: &Path) -> Result<Self, IdentityError> {
        Self::read_or_create(path, false)
    }

    /// As [`Self::load_or_create`], with the configuration's `allow_world_readable_secrets`.
    pub fn read_or_create(path: &Path, allow_world_readable: bool) -> Result<Self, IdentityError> {
        match Self::read(path, allow_world_readable) {
            Err(IdentityError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                let identity = Self::generate()?;
                identity.save(path)?;
                Ok(identity)
            }
            other => other,
        }
    }

    /// The public key.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The node's key as a signer of roster entries.
    pub fn signing_key(&self) -> SigningKey {
        self.signing_key.clone()
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.serialize_der()))
    }
}

/// The name in every certificate. It is a placeholder, because peers are identified by key.
pub(crate) const TLS_NAME: &str = "hayloft";

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("id", &self.id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_saved_key_gives_the_same_id_and_only_its_owner_may_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node_key.pem");
        let created = Identity::load_or_create(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(Identity::load_or_create(&path).unwrap().id(), created.id());
        assert_ne!(Identity::generate().unwrap().id(), created.id());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_exposed_or_damaged_key_file_is_refused_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node_key.pem");
        Identity::generate().unwrap().save(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = Identity::load_or_create(&path).unwrap_err();
        assert!(error.to_string().contains("chmod 600"), "{error}");
        fs::write(&path, "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(matches!(Identity::load_or_create(&path), Err(IdentityError::Key(_))));
    }

    #[test]
    fn debug_output_holds_no_secret() {
        let identity = Identity::generate().unwrap();
        assert_eq!(format!("{identity:?}"), format!("Identity {{ id: {}, .. }}", identity.id().short()));
    }
}
