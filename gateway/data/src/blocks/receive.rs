//! Uploads: splits a body into blocks, then hashes, compresses, sends and digests them. A small body is stored inline in its row.
//!
//! Each HTTP chunk is checksummed and copied into the block's buffer while it is in the processor's cache. That buffer is laid out
//! as an uncompressed envelope (the stored format of a block), so it can be sent as it is. One job in the blocking pool compresses,
//! encrypts and hashes the block, and a separate task computes the MD5. [`super::buffer`] claims the memory. Bodies known
//! to be small have their own budget, so they never queue behind large ones.
//!
//! Each block takes one round trip, and a window of them (`proto::transport::flow_control`) is in flight while the body arrives,
//! so the upload ends one round trip after the last byte. A manifest (more than `MAX_ROW_BLOCKS` blocks) is written while the last
//! blocks are in flight.
//!
//! Nothing is visible until the version is committed. Block references are renewed every few minutes, so that a slow upload is
//! not mistaken for an abandoned one; if they cannot be renewed, the upload is aborted. An error cancels the sends in flight, and
//! garbage collection later removes what was stored. If the cluster is full, the references are deleted at once.

use super::Blocks;
use super::body::{Body, BodyChecks, BodyError, BodyFault, Expected};
use super::budget::hold;
use super::buffer::BlockBuffer;
use super::checksum::{Checksum, ChecksumAlgorithm};
use super::client_speed::ClientSpeed;
use super::digest::{Digester, Digests};
use super::part_order::OrderedPart;
use super::references::{ReferencedBlocks, Referrer};
use super::renewals::Renewals;
use crate::error::{DomainError, DomainResult};
use crate::limits::{MIN_PUT_WINDOW, OFFLOAD_BYTES};
use crate::rows::dual_instant::DualInstant;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::block;
use hayloft_common::crypt::{CustomerKey, MAX_PLAIN_BLOCK};
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::limits::{MAX_PUT_SIZE, MAX_ROW_BLOCKS};
use hayloft_common::map::HashMap;
use hayloft_common::schema::{BlockEntry, BlockOwner, ObjectData, StorageClass};
use hayloft_proto::transport::flow_control::Direction::Upload;
use hayloft_proto::transport::flow_control::window::Transfer;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::Instant;

/// Where a received body is stored.
pub(crate) enum Content {
    /// In the row, in its stored encoding.
    Inline(ObjectData),
    Blocks(ReferencedBlocks),
    /// In a single block that is not sent yet: see [`Target::defers_single_block`].
    SingleBlock(EncodedBlock),
}

/// A block as it is stored.
#[derive(Clone)]
pub(crate) struct EncodedBlock {
    pub(crate) entry: BlockEntry,
    pub(crate) envelope: Bytes,
}

/// A complete body that has passed its checks.
pub(crate) struct Received {
    pub(crate) size: u64,
    pub(crate) digests: Digests,
    pub(crate) content: Content,
}

/// The version that the blocks belong to.
pub(crate) struct Target {
    pub(crate) version: VersionId,
    /// No other write can use `version`, so its references may be deleted if this one fails.
    pub(crate) is_new_id: bool,
    pub(crate) owner: BlockOwner,
    pub(crate) class: StorageClass,
    /// Bodies up to this many bytes are stored inline.
    pub(crate) inline_max: usize,
    /// Return a single-block body unsent, so that the caller can store the block together with the object row.
    pub(crate) defers_single_block: bool,
    /// Extra checksum to compute.
    pub(crate) algorithm: Option<ChecksumAlgorithm>,
}

impl Target {
    pub(crate) fn referrer(&self) -> Referrer<'_> {
        Referrer { version: self.version, owner: &self.owner, class: self.class }
    }
}

/// The blocks in flight and those already stored.
#[derive(Default)]
struct Sends<'a> {
    calls: FuturesUnordered<BoxFuture<'a, DomainResult<Option<Hash>>>>,
    /// Each block's send time, or `None` once it is stored.
    sent: HashMap<Hash, Option<DualInstant>>,
}

impl Sends<'_> {
    /// Waits for a send to end. `None` if none is in flight.
    async fn next(&mut self) -> Option<DomainResult<()>> {
        let sent = self.calls.next().await?;
        Some(sent.map(|block| {
            if let Some(block) = block {
                self.sent.insert(block, None);
            }
        }))
    }

    /// The earliest time at which the reference of a block in flight may have been written.
    fn oldest(&self) -> Option<DualInstant> {
        self.sent.values().flatten().copied().reduce(DualInstant::min)
    }
}

/// Awaits `work` while driving the sends. A failed send aborts it.
async fn while_sending<T>(sends: &mut Sends<'_>, work: impl Future<Output = T>) -> DomainResult<T> {
    let mut work = pin!(work);
    loop {
        // Polling the sends first cannot starve `work`: there are few of them, and each completes only once.
        tokio::select! { biased;
            Some(sent) = sends.next() => sent?,
            out = &mut work => return Ok(out),
        }
    }
}

struct Receiver<'a> {
    blocks: &'a Arc<Blocks>,
    target: &'a Target,
    customer_key: Option<&'a CustomerKey>,
    sends: Sends<'a>,
    window: Transfer,
    digester: Digester<'a>,
    entries: Vec<BlockEntry>,
    has_manifest: bool,
    renewals: Renewals,
    speed: ClientSpeed,
    order: Option<OrderedPart<'a>>,
}

/// Receives a body. `checks.checksum` is compared with the digest of [`Target::algorithm`].
pub(crate) async fn receive(
    blocks: &Arc<Blocks>,
    target: &Target,
    checks: &BodyChecks,
    body: Body,
) -> DomainResult<Received> {
    if let Some(size) = checks.length.filter(|l| *l > MAX_PUT_SIZE && !checks.is_internal) {
        return Err(DomainError::EntityTooLarge { size, max: MAX_PUT_SIZE });
    }
    let mut receiver = Receiver {
        blocks,
        target,
        customer_key: checks.customer_key.as_ref(),
        sends: Sends::default(),
        window: blocks.start_transfer(Upload, MIN_PUT_WINDOW),
        digester: Digester::new(blocks, target.algorithm),
        entries: Vec::new(),
        has_manifest: false,
        renewals: Renewals::begin(&blocks.rows.env),
        speed: ClientSpeed::new(blocks.config.block_size),
        order: match target.owner {
            BlockOwner::Part { upload, number, .. } if checks.lacks_keep_alive => {
                Some(OrderedPart::new(&blocks.part_order, blocks.flow.window(Upload), upload, number))
            }
            _ => None,
        },
    };
    let received = receiver.read_body(checks, body).await;
    // An upload that has stored nothing writes no tombstones, so that retries cannot fill the reserve.
    if target.is_new_id
        && matches!(received, Err(DomainError::NoSpace { .. }))
        && receiver.sends.sent.values().any(Option::is_none)
    {
        // Nodes find a manifest only through a live reference, so one is left for them to collect.
        let kept = usize::from(receiver.has_manifest);
        blocks.abandon(target.referrer(), &receiver.entries[kept..]);
    }
    received
}

fn check_length(size: u64, declared: Option<u64>) -> DomainResult<()> {
    if let Some(length) = declared.filter(|length| size > *length) {
        let reason = format!("the body is longer than the declared {length} bytes");
        return Err(BodyError { fault: BodyFault::TooLarge, reason }.into());
    }
    if declared.is_none() && size > MAX_PUT_SIZE {
        return Err(DomainError::EntityTooLarge { size, max: MAX_PUT_SIZE });
    }
    Ok(())
}

fn check_digests(checks: &BodyChecks, digests: &Digests) -> DomainResult<()> {
    if checks.md5.is_some_and(|md5| md5 != digests.md5) {
        return Err(DomainError::BadDigest);
    }
    let Some(request) = &checks.checksum else { return Ok(()) };
    let expected = match &request.expected {
        Expected::Unknown => return Ok(()),
        Expected::Value(value) => value,
        Expected::Trailer(trailer) => trailer.get().ok_or(DomainError::MissingTrailer)?,
    };
    match &digests.checksum {
        Some(Checksum { algorithm, value, .. }) if *algorithm == request.algorithm => {
            if value == expected {
                Ok(())
            } else {
                let (expected, found) = (hex::encode(expected), hex::encode(value));
                Err(DomainError::BadChecksum { algorithm: *algorithm, expected, found })
            }
        }
        other => Err(DomainError::ChecksumMismatch { wanted: other.as_ref().map(|c| c.algorithm) }),
    }
}

impl<'a> Receiver<'a> {
    async fn read_body(&mut self, checks: &BodyChecks, mut body: Body) -> DomainResult<Received> {
        let mut size = 0u64;
        let mut buffer: Option<BlockBuffer<'_>> = None;
        while let Some(mut piece) = self.next_piece(&mut body, &mut buffer).await? {
            size += piece.len() as u64;
            check_length(size, checks.length)?;
            self.digester.update_checksum(&piece);
            self.speed.record_bytes(piece.len());
            while !piece.is_empty() {
                let block = buffer.get_or_insert_with(|| {
                    let remaining = checks.length.map(|length| length - (size - piece.len() as u64));
                    BlockBuffer::new(self.blocks, self.blocks.encrypts(self.customer_key), remaining)
                });
                if block.is_full() {
                    let may_be_small = checks.length.is_none() && self.entries.is_empty();
                    while_sending(&mut self.sends, block.grow(&self.speed, may_be_small)).await??;
                }
                if block.is_full() {
                    Box::pin(self.send(buffer.take(), false)).await?;
                } else {
                    block.take(&mut piece);
                }
            }
        }
        if let Some(want) = checks.length.filter(|want| *want != size) {
            return Err(DomainError::IncompleteBody { got: size, want });
        }
        let (digests, content) = self.finish(size, buffer).await?;
        check_digests(checks, &digests)?;
        Ok(Received { size, digests, content })
    }

    /// Reads the next chunk while driving sends and renewals. Reduces `buffer` once the client turns out to be slow.
    async fn next_piece(
        &mut self,
        body: &mut Body,
        buffer: &mut Option<BlockBuffer<'a>>,
    ) -> DomainResult<Option<Bytes>> {
        loop {
            if let Some(allowance) = self.speed.allowance()
                && let Some(block) = buffer.as_mut().filter(|block| block.is_whole())
            {
                block.shrink(allowance);
                if block.is_whole() {
                    Box::pin(self.send(buffer.take(), false)).await?;
                }
            }
            let until_renewal = self.renewals.time_until_due(&self.blocks.rows.env);
            // Skip the read if the renewal is due. An expired timeout still polls the body first, so an always-ready body would
            // postpone the renewal indefinitely.
            if until_renewal.is_zero() {
                Box::pin(self.renew()).await?;
                continue;
            }
            let limit =
                if self.speed.is_slow() { until_renewal } else { until_renewal.min(self.speed.time_left()) };
            let began = Instant::now();
            let next = while_sending(&mut self.sends, tokio::time::timeout(limit, body.next())).await?;
            self.speed.record_wait(began.elapsed(), &self.blocks.memory.uploads);
            if let Ok(piece) = next {
                return Ok(piece.transpose()?);
            }
            if limit == until_renewal {
                Box::pin(self.renew()).await?;
            }
        }
    }

    /// Renews the references, so that storage nodes do not consider the upload abandoned.
    async fn renew(&mut self) -> DomainResult<()> {
        let stored: Vec<BlockEntry> = {
            let sent = &self.sends.sent;
            self.entries.iter().filter(|entry| sent.get(&entry.hash) == Some(&None)).copied().collect()
        };
        let renewal =
            self.blocks.renew(self.target.referrer(), &stored, self.sends.oldest(), &mut self.renewals);
        while_sending(&mut self.sends, renewal).await?
    }

    /// Encodes and sends a block.
    async fn send(&mut self, buffer: Option<BlockBuffer<'_>>, is_last: bool) -> DomainResult<()> {
        let Some(buffer) = buffer else { return Ok(()) };
        let EncodedBlock { entry, envelope } = self.encode(buffer, is_last).await?;
        self.entries.push(entry);
        if !self.sends.sent.contains_key(&entry.hash) {
            self.put(entry.hash, envelope).await?;
        }
        Ok(())
    }

    /// Compresses, encrypts and hashes a block.
    async fn encode(&mut self, buffer: BlockBuffer<'_>, is_last: bool) -> DomainResult<EncodedBlock> {
        let (envelope, mut claim) = while_sending(&mut self.sends, buffer.finish()).await??;
        let len = envelope.len() - block::OVERHEAD;
        let raw = match claim.split(envelope.len().min(self.blocks.config.block_size)) {
            Some(part) => hold(envelope, part),
            None => Bytes::from_owner(envelope),
        };
        let plain = raw.slice(block::OVERHEAD..);
        while_sending(&mut self.sends, self.digester.push_block(plain.clone(), is_last)).await??;
        let level = self.blocks.config.compression;
        // The cluster may have become encrypted since the block was begun. The commit encrypts any blocks stored in plaintext.
        let encrypts = self.blocks.encrypts(self.customer_key) && len <= MAX_PLAIN_BLOCK;
        let secret = encrypts.then(|| self.blocks.new_secret(self.entries.len(), len, self.customer_key));
        let encode = move || {
            if let Some(secret) = secret {
                let EncodedBlock { entry, envelope } = secret.encrypt(&plain, level);
                return (entry, Some(envelope));
            }
            let entry = BlockEntry { hash: Hash::of(&plain), len: len as u32, key: None };
            (entry, level.and_then(|level| block::compressed(&plain, level)))
        };
        let (entry, encoded) = if len <= OFFLOAD_BYTES {
            encode()
        } else {
            while_sending(&mut self.sends, self.blocks.rows.env.run_blocking(encode)).await??
        };
        let envelope = match encoded {
            Some(encoded) => {
                let part = claim.split(encoded.len());
                hold(encoded, part.unwrap_or(claim))
            }
            None => raw,
        };
        Ok(EncodedBlock { entry, envelope })
    }

    /// Whether the window admits a block of `bytes`, whose memory is claimed already. True if nothing is in flight.
    fn has_capacity(&self, bytes: usize) -> bool {
        let in_flight = self.sends.calls.len();
        (in_flight < MIN_PUT_WINDOW || self.blocks.memory.uploads.can_spare(0))
            && self.window.admits(in_flight, bytes)
    }

    async fn put(&mut self, hash: Hash, envelope: Bytes) -> DomainResult<()> {
        let bytes = envelope.len();
        while !self.has_capacity(bytes) {
            if let Some(order) = &self.order {
                order.keep_turn(bytes);
            }
            if let Some(sent) = self.sends.next().await {
                sent?;
            }
        }
        if let Some(order) = &self.order {
            while_sending(&mut self.sends, order.wait_for_turn(bytes)).await??;
        }
        self.sends.sent.insert(hash, Some(DualInstant::now(&self.blocks.rows.env)));
        let (blocks, referrer) = (self.blocks, self.target.referrer());
        self.window.record_round_trip(blocks.rows.store.round_trip(&hash, Upload));
        self.sends.calls.push(Box::pin(async move {
            blocks.put_block(referrer, hash, envelope).await?;
            Ok(Some(hash))
        }));
        Ok(())
    }

    /// Ends the body: returns it inline if it is small, and otherwise sends the rest and waits until all blocks are durable.
    async fn finish(&mut self, size: u64, last: Option<BlockBuffer<'_>>) -> DomainResult<(Digests, Content)> {
        if self.entries.is_empty() && size <= self.target.inline_max as u64 {
            let plain = last.map_or_default(BlockBuffer::into_plain);
            let digests = self.digester.finish_with(&plain);
            return Ok((digests, Content::Inline(self.blocks.inline(plain, self.customer_key))));
        }
        // Boxed, to keep the future of a small upload small.
        Box::pin(self.finish_blocks(last)).await
    }

    async fn finish_blocks(&mut self, last: Option<BlockBuffer<'_>>) -> DomainResult<(Digests, Content)> {
        if self.target.defers_single_block
            && self.entries.is_empty()
            && let Some(buffer) = last
        {
            let encoded = self.encode(buffer, true).await?;
            return Ok((self.digester.finish().await?, Content::SingleBlock(encoded)));
        }
        self.send(last, true).await?;
        // The next part can use the link while the last blocks are in flight.
        self.order = None;
        self.has_manifest = self.entries.len() > MAX_ROW_BLOCKS;
        if self.has_manifest {
            let (blocks, version, entries) = (self.blocks.clone(), self.target.version, self.entries.clone());
            self.sends.calls.push(Box::pin(async move {
                blocks.write_manifest(version, &entries).await?;
                Ok(None)
            }));
        }
        while let Some(sent) = self.sends.next().await {
            sent?;
        }
        let digests = self.digester.finish().await?;
        Ok((
            digests,
            Content::Blocks(ReferencedBlocks {
                blocks: std::mem::take(&mut self.entries),
                renewals: self.renewals,
            }),
        ))
    }
}

impl Blocks {
    /// Stores a block and its reference on a write quorum.
    pub(super) async fn put_block(
        &self,
        referrer: Referrer<'_>,
        block: Hash,
        envelope: Bytes,
    ) -> DomainResult<()> {
        Ok(self.rows.store.put_block(block, self.reference(referrer, block), envelope).await?)
    }

    /// Stores the only block of a body.
    pub(crate) async fn store_encoded(
        &self,
        referrer: Referrer<'_>,
        EncodedBlock { entry, envelope }: EncodedBlock,
    ) -> DomainResult<ReferencedBlocks> {
        let renewals = Renewals::begin(&self.rows.env);
        self.put_block(referrer, entry.hash, envelope).await?;
        Ok(ReferencedBlocks { blocks: vec![entry], renewals })
    }
}
