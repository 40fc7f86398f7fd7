//! K2V: items of (partition key, sort key) with all their concurrent values.
//!
//! Each operation claims memory, checks sizes, calls [`K2vStore`] and truncates the response. Nothing here knows HTTP or JSON, and causality is
//! left to `common::k2v`.
//!
//! Memory is claimed before a request is read ([`Items::receive`]) and once a response's size is known, and is held until the last byte is used
//! ([`Claimed`]). Beyond [`MAX_K2V_RESPONSE`], searches are truncated and return a continuation key.

mod batch;
pub(crate) mod claimed;
pub(crate) mod error;
mod growth;
pub mod poll;
mod shared;
mod single;
pub mod types;

use crate::blocks::body::Body;
use crate::blocks::budget::Memory;
use crate::control::Control;
use crate::error::DomainError;
use crate::limits::{DomainConfig, MAX_K2V_RESPONSE};
use crate::rows::Rows;
use crate::store::items::K2vStore;
use claimed::Claimed;
use error::{ItemError, ItemResult};
use futures::StreamExt as _;
use hayloft_common::config::K2vApiConfig;
use shared::Polls;
use std::sync::Arc;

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

    /// Reads a whole body of at most `max` bytes. First claims `memory_factor` times its `declared` length, to cover what is parsed from it.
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
        let claim = budget.claim(expected.saturating_mul(memory_factor)).await?;
        let mut data = Vec::with_capacity(declared.map_or(0, |_| expected));
        while let Some(piece) = body.next().await {
            let piece = piece.map_err(DomainError::Body)?;
            if data.len() + piece.len() > expected {
                return Err(too_large);
            }
            data.extend_from_slice(&piece);
        }
        Ok(Claimed::new(data, claim))
    }

    /// Claims `cost` bytes for a response that has been read.
    async fn claim_response<T>(&self, value: T, cost: usize) -> ItemResult<Claimed<T>> {
        let claim = self.memory.downloads.claim(cost).await?;
        Ok(Claimed::new(value, claim))
    }
}

const _: () = assert!(MAX_K2V_RESPONSE >= hayloft_common::limits::MAX_K2V_ITEM);
