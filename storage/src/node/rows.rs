//! Gives request handlers and workers access to the node's metadata. Reads go directly to the engine, and writes go through the commit queue.

use super::control::Control;
use super::inline_reads::InlineReads;
use crate::blocks::IndexObserver;
use crate::commit::{self, CommitError, CommitQueue, Job, Outcome};
use crate::meta::{Engine, Space, View};
use crate::space::MetadataSpace;
use crate::tables::leaf_index::LeafIndex;
use crate::tables::{Tables, TablesError};
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::planted::PlantedBug;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use serde_bytes::ByteBuf;
use std::sync::{Arc, OnceLock};

/// The components that need the partition count, and so exist only once there is a layout.
pub struct DataPlane {
    pub tables: Tables,
    pub commit: CommitQueue,
}

/// Access to the node's metadata.
pub struct Rows {
    env: Env,
    control: Arc<Control>,
    pub engine: Arc<dyn Engine>,
    pub metadata_space: MetadataSpace,
    commit_config: commit::Config,
    index_observer: Arc<dyn IndexObserver>,
    plane: OnceLock<DataPlane>,
    inline_reads: InlineReads,
}

impl Rows {
    pub fn new(
        env: Env,
        control: Arc<Control>,
        engine: Arc<dyn Engine>,
        metadata_space: MetadataSpace,
        commit_config: commit::Config,
        index_observer: Arc<dyn IndexObserver>,
    ) -> Self {
        let (plane, inline_reads) = (OnceLock::new(), InlineReads::default());
        Self { env, control, engine, metadata_space, commit_config, index_observer, plane, inline_reads }
    }

    /// The tables and their commit queue, which are started on first use. Fails while the node has no layout.
    pub fn plane(&self) -> Result<&DataPlane, RpcError> {
        let layout = self.control.cluster.layout();
        if layout.is_empty() {
            return Err(RpcError::remote(RemoteCode::NotReady, "this node has no layout yet"));
        }
        Ok(self.plane.get_or_init(|| {
            let tables = Tables::new(layout.current.bits);
            let cluster = self.control.cluster.clone();
            let epoch = Arc::new(move || cluster.layout().epoch);
            let (engine, config) = (self.engine.clone(), self.commit_config.clone());
            let observer = Some(self.index_observer.clone());
            let commit = CommitQueue::start_observed(&self.env, engine, tables, config, epoch, observer);
            DataPlane { tables, commit }
        }))
    }

    /// The leaf index that the commit queue maintains.
    pub(crate) fn leaf_index(&self) -> LeafIndex {
        LeafIndex::new(self.commit_config.leaf_index_rows)
    }

    /// The tables, if they have been initialized.
    pub fn started_plane(&self) -> Option<&DataPlane> {
        self.plane.get()
    }

    /// Durably commits a job that was admitted at `epoch`.
    pub(crate) async fn submit_at(&self, epoch: u64, job: Job) -> Result<Outcome, RpcError> {
        let job =
            if self.control.planted.has(PlantedBug::SkipEpochCheck) { job } else { job.at_epoch(epoch) };
        let skips_sync = job.skips_sync;
        match self.plane()?.commit.submit(job).await {
            Err(CommitError::StaleEpoch) => {
                Err(RpcError::StaleEpoch { layout: codec::encode(&*self.control.cluster.layout()).into() })
            }
            // Sync explicitly: the job may have committed after a layout change, in which case replay would reject its redo record.
            Ok(result) if skips_sync && self.control.layout_store.has_newer_epoch(epoch) => {
                let engine = self.engine.clone();
                self.env.run_blocking(move || engine.sync()).await.map_err(|_| CommitError::Stopped)??;
                Ok(result)
            }
            result => Ok(result?),
        }
    }

    /// Reads from the engine on a blocking thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, RpcError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let this = self.clone();
        let result = self.env.run_blocking(move || work(&this)).await;
        result.map_err(|_| RpcError::remote(RemoteCode::ShuttingDown, "the node is stopping"))?
    }

    /// Reads the tables from a snapshot, on a blocking thread.
    pub(crate) async fn read_tables<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(Tables, &dyn View) -> Result<T, TablesError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let tables = self.plane()?.tables;
        self.blocking(move |rows| Ok(read(tables, &*rows.engine.snapshot())?)).await
    }

    /// Reads a row or two from the engine, inline if that is likely to be fast.
    pub(crate) async fn read_inline<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, RpcError> + Send + 'static,
    ) -> Result<T, RpcError> {
        if !self.env.tasks.may_block_briefly() {
            return self.blocking(work).await;
        }
        let this = self.clone();
        match self.inline_reads.run(|| self.env.now(), move || work(&this)) {
            Ok(result) => result,
            Err(work) => self.blocking(move |_| work()).await,
        }
    }

    /// Returns, for each key, whether it is in this node's work queue.
    pub(crate) async fn are_queued(self: &Arc<Self>, keys: Vec<ByteBuf>) -> Result<Vec<bool>, RpcError> {
        self.blocking(move |rows| {
            let view = rows.engine.snapshot();
            let is_queued = |key: &ByteBuf| Ok(view.get(Space::Queue, key)?.is_some());
            keys.iter().map(is_queued).collect()
        })
        .await
    }

    /// Starts a new K2V change log, because the current one may have been rolled back.
    pub(crate) async fn begin_k2v_log(self: &Arc<Self>) -> Result<(), RpcError> {
        let Ok(plane) = self.plane() else { return Ok(()) };
        let k2v = plane.commit.k2v().clone();
        self.blocking(move |rows| Ok(k2v.new_log(&*rows.engine)?)).await?;
        // Switch to a new writer ID, because the stored rows may lack dots (write identifiers) that this process has issued.
        plane.commit.k2v().new_writer();
        Ok(plane.commit.barrier().await?)
    }
}
