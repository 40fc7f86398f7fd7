//! Copies objects into a sink in disk order.
//!
//! Key order would cost a seek for each object. The blocks of many objects are therefore collected in a batch, looked up in hash order, and
//! read in the order of their locations.

use super::blocks::{BlockReader, ReadPlan, Unavailable};
use super::error::{Problem, ProblemKind};
use super::objects::Object;
use super::rows::Rows;
use bytes::Bytes;
use hayloft_common::schema::{BlockEntry, Encryption, ObjectData};
use std::collections::BTreeSet;

/// The memory for the block lists and object names of one batch, in bytes.
const BATCH_MEMORY: usize = 96 << 20;

/// The destination of a copy. An error from any method ends the copy.
pub trait Sink {
    /// An object that is being written. Hundreds of thousands may exist at once.
    type File;
    type Error;

    /// At most this many bytes of content, plus one block, are delivered out of order.
    const REORDER_BYTES: u64 = u64::MAX;

    /// Starts an object, or returns `None` to skip it.
    fn begin(&mut self, object: &Object) -> Result<Option<Self::File>, Self::Error>;

    /// Delivers verified bytes.
    fn write(&mut self, file: &mut Self::File, offset: u64, bytes: Bytes) -> Result<(), Self::Error>;

    /// Completes an object after all its bytes were delivered.
    fn finish(&mut self, file: Self::File) -> Result<(), Self::Error>;

    /// Discards an incomplete object. If `problem` is `None`, the object is retried after a search of the disks.
    fn discard(&mut self, file: Self::File, problem: Option<Problem>) -> Result<(), Self::Error>;

    /// Reports a problem that concerns no started object.
    fn report(&mut self, problem: Problem) -> Result<(), Self::Error>;

    /// Completes any work that [`Sink::finish`] has deferred. Called before a search, and at the end.
    fn flush(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Reports the bytes that a search of the disks has scanned.
    fn searching(&mut self, _bytes: u64) {}
}

/// An object in the batch. A `job` is an index into the list of these objects.
struct PendingObject<F> {
    /// `None` once the file has been returned to the sink.
    file: Option<F>,
    digest: [u8; 16],
    /// The blocks still to be read, plus one while more may be added.
    pending: u32,
}

/// A block in the batch.
struct BlockRead {
    entry: BlockEntry,
    job: u32,
    offset: u64,
    plan: Option<ReadPlan>,
}

pub(super) struct Copier<'a, S: Sink> {
    rows: &'a Rows,
    reader: BlockReader<'a>,
    pub(super) sink: &'a mut S,
    jobs: Vec<PendingObject<S::File>>,
    reads: Vec<BlockRead>,
    memory: usize,
    content_bytes: u64,
    /// The name digests of the objects that lack a block, and are retried after a search of the disks.
    deferred: BTreeSet<[u8; 16]>,
}

impl<'a, S: Sink> Copier<'a, S> {
    pub(super) fn new(rows: &'a Rows, reader: BlockReader<'a>, sink: &'a mut S) -> Self {
        Self {
            rows,
            reader,
            sink,
            jobs: Vec::new(),
            reads: Vec::new(),
            memory: 0,
            content_bytes: 0,
            deferred: BTreeSet::new(),
        }
    }

    /// Adds an object to the batch. Its detail (inline data or block list) must already be loaded.
    pub(super) fn add(&mut self, object: &Object) -> Result<(), S::Error> {
        let detail = object.version.detail.as_ref();
        if detail.is_some_and(|detail| matches!(detail.metadata.encryption(), Some(Encryption::Customer(_))))
        {
            let message = "it is encrypted with a client's own key (SSE-C). Read it from a running cluster with that key";
            return self.sink.report(Problem::new(ProblemKind::CustomerKey, message).of(object.name()));
        }
        let Some(mut file) = self.sink.begin(object)? else { return Ok(()) };
        if let Some(ObjectData::Inline(bytes)) = detail.map(|detail| &detail.data)
            && bytes.len() as u64 == object.version.size
        {
            self.sink.write(&mut file, 0, Bytes::copy_from_slice(bytes))?;
            return self.sink.finish(file);
        }
        self.jobs.push(PendingObject { file: Some(file), digest: object.name().digest(), pending: 1 });
        self.memory += size_of::<PendingObject<S::File>>() + object.key.len();
        let mut offset = 0;
        for list in object.block_lists(self.rows) {
            let blocks = match list {
                Ok(blocks) => blocks,
                Err(problem) => return self.fail(self.jobs.len() - 1, problem),
            };
            for entry in blocks {
                self.add_block(entry, offset)?;
                offset += u64::from(entry.len);
            }
        }
        let job = self.jobs.len() - 1;
        if offset != object.version.size {
            return self.fail(
                job,
                Problem::new(ProblemKind::DamagedMetadata, "its block list does not match its size"),
            );
        }
        self.decrement_pending(job)
    }

    /// Adds a block of the most recently added object.
    fn add_block(&mut self, entry: BlockEntry, offset: u64) -> Result<(), S::Error> {
        if self.memory >= BATCH_MEMORY || self.content_bytes >= S::REORDER_BYTES {
            self.read_batch()?;
        }
        let job = self.jobs.len() - 1;
        self.jobs[job].pending += 1;
        self.reads.push(BlockRead { entry, job: job as u32, offset, plan: None });
        self.memory += size_of::<BlockRead>();
        self.content_bytes += u64::from(entry.len);
        Ok(())
    }

    /// Completes the added objects, and searches the disks for any blocks that were not found. Returns the name digests of the objects that lacked
    /// blocks, which the caller must add again.
    ///
    /// The search comes last, so that a failing disk first delivers everything that is easy to reach.
    pub(super) fn finish_pass(&mut self) -> Result<BTreeSet<[u8; 16]>, S::Error> {
        self.read_batch()?;
        self.sink.flush()?;
        if !self.deferred.is_empty() {
            self.reader.search(&mut |bytes| self.sink.searching(bytes));
        }
        Ok(std::mem::take(&mut self.deferred))
    }

    fn read_batch(&mut self) -> Result<(), S::Error> {
        let mut reads = std::mem::take(&mut self.reads);
        reads.sort_unstable_by_key(|read| read.entry.hash);
        for read in &mut reads {
            read.plan = self.reader.plan(read.entry.hash);
        }
        reads.sort_unstable_by(|a, b| (&a.plan, a.job, a.offset).cmp(&(&b.plan, b.job, b.offset)));
        for read in reads.drain(..) {
            self.read_block(read)?;
        }
        // The last object may continue in the next batch.
        self.jobs.drain(..self.jobs.len().saturating_sub(1));
        (self.reads, self.memory, self.content_bytes) = (reads, 0, 0);
        Ok(())
    }

    fn read_block(&mut self, BlockRead { entry, job, offset, plan }: BlockRead) -> Result<(), S::Error> {
        let PendingObject { file: Some(file), digest, .. } = &mut self.jobs[job as usize] else {
            return Ok(());
        };
        // A deferred object's other blocks are still read, so that one search covers all its missing blocks.
        match self.reader.read(&entry, plan) {
            Ok(_) if self.deferred.contains(digest) => {}
            Ok(bytes) => self.sink.write(file, offset, bytes)?,
            Err(Unavailable::NotSearched) => {
                self.deferred.insert(*digest);
            }
            Err(Unavailable::Lost(reason)) => {
                let message = format!("its block {} at byte {offset} {reason}", entry.hash);
                return self.fail(job as usize, Problem::new(ProblemKind::MissingData, message));
            }
        }
        self.decrement_pending(job as usize)
    }

    fn decrement_pending(&mut self, job: usize) -> Result<(), S::Error> {
        let PendingObject { file, digest, pending } = &mut self.jobs[job];
        *pending -= 1;
        match file.take_if(|_| *pending == 0) {
            Some(file) if self.deferred.contains(digest) => self.sink.discard(file, None),
            Some(file) => self.sink.finish(file),
            None => Ok(()),
        }
    }

    fn fail(&mut self, job: usize, problem: Problem) -> Result<(), S::Error> {
        let job = &mut self.jobs[job];
        self.deferred.remove(&job.digest);
        job.file.take().map_or(Ok(()), |file| self.sink.discard(file, Some(problem)))
    }
}

/// Collects one object in memory.
impl Sink for Vec<u8> {
    type File = ();
    type Error = Problem;

    fn begin(&mut self, object: &Object) -> Result<Option<()>, Problem> {
        self.resize(object.version.size as usize, 0);
        Ok(Some(()))
    }

    fn write(&mut self, (): &mut (), offset: u64, bytes: Bytes) -> Result<(), Problem> {
        if let Some(range) = self.get_mut(offset as usize..offset as usize + bytes.len()) {
            range.copy_from_slice(&bytes);
        }
        Ok(())
    }

    fn finish(&mut self, (): ()) -> Result<(), Problem> {
        Ok(())
    }

    fn discard(&mut self, (): (), problem: Option<Problem>) -> Result<(), Problem> {
        problem.map_or(Ok(()), Err)
    }

    fn report(&mut self, problem: Problem) -> Result<(), Problem> {
        Err(problem)
    }
}
