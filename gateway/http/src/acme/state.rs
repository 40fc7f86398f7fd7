//! The state directory: the account key and the certificate. Files are private, and replaced atomically.

use super::certificate::{Certificate, Record};
use super::error::AcmeError;
use hayloft_common::env::Env;
use hayloft_common::file::replace_private;
use instant_acme::Key;
use rustix::fs::Access;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

const ACCOUNT_KEY: &str = "account.key";
const CERTIFICATE: &str = "certificate.json";

pub(super) struct StateDir {
    env: Env,
    path: PathBuf,
}

impl StateDir {
    /// Checks that the directory is writable or can be created. A gateway that cannot save its certificate would order a new one at every
    /// start.
    pub(super) async fn open(env: Env, path: PathBuf) -> Result<Self, AcmeError> {
        let dir = path.clone();
        match env.run_blocking(move || check_writable(&dir)).await? {
            Ok(()) => Ok(Self { env, path }),
            Err(reason) => Err(AcmeError::State { action: "write to", path, reason }),
        }
    }

    pub(super) async fn certificate(&self) -> Result<Option<Certificate>, AcmeError> {
        let Some(bytes) = self.read(CERTIFICATE).await? else { return Ok(None) };
        let record: Record =
            serde_json::from_slice(&bytes).map_err(|error| self.damaged(CERTIFICATE, error))?;
        Certificate::try_from(record).map(Some).map_err(|error| self.damaged(CERTIFICATE, error))
    }

    pub(super) async fn save_certificate(&self, certificate: &Certificate) -> Result<(), AcmeError> {
        let json =
            serde_json::to_vec_pretty(&certificate.record).expect("a record has only strings and numbers");
        self.write(CERTIFICATE, json).await
    }

    /// The account key, which is created on first use. It is on disk before the CA sees it.
    pub(super) async fn account_key(&self) -> Result<PrivatePkcs8KeyDer<'static>, AcmeError> {
        let pem = if let Some(pem) = self.read(ACCOUNT_KEY).await? {
            pem
        } else {
            let pem = rcgen::KeyPair::generate()?.serialize_pem().into_bytes();
            self.write(ACCOUNT_KEY, pem.clone()).await?;
            pem
        };
        let key = PrivatePkcs8KeyDer::from_pem_slice(&pem).ok();
        key.filter(|key| Key::from_pkcs8_der(key.clone_key()).is_ok())
            .ok_or_else(|| self.damaged(ACCOUNT_KEY, "it holds no P-256 key in PKCS#8 PEM form"))
    }

    fn damaged(&self, name: &str, reason: impl fmt::Display) -> AcmeError {
        AcmeError::Damaged { path: self.path.join(name), reason: reason.to_string() }
    }

    async fn read(&self, name: &str) -> Result<Option<Vec<u8>>, AcmeError> {
        let path = self.path.join(name);
        let read = move || match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(reason) => Err(AcmeError::State { action: "read", path, reason }),
        };
        self.env.run_blocking(read).await?
    }

    async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), AcmeError> {
        let (dir, path) = (self.path.clone(), self.path.join(name));
        let write = move || {
            replace(&dir, &path, &bytes).map_err(|reason| AcmeError::State { action: "write", path, reason })
        };
        self.env.run_blocking(write).await?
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
