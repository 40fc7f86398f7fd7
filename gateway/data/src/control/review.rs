//! The security review after a gateway's removal. The gateway may have been compromised, so credentials and settings that it could
//! have changed are paused until the operator confirms them.
//!
//! The [`Review`] is signed with the recovery key and added to the roster (the list of cluster members) together with the removal.
//! The pause therefore needs no write that the removed gateway could race or overwrite. Only confirmations are stored as rows,
//! with a proof that the removed gateway cannot compute. Every item needs confirmation, regardless of its author or date, because
//! a gateway can forge both.

use super::Control;
use super::cached_settings::read_record;
use super::confirmations::{Confirmations, Item};
use crate::error::{DomainError, DomainResult};
use futures::future::BoxFuture;
use hayloft_common::boxed;
use hayloft_common::crypt::PLAINTEXT;
use hayloft_common::hash::Hash;
use hayloft_common::limits::MAX_SETTING;
use hayloft_common::schema::setting::Targets;
use hayloft_common::schema::setting::number::REVIEW;
use hayloft_proto::roster::Review;
use hayloft_proto::roster::trust::Trust;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Control {
    /// The latest review, which may be finished.
    pub(crate) fn review(&self) -> Option<Review> {
        self.rows.store.trust()?.review()
    }

    pub(crate) fn is_gateway_removed(&self) -> bool {
        self.rows.store.trust().is_some_and(Trust::is_removed)
    }

    /// Completes when a review begins after this call, even if the future is first polled later.
    pub fn next_review(&self) -> impl Future<Output = ()> + Send {
        let cached = self.review();
        async move {
            match self.rows.store.trust() {
                Some(trust) => trust.review_changed(cached).await,
                None => std::future::pending().await,
            }
        }
    }

    fn cached_confirmations(&self, review: Review) -> Option<Arc<Confirmations>> {
        self.review_state
            .cached
            .lock()
            .as_ref()
            .filter(|(cached_review, _)| *cached_review == review)
            .map(|(_, cached)| cached.clone())
    }

    /// Computes the value that authenticates stored confirmations. In an encrypted cluster it includes the secret of the review's
    /// key generation: a colluding member could leak the nonce to the removed gateway, but not that secret.
    fn proof(&self, review: Review) -> DomainResult<Hash> {
        if review.generation == PLAINTEXT {
            return Ok(review.nonce);
        }
        let ring = self.rows.store.trust().and_then(|trust| trust.ring()?.at(review.generation));
        let ring = ring.ok_or_else(|| {
            DomainError::Internal("this gateway lacks the key generation of the review".into())
        })?;
        Ok(Hash::of(&[b"hayloft review", review.nonce.as_bytes(), &ring.secret()[..]].concat()))
    }

    /// The unfinished review and its confirmations. One round trip, unless it is known to be finished.
    #[boxed]
    pub async fn unfinished_review(&self) -> DomainResult<Option<(Review, Arc<Confirmations>)>> {
        let Some(review) = self.review() else { return Ok(None) };
        let cached = self.cached_confirmations(review);
        if cached.as_ref().is_some_and(|cached| cached.is_finished) {
            return Ok(None);
        }
        let settings = self.read_settings(Targets::BUCKET).await?;
        let proof = cached.map_or_else(|| self.proof(review), |cached| Ok(cached.proof))?;
        let stored =
            read_record::<Confirmations>(&settings.row, REVIEW).filter(|stored| stored.proof == proof);
        let stored =
            Arc::new(stored.unwrap_or(Confirmations { proof, items: BTreeSet::new(), is_finished: false }));
        *self.review_state.cached.lock() = Some((review, stored.clone()));
        Ok((!stored.is_finished).then_some((review, stored)))
    }

    /// Whether [`Control::unfinished_review`] has yet to find the latest review finished. Uses only the cache.
    pub fn has_open_review(&self) -> bool {
        self.review()
            .is_some_and(|review| self.cached_confirmations(review).is_none_or(|cached| !cached.is_finished))
    }

    /// The inverse of [`Control::awaits_review`], using only the cache. Returns false on a cache miss.
    pub(super) fn is_known_confirmed(&self, item: &Item) -> bool {
        self.review()
            .is_none_or(|review| self.cached_confirmations(review).is_some_and(|cached| cached.covers(item)))
    }

    /// Whether the operator has yet to confirm an item. One round trip, unless it is known to be confirmed.
    #[boxed]
    pub async fn awaits_review(&self, item: Item) -> DomainResult<bool> {
        if self.is_known_confirmed(&item) {
            return Ok(false);
        }
        // Boxed, so that the futures of all requests do not grow for this rare case.
        Ok(Box::pin(self.unfinished_review()).await?.is_some_and(|(_, confirmed)| !confirmed.covers(&item)))
    }

    /// Whether client requests that depend on `item` must be refused until it is confirmed. Calls `item` only if the review pauses clients.
    pub async fn is_paused_for_clients(&self, item: impl FnOnce() -> Item + Send) -> DomainResult<bool> {
        Ok(self.review().is_some_and(|review| review.pauses_clients) && self.awaits_review(item()).await?)
    }

    /// Confirms these items of `review`. `None` confirms everything and ends the review.
    ///
    /// Concurrent confirmations through two gateways can overwrite each other. The lost items then appear as unconfirmed again.
    #[boxed]
    pub async fn confirm(&self, review: Review, items: Option<Vec<Item>>) -> DomainResult<()> {
        let _guard = self.review_state.changes.lock().await;
        let Some((current, stored)) = self.unfinished_review().await? else { return Ok(()) };
        if current != review {
            return Err(DomainError::Contention);
        }
        let next = Confirmations {
            proof: stored.proof,
            is_finished: items.is_none(),
            items: items.map_or_default(|new| stored.items.iter().cloned().chain(new).collect()),
        };
        let json = serde_json::to_vec(&next).map_err(|error| DomainError::Internal(error.to_string()))?;
        if json.len() > MAX_SETTING {
            return Err(DomainError::invalid_argument(
                "too many items were confirmed one by one: end the review with `hayloft review confirm --all`",
            ));
        }
        self.set_setting(Targets::BUCKET, REVIEW, Some(json)).await?;
        self.announce_subscriber_change();
        self.job_setting_changed.notify_waiters();
        Ok(())
    }

    /// Confirms an item that this gateway has just created or given a new secret, so that an open review does not pause it. The APIs let only confirmed
    /// callers create one. The future is boxed because this function and `set_setting` call each other.
    pub(super) fn confirm_new(&self, item: Item) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(review) = self.review()
                && let Err(error) = self.confirm(review, Some(vec![item])).await
            {
                tracing::warn!(%error, "cannot exempt a new item from the review: confirm it with `hayloft review`");
            }
        })
    }
}
