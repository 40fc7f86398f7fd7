//! K2V: items of (partition key, sort key) with all their concurrent values.
//!
//! Each operation claims memory, checks sizes, calls [`K2vStore`] and truncates the response. Nothing here knows HTTP or JSON, and causality is
//! left to `common::k2v`.
//!
//! Memory is claimed while a request is read ([`Items::receive`]) and once a response's size is known, and is held until the last byte is used
//! ([`Claimed`]). Beyond [`MAX_K2V_RESPONSE`], searches are truncated and return a continuation key.

mod batch;
pub(crate) mod claimed;
pub(crate) mod error;
mod fan_out;
mod growth;
pub mod poll;
mod shared;
mod single;
pub mod types;

use crate::blocks::body::Body;
use crate::blocks::budget::{Claim, Memory};
use crate::control::Control;
use crate::error::DomainError;
use crate::limits::{DomainConfig, MAX_K2V_RESPONSE, SLOW_CLIENT_WAIT, UNCLAIMED_BYTES};
use crate::rows::Rows;
use crate::store::items::K2vStore;
use bytes::Bytes;
use claimed::Claimed;
use error::{ItemError, ItemResult};
use futures::StreamExt as _;
use hayloft_common::config::K2vApiConfig;
use shared::Polls;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

/// The items of all buckets. A gateway has one instance.
pub struct Items {
    rows: Arc<Rows>,
    control: Arc<Control>,
    memory: Arc<Memory>,
    polls: Polls,
    limits: K2vApiConfig,
    /// Bodies up to this size use the budget for small uploads.
    inline_max: usize,
}

impl Items {
    pub(crate) fn new(
        rows: Arc<Rows>,
        control: Arc<Control>,
        memory: Arc<Memory>,
        config: &DomainConfig,
    ) -> Self {
        let (polls, limits) = (Polls::new(config.k2v.max_polls), config.k2v.clone());
        Self { rows, control, memory, polls, limits, inline_max: config.inline_max }
    }

    pub fn limits(&self) -> &K2vApiConfig {
        &self.limits
    }

    fn store(&self) -> &dyn K2vStore {
        self.rows.store.k2v()
    }

    /// Reads a whole body of at most `max` bytes. Claims `memory_factor` times its `declared` length, to cover what is parsed from it.
    /// While a slow client sends, only the bytes that have arrived are claimed, from the budget for documents.
    pub async fn receive(
        &self,
        mut body: Body,
        declared: Option<u64>,
        max: usize,
        memory_factor: usize,
    ) -> ItemResult<Claimed<Vec<u8>>> {
        let too_large = ItemError::BodyTooLarge { max };
        let expected = declared.map_or(max, |n| usize::try_from(n).unwrap_or(usize::MAX));
        if expected > max {
            return Err(too_large);
        }
        let budget = if expected <= self.inline_max { &self.memory.small } else { &self.memory.uploads };
        let cost = expected.saturating_mul(memory_factor);
        let (mut data, mut claim, mut slow_claim) = (Vec::new(), None, None);
        let mut time_left = SLOW_CLIENT_WAIT;
        loop {
            let began = Instant::now();
            let next = if time_left.is_zero() {
                Ok(body.next().await)
            } else {
                timeout(time_left, body.next()).await
            };
            time_left = time_left.saturating_sub(began.elapsed());
            let piece = match next {
                Ok(None) => break,
                Ok(Some(piece)) => piece.map_err(DomainError::Body)?,
                Err(_) => Bytes::new(),
            };
            let len = data.len() + piece.len();
            if len > expected {
                return Err(too_large);
            }
            if time_left.is_zero() {
                claim = None;
                let missing =
                    len.saturating_sub(UNCLAIMED_BYTES + slow_claim.as_ref().map_or(0, Claim::bytes));
                if missing > 0 {
                    self.memory.documents.claim(missing).await?.add_to(&mut slow_claim);
                }
            } else if len > UNCLAIMED_BYTES && claim.is_none() {
                claim = Some(budget.claim(cost).await?);
            }
            data.extend_from_slice(&piece);
        }
        let claim = match claim {
            Some(claim) => claim,
            None => budget.claim(cost).await?,
        };
        Ok(Claimed::new(data, claim))
    }

    /// Claims `cost` bytes for a response that has been read.
    async fn claim_response<T>(&self, value: T, cost: usize) -> ItemResult<Claimed<T>> {
        // A small response fits into the socket's buffer, so its claim does not wait for the client.
        let budget =
            if cost <= UNCLAIMED_BYTES { &self.memory.downloads } else { &self.memory.item_responses };
        let claim = budget.claim(cost).await?;
        Ok(Claimed::new(value, claim))
    }
}

const _: () = assert!(MAX_K2V_RESPONSE >= hayloft_common::limits::MAX_K2V_ITEM);
