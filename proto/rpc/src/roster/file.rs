//! The file in which a member keeps its roster (the signed member list) and its peers' addresses between restarts.

use crate::roster::{Roster, RosterError};
use async_trait::async_trait;
use hayloft_common::codec::{self, Format};
use hayloft_common::env::Env;
use hayloft_common::file::replace_private;
use hayloft_common::id::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Far above the size of a full roster. It ends the reading of a wrong file.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The last known addresses of storage nodes. They are only hints: a peer is always verified by its key.
pub type Addresses = BTreeMap<NodeId, Vec<String>>;

/// The content of a roster file. The addresses let a member find the cluster while its configured peers are down.
#[derive(Clone, Debug)]
pub struct SavedRoster {
    pub roster: Roster,
    pub addresses: Addresses,
    /// The epoch of a gateway's latest signed layout, or 0. The gateway rejects lower epochs, so that a node cannot replay an old layout to it.
    pub epoch: u64,
}

#[derive(Serialize, Deserialize)]
struct Encoded {
    roster: ByteBuf,
    addresses: Addresses,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    epoch: Option<NonZeroU64>,
}

impl Format for Encoded {
    const NAME: &'static str = "a roster file";
}

/// Why a roster file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RosterFileError {
    #[error("cannot read the roster file {}: {reason}", path.display())]
    Read { path: PathBuf, reason: io::Error },
    #[error("cannot write the roster file {}: {reason}", path.display())]
    Write { path: PathBuf, reason: io::Error },
    #[error("the roster file {} is invalid ({reason}): replace it with a copy from any other member", path.display())]
    Invalid { path: PathBuf, reason: RosterError },
}

impl SavedRoster {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&Encoded {
            roster: self.roster.encode().into(),
            addresses: self.addresses.clone(),
            epoch: NonZeroU64::new(self.epoch),
        })
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RosterError> {
        let Encoded { roster, addresses, epoch } = codec::decode(bytes)?;
        Ok(Self { roster: Roster::decode(&roster)?, addresses, epoch: epoch.map_or(0, NonZeroU64::get) })
    }

    /// `None` if there is no such file. Blocks on file I/O.
    pub fn load(path: &Path) -> Result<Option<Self>, RosterFileError> {
        match hayloft_common::text::read_bytes(path, MAX_FILE_BYTES) {
            Ok(bytes) => Self::decode(&bytes)
                .map(Some)
                .map_err(|reason| RosterFileError::Invalid { path: path.into(), reason }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(reason) => Err(RosterFileError::Read { path: path.into(), reason }),
        }
    }

    /// Replaces the file atomically and durably. Blocks on file I/O.
    pub fn save(&self, path: &Path) -> Result<(), RosterFileError> {
        replace_private(path, &self.encode())
            .map_err(|reason| RosterFileError::Write { path: path.into(), reason })
    }
}

/// The interface through which a daemon saves its roster.
#[async_trait]
pub trait RosterStore: Send + Sync + 'static {
    /// Durable when it returns. A save that was cancelled must not overwrite a later one.
    async fn save(&self, saved: SavedRoster) -> Result<(), RosterFileError>;
}

/// Saves to a file.
pub struct RosterFile {
    env: Env,
    path: PathBuf,
    saves_started: AtomicU64,
    /// The sequence number of the last save that reached the file.
    written: Arc<Mutex<u64>>,
}

impl RosterFile {
    pub fn new(env: Env, path: PathBuf) -> Arc<Self> {
        Arc::new(Self { env, path, saves_started: AtomicU64::new(0), written: Arc::default() })
    }
}

#[async_trait]
impl RosterStore for RosterFile {
    async fn save(&self, saved: SavedRoster) -> Result<(), RosterFileError> {
        let number = self.saves_started.fetch_add(1, Ordering::Relaxed) + 1;
        let (path, written) = (self.path.clone(), self.written.clone());
        let write = self.env.run_blocking(move || {
            let mut written = written.lock();
            if *written > number {
                return Ok(());
            }
            *written = number;
            saved.save(&path)
        });
        write.await.map_err(|error| RosterFileError::Write {
            path: self.path.clone(),
            reason: io::Error::other(error.to_string()),
        })?
    }
}
