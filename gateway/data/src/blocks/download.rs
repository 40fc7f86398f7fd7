//! The state of one download: which pieces it fetches ahead, and what it holds while its client reads.
//!
//! Memory is always claimed for the piece that the client is waiting for, and for further pieces only while plenty is free. Bytes that the
//! HTTP layer has taken cannot be taken back, so a piece is handed over whole only with a claim on the slow share ([`super::budget`]), and
//! otherwise in small copies. Once the client turns out to be slow, the download drops what the slow share does not cover, and fetches it
//! again in slices when the client needs it.

use super::Blocks;
use super::budget::{Claim, hold};
use super::cached::Caching;
use super::client_speed::ClientSpeed;
use super::encrypt::inline_bytes;
use super::piece::Piece;
use super::read::{Fetch, Plan};
use crate::error::{DomainError, DomainResult};
use crate::limits::{MIN_GET_WINDOW, SLOW_CLIENT_WAIT};
use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use hayloft_common::crypt::CustomerKey;
use hayloft_common::id::VersionId;
use hayloft_common::schema::ObjectData;
use hayloft_proto::transport::flow_control::Direction;
use hayloft_proto::transport::flow_control::window::{ReadAhead, Transfer};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;

/// The bytes of `range`. `customer_key` must have been verified. After an error the stream ends.
pub(crate) fn read(
    blocks: Arc<Blocks>,
    version: VersionId,
    data: &ObjectData,
    range: Range<u64>,
    customer_key: Option<CustomerKey>,
    prefetched: Option<Fetch>,
    caching: Caching,
) -> BoxStream<'static, DomainResult<Bytes>> {
    if range.is_empty() {
        return stream::empty().boxed();
    }
    if let Some(bytes) = inline_bytes(data, customer_key.as_ref()).transpose() {
        let piece = bytes.and_then(|bytes| {
            let range = range.start as usize..(range.end as usize).min(bytes.len());
            bytes.get(range).map(Bytes::copy_from_slice).ok_or_else(|| DomainError::Damaged {
                detail: format!("version {version} is shorter than its recorded size"),
            })
        });
        return stream::once(async move { piece }).boxed();
    }
    Download::new(blocks, Plan::new(version, data, range), customer_key, prefetched, caching).into_stream()
}

/// A fetched piece that is handed over in copies.
struct Current {
    /// The range of `bytes`.
    piece: Piece,
    bytes: Bytes,
    claim: Claim,
}

/// Bytes that were handed to the client.
struct Delivery {
    at: Duration,
    bytes: usize,
    /// The part of the wait since `at` that [`ClientSpeed`] has been told.
    recorded: Duration,
}

struct Download {
    blocks: Arc<Blocks>,
    /// The rest of the range is `current`, then `fetches`, then `deferred`, then `plan`.
    current: Option<Current>,
    /// Each with its claim on the slow share, which it needs if the client is slow.
    fetches: VecDeque<(Fetch, Option<Claim>)>,
    /// Pieces that did not fit the window or the memory budget, with unmasked keys.
    deferred: VecDeque<Piece>,
    plan: Plan,
    transfer: Transfer,
    read_ahead: ReadAhead,
    speed: ClientSpeed,
    /// `None` while the client is waiting for the gateway.
    last_delivery: Option<Delivery>,
    is_watched: bool,
    prefetched: Option<Fetch>,
    customer_key: Option<CustomerKey>,
    caching: Caching,
}

impl Download {
    fn new(
        blocks: Arc<Blocks>,
        plan: Plan,
        customer_key: Option<CustomerKey>,
        prefetched: Option<Fetch>,
        caching: Caching,
    ) -> Self {
        Self {
            current: None,
            fetches: VecDeque::new(),
            deferred: VecDeque::new(),
            plan,
            transfer: blocks.start_transfer(Direction::Download, MIN_GET_WINDOW),
            read_ahead: ReadAhead::default(),
            speed: ClientSpeed::new(blocks.config.block_size),
            last_delivery: None,
            is_watched: false,
            prefetched,
            customer_key,
            caching,
            blocks,
        }
    }

    /// After an error the stream ends.
    fn into_stream(self) -> BoxStream<'static, DomainResult<Bytes>> {
        let chunks = stream::unfold(Some(Arc::new(Mutex::new(self))), |shared| async move {
            let shared = shared?;
            let mut download = shared.lock().await;
            let chunk = download.next().await.transpose()?;
            if !download.is_watched && download.needs_watching() {
                download.is_watched = true;
                download.blocks.rows.env.spawn("download watchdog", Self::watch(Arc::downgrade(&shared)));
            }
            drop(download);
            let rest = chunk.is_ok().then_some(shared);
            Some((chunk, rest))
        });
        chunks.boxed()
    }

    /// Whether the download holds memory outside the slow share.
    fn needs_watching(&self) -> bool {
        self.current.is_some() || self.fetches.iter().any(|(_, slow_claim)| slow_claim.is_none())
    }

    /// Nothing polls the stream while its client does not read, so a task has to notice that the client is slow.
    async fn watch(download: Weak<Mutex<Self>>) {
        loop {
            tokio::time::sleep(SLOW_CLIENT_WAIT / 2).await;
            let Some(shared) = download.upgrade() else { return };
            let Ok(mut download) = shared.try_lock() else { continue };
            download.record_wait();
            download.release_if_slow();
            if !download.needs_watching() {
                download.is_watched = false;
                return;
            }
        }
    }

    fn record_wait(&mut self) {
        let Some(delivery) = &mut self.last_delivery else { return };
        let waited = self.blocks.rows.env.now().saturating_sub(delivery.at);
        let added = waited.saturating_sub(std::mem::replace(&mut delivery.recorded, waited));
        self.speed.record_wait(added, &self.blocks.memory.downloads);
    }

    fn unmasked(&self, piece: &Piece) -> Piece {
        if piece.is_masked() { piece.unmasked(self.customer_key.as_ref()) } else { piece.clone() }
    }

    /// Cancels all fetches but the first `kept`.
    fn defer_fetches(&mut self, kept: usize) {
        for (fetch, _) in self.fetches.split_off(kept).iter().rev() {
            self.deferred.push_front(self.unmasked(&fetch.piece));
        }
    }

    /// Drops what a slow client may not hold.
    fn release_if_slow(&mut self) {
        let Some(allowance) = self.speed.allowance() else { return };
        if let Some(current) = self.current.take() {
            self.defer_fetches(0);
            self.deferred.push_front(current.piece);
        }
        let (mut held, mut kept) = (self.last_delivery.as_ref().map_or(0, |delivery| delivery.bytes), 0);
        for (fetch, slow_claim) in &mut self.fetches {
            let bytes = fetch.piece.memory();
            held += bytes;
            if slow_claim.is_none() && held <= allowance {
                *slow_claim = self.blocks.memory.downloads.try_claim_slow(bytes);
            }
            if slow_claim.is_none() {
                break;
            }
            kept += 1;
        }
        self.defer_fetches(kept);
    }

    /// Returns the next piece to fetch, or `None` at the end of the range.
    ///
    /// Also returns `None` if the next piece needs a manifest row while only a few fetches are in flight, so that those are
    /// delivered first. With many fetches in flight the row is read at once, because draining them would leave the link idle for
    /// two round trips.
    async fn next_piece(&mut self) -> DomainResult<Option<Piece>> {
        if let Some(piece) = self.deferred.pop_front() {
            return Ok(Some(piece));
        }
        let mut piece = self.plan.pop();
        if piece.is_none() && (self.fetches.is_empty() || self.fetches.len() > MIN_GET_WINDOW) {
            piece = self.plan.next(&self.blocks).await?;
        }
        Ok(piece.map(|piece| piece.unmasked(self.customer_key.as_ref())))
    }

    /// Whether the client's speed, the memory and the link all allow one more piece of `bytes`.
    fn has_capacity(&self, bytes: usize) -> bool {
        let in_flight = self.fetches.len();
        self.blocks.memory.downloads.can_spare(bytes)
            && self.speed.allowance().is_none_or(|allowance| (in_flight + 1) * bytes <= allowance)
            && (in_flight + 1).saturating_sub(MIN_GET_WINDOW) * bytes <= self.read_ahead.bytes()
            && self.transfer.admits(in_flight, bytes)
    }

    /// How much of a piece that takes `memory` a slow client gets at once, and the claim on the slow share that this needs. `None` is the
    /// whole piece.
    fn slow_portion(&self, allowance: usize, memory: usize) -> (Option<usize>, Option<Claim>) {
        let budget = &self.blocks.memory.downloads;
        if memory <= allowance
            && let Some(slow_claim) = budget.try_claim_slow(memory)
        {
            return (None, Some(slow_claim));
        }
        // The HTTP layer takes the next portion before it has sent all of this one.
        let (len, unclaimed) = (allowance.min(memory) / 3, self.blocks.unclaimed_bytes());
        match (len > unclaimed).then(|| budget.try_claim_slow(len)).flatten() {
            Some(slow_claim) => (Some(len), Some(slow_claim)),
            None => (Some(unclaimed), None),
        }
    }

    /// Starts fetches until the window is full.
    async fn fill(&mut self) -> DomainResult<()> {
        while let Some(mut piece) = self.next_piece().await? {
            let customer_key = self.customer_key.as_ref();
            if let Some(fetch) = self.prefetched.take().filter(|f| f.piece.unmasked(customer_key) == piece) {
                self.fetches.push_back((fetch, None));
                continue;
            }
            let budget = &self.blocks.memory.downloads;
            let claims = if self.fetches.is_empty() {
                if let Some(allowance) = self.speed.allowance()
                    && let (Some(len), _) = self.slow_portion(allowance, piece.memory())
                    && piece.from + len < piece.to
                {
                    self.deferred.push_front(Piece { from: piece.from + len, ..piece });
                    piece.to = piece.from + len;
                }
                Some((budget.claim(piece.memory()).await?, None))
            } else if !self.has_capacity(piece.memory()) {
                None
            } else if self.speed.is_slow() {
                budget
                    .try_claim_slow(piece.memory())
                    .and_then(|slow| Some((budget.try_claim(piece.memory())?, Some(slow))))
            } else {
                budget.try_claim(piece.memory()).map(|claim| (claim, None))
            };
            let Some((claim, slow_claim)) = claims else {
                self.deferred.push_front(piece);
                return Ok(());
            };
            self.transfer
                .record_round_trip(self.blocks.rows.store.round_trip(&piece.entry.hash, Direction::Download));
            self.fetches.push_back((Fetch::start(&self.blocks, piece, claim, self.caching), slow_claim));
        }
        Ok(())
    }

    /// Takes the next bytes for the client from a piece, and keeps the rest.
    fn take_chunk(&mut self, Current { mut piece, mut bytes, mut claim }: Current) -> Bytes {
        let (len, slow_claim) = match self.speed.allowance() {
            Some(allowance) => self.slow_portion(allowance, claim.bytes()),
            None => match self.blocks.memory.downloads.try_claim_slow(claim.bytes()) {
                Some(slow_claim) => (None, Some(slow_claim)),
                None => (Some(self.blocks.unclaimed_bytes()), None),
            },
        };
        let (chunk, chunk_claim) = match len.map(|len| len.min(bytes.len())) {
            None => (bytes, Some(claim)),
            Some(len) => {
                let copy = Bytes::copy_from_slice(&bytes[..len]);
                let copy_claim = slow_claim.as_ref().and_then(|_| claim.split(len));
                bytes.advance(len);
                piece.from += len;
                self.current = (!bytes.is_empty()).then_some(Current { piece, bytes, claim });
                (copy, copy_claim)
            }
        };
        chunk_claim.into_iter().chain(slow_claim).fold(chunk, hold)
    }

    async fn next(&mut self) -> DomainResult<Option<Bytes>> {
        self.record_wait();
        if let Some(delivery) = self.last_delivery.take() {
            self.speed.record_bytes(delivery.bytes);
            self.read_ahead.consumed(&self.transfer, delivery.bytes, delivery.recorded);
        }
        let current = if let Some(current) = self.current.take() {
            current
        } else {
            self.fill().await?;
            let Some((fetch, _slow_claim)) = self.fetches.pop_front() else { return Ok(None) };
            let piece = self.unmasked(&fetch.piece);
            let (bytes, claim) = fetch.wait_with_claim(self.customer_key.as_ref()).await?;
            Current { piece, bytes, claim }
        };
        let chunk = self.take_chunk(current);
        let at = self.blocks.rows.env.now();
        self.last_delivery = Some(Delivery { at, bytes: chunk.len(), recorded: Duration::ZERO });
        self.release_if_slow();
        Ok(Some(chunk))
    }
}
