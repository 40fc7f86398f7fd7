//! K2V: items of (partition key, sort key) with all their concurrent values.
//!
//! Pipelines over [`K2vStore`]: claim memory, check sizes, call, cut answers to size. Nothing here knows HTTP or JSON, and
//! nothing decides about causality: that is `common::k2v`'s.
//!
//! Memory: what comes in is claimed before it is read ([`Items::receive`]), what goes out when its size is known, and
//! both are held until the last byte is used ([`Claimed`]). What one answer may hold together is bounded
//! ([`MAX_K2V_ANSWER`]): beyond it searches are answered short, with the key to go on from.

pub(crate) mod answer;
mod batch;
pub(crate) mod error;
mod growth;
pub(crate) mod poll;
mod shared;
mod single;
pub(crate) mod types;

use crate::data::blocks::body::Body;
use crate::data::blocks::budget::Memory;
use crate::data::control::Control;
use crate::data::error::DomainError;
use crate::data::rows::Rows;
use crate::data::store::items::K2vStore;
use crate::limits::{DomainConfig, MAX_K2V_ANSWER};
use answer::Claimed;
use error::{ItemError, ItemResult};
use futures::StreamExt as _;
use hayloft_common::config::K2vApiConfig;
use shared::Polls;
use std::sync::Arc;

/// The items of all buckets. One for a gateway.
pub struct Items {
    rows: Arc<Rows>,
    control: Arc<Control>,
    memory: Arc<Memory>,
    polls: Polls,
    limits: K2vApiConfig,
    /// Bodies up to this many bytes are small.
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

    /// Reads a body whole: at most `max` bytes, of which `announced` are known to come. Its memory is claimed before
    /// anything is read, `times` over for what is made of it.
    pub async fn receive(
        &self,
        mut body: Body,
        announced: Option<u64>,
        max: usize,
        times: usize,
    ) -> ItemResult<Claimed<Vec<u8>>> {
        let too_large = ItemError::BodyTooLarge { max };
        let expected = announced.map_or(max, |n| usize::try_from(n).unwrap_or(usize::MAX));
        if expected > max {
            return Err(too_large);
        }
        let budget = if expected <= self.inline_max { &self.memory.small } else { &self.memory.uploads };
        let claim = budget.claim(expected.saturating_mul(times)).await?;
        let mut data = Vec::with_capacity(announced.map_or(0, |_| expected));
        while let Some(piece) = body.next().await {
            let piece = piece.map_err(DomainError::Body)?;
            if data.len() + piece.len() > expected {
                return Err(too_large);
            }
            data.extend_from_slice(&piece);
        }
        Ok(Claimed::new(data, claim))
    }

    /// Claims memory for an answer of `cost` bytes that was read.
    async fn answering<T>(&self, value: T, cost: usize) -> ItemResult<Claimed<T>> {
        let claim = self.memory.downloads.claim(cost).await?;
        Ok(Claimed::new(value, claim))
    }
}

const _: () = assert!(MAX_K2V_ANSWER >= hayloft_common::limits::MAX_K2V_ITEM);
