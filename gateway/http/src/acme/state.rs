//! The account key and the certificate, in a directory or in a pool's store. Files are private, and replaced atomically.

use super::certificate::{Certificate, Record};
use super::error::AcmeError;
use super::key;
use super::shared::{Document, SharedStore, Stored};
use hayloft_common::env::Env;
use hayloft_common::file::replace_private;
use instant_acme::Key;
use rustix::fs::Access;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

pub(super) enum State {
    Directory(Env, PathBuf),
    Shared(Arc<dyn SharedStore>),
}

fn file_name(document: Document) -> &'static str {
    match document {
        Document::AccountKey => "account.key",
        Document::Certificate => "certificate.json",
        Document::Challenges => "challenges.json",
    }
}

impl State {
    /// Checks that the directory is writable or can be created. A gateway that cannot save its certificate would order a new one at every
    /// start.
    pub(super) async fn open(env: Env, path: PathBuf) -> Result<Self, AcmeError> {
        let dir = path.clone();
        match env.run_blocking(move || check_writable(&dir)).await? {
            Ok(()) => Ok(Self::Directory(env, path)),
            Err(reason) => Err(AcmeError::State { action: "write to", path, reason }),
        }
    }

    pub(super) fn parse_certificate(&self, bytes: &[u8]) -> Result<Certificate, AcmeError> {
        let record: Record =
            serde_json::from_slice(bytes).map_err(|error| self.damaged(Document::Certificate, error))?;
        Certificate::try_from(record).map_err(|error| self.damaged(Document::Certificate, error))
    }

    pub(super) async fn save_certificate(&self, certificate: &Certificate) -> Result<(), AcmeError> {
        let json =
            serde_json::to_vec_pretty(&certificate.record).expect("a record has only strings and numbers");
        self.write(Document::Certificate, json).await
    }

    /// The account key, which is created on first use. It is stored before the CA sees it.
    pub(super) async fn account_key(&self) -> Result<PrivatePkcs8KeyDer<'static>, AcmeError> {
        let pem = if let Some(Stored { bytes, is_exposed: false }) = self.read(Document::AccountKey).await? {
            bytes
        } else {
            let pem = key::generate()?.serialize_pem().into_bytes();
            self.write(Document::AccountKey, pem.clone()).await?;
            pem
        };
        let key = PrivatePkcs8KeyDer::from_pem_slice(&pem).ok();
        key.filter(|key| Key::from_pkcs8_der(key.clone_key()).is_ok())
            .ok_or_else(|| self.damaged(Document::AccountKey, "it holds no P-256 key in PKCS#8 PEM form"))
    }

    fn damaged(&self, document: Document, reason: impl fmt::Display) -> AcmeError {
        match self {
            Self::Directory(_, dir) => {
                AcmeError::Damaged { path: dir.join(file_name(document)), reason: reason.to_string() }
            }
            Self::Shared(_) => AcmeError::Shared(reason.to_string()),
        }
    }

    pub(super) async fn read(&self, document: Document) -> Result<Option<Stored>, AcmeError> {
        let (env, path) = match self {
            Self::Directory(env, dir) => (env, dir.join(file_name(document))),
            Self::Shared(store) => return store.read(document).await,
        };
        let read = move || match fs::read(&path) {
            Ok(bytes) => Ok(Some(Stored { bytes, is_exposed: false })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(reason) => Err(AcmeError::State { action: "read", path, reason }),
        };
        env.run_blocking(read).await?
    }

    async fn write(&self, document: Document, bytes: Vec<u8>) -> Result<(), AcmeError> {
        let (env, dir) = match self {
            Self::Directory(env, dir) => (env, dir.clone()),
            Self::Shared(store) => return store.write(document, bytes).await,
        };
        let path = dir.join(file_name(document));
        let write = move || {
            replace(&dir, &path, &bytes).map_err(|reason| AcmeError::State { action: "write", path, reason })
        };
        env.run_blocking(write).await?
    }
}

fn check_writable(dir: &Path) -> io::Result<()> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    Ok(rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK)?)
}

fn replace(dir: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    replace_private(path, bytes)
}
