//! The builder of every in-process storage node: the real daemon over TLS on loopback, with metadata in memory.

use crate::blocks_support::{memory, small};
use hayloft_common::config::Peer;
use hayloft_common::env::{BlockingJob, Env, TaskFuture, TaskHandle, Tasks};
use hayloft_common::id::NodeId;
use hayloft_common::planted::PlantedBugs;
use hayloft_proto_rpc::limits::Limits;
use hayloft_proto_rpc::roster::identity::Identity;
use hayloft_proto_rpc::roster::trust::Trust;
use hayloft_proto_rpc::transport::handshake::hello::RpcSecret;
use hayloft_proto_rpc::transport::secure::tls::TlsSecure;
use hayloft_storage::blocks::{BlockConfig, DiskConfig};
use hayloft_storage::commit;
use hayloft_storage::daemon::{self, Parts, Running};
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::meta::memory::MemoryDisk as MemoryMeta;
use hayloft_storage::node::Node;
use hayloft_storage::workers::{Background, Settings};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Records the tasks of one process, so that a crash can abort them.
struct ProcessTasks {
    inner: Arc<dyn Tasks>,
    spawned: Arc<Mutex<Vec<Arc<TaskHandle>>>>,
}

impl Tasks for ProcessTasks {
    fn spawn(&self, name: &'static str, task: TaskFuture) -> TaskHandle {
        let handle = Arc::new(self.inner.spawn(name, task));
        self.spawned.lock().unwrap().push(handle.clone());
        TaskHandle::new(move || handle.abort())
    }

    fn run_blocking(&self, job: BlockingJob) {
        self.inner.run_blocking(job);
    }
}

/// A node's disks and configuration, which outlive its process. Changes take effect at the next start.
pub(crate) struct Machine {
    pub(crate) metadata: MemoryMeta,
    pub(crate) disks: Vec<DiskConfig>,
    pub(crate) settings: Settings,
    pub(crate) planted: PlantedBugs,
    pub(crate) blocks: BlockConfig,
    pub(crate) commit: commit::Config,
    pub(super) rpc: Limits,
    pub(super) hostname: String,
    pub(super) address: String,
    pub(super) bootstrap: Vec<Peer>,
    /// The process between [`Self::boot`] and [`Self::kill`].
    pub(super) running: Option<Running>,
    tasks: Arc<Mutex<Vec<Arc<TaskHandle>>>>,
    identity: Identity,
}

impl Machine {
    /// The defaults suit tests of the block store: small segments, and no grace period for unreferenced blocks.
    pub(crate) fn new(disks: Vec<DiskConfig>) -> Self {
        // The references of those tests belong to no object, so garbage collection must never look for one.
        let uncommitted_age = Duration::from_hours(100_000);
        Self {
            metadata: MemoryMeta::new(),
            disks,
            settings: Settings { block_grace: Duration::ZERO, uncommitted_age, ..Settings::default() },
            planted: PlantedBugs::default(),
            blocks: small(),
            commit: commit::Config::default(),
            rpc: Limits::default(),
            hostname: "test".into(),
            address: "127.0.0.1:0".into(),
            bootstrap: Vec::new(),
            running: None,
            tasks: Arc::default(),
            identity: Identity::generate().unwrap(),
        }
    }

    pub(crate) fn in_memory<'a>(disks: impl IntoIterator<Item = &'a MemoryDisk>) -> Self {
        Self::new(disks.into_iter().map(memory).collect())
    }

    /// Starts a process that the caller owns. Its tasks end with the runtime.
    pub(crate) async fn start(&self) -> Running {
        self.start_in(Env::real()).await
    }

    /// Starts a process that the machine owns and can kill.
    pub(crate) async fn boot(&mut self, env: Env) -> &Running {
        let tasks = Arc::new(ProcessTasks { inner: env.tasks.clone(), spawned: self.tasks.clone() });
        let running = self.start_in(Env { tasks, ..env }).await;
        self.running.insert(running)
    }

    /// Aborts the process, but leaves its unsynced writes on the disks.
    pub(crate) fn kill(&mut self) {
        for task in self.tasks.lock().unwrap().drain(..) {
            task.abort();
        }
        self.running = None;
    }

    async fn start_in(&self, env: Env) -> Running {
        let parts = Parts {
            env,
            secure: Arc::new(TlsSecure::new(&self.identity).unwrap()),
            trust: Trust::of_secret(RpcSecret::new([7; 32])),
            engine: Arc::new(self.metadata.open().unwrap()),
            disks: self.disks.clone(),
            metadata_disk: None,
            blocks: self.blocks.clone(),
            commit: self.commit.clone(),
            rpc: self.rpc.clone(),
            rpc_bind_addr: self.address.clone(),
            rpc_public_addr: None,
            rpc_local_socket: false,
            bootstrap: self.bootstrap.clone(),
            hostname: self.hostname.clone(),
            settings: self.settings.clone(),
            snapshots: None,
            planted: self.planted,
        };
        daemon::start(parts).await.unwrap()
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.id()
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.running.as_ref().unwrap().node
    }

    pub(crate) fn background(&self) -> &Arc<Background> {
        &self.running.as_ref().unwrap().background
    }
}
