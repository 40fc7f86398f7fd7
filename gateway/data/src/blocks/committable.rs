//! Prepares a version's stored blocks for its commit (`common/docs/garbage-collection.md`, "References of uncommitted versions").

use super::Blocks;
use super::references::{ReferencedBlocks, Referrer, stale_references_error};
use crate::error::{DomainError, DomainResult};
use hayloft_common::id::VersionId;
use std::sync::Arc;

/// How often the blocks are referenced anew for one commit. A clock that jumps meanwhile makes the new references stale too.
const MAX_ADOPTIONS: usize = 3;

impl Blocks {
    /// Whether the version may be committed as it is: its references are fresh, and its blocks encrypted if they must be.
    pub(crate) fn is_committable(&self, referenced: &ReferencedBlocks) -> bool {
        referenced.is_fresh(&self.rows.env) && !self.must_encrypt(&referenced.blocks)
    }

    /// Returns a version with the same content that [`Blocks::is_committable`]. Each step takes an id from `new_id`, and leaves the previous id's
    /// references to garbage collection. `needs_new_id` says that a node may have released the references of `referrer`.
    pub(crate) async fn make_committable(
        self: &Arc<Self>,
        mut referrer: Referrer<'_>,
        referenced: &ReferencedBlocks,
        mut needs_new_id: bool,
        new_id: &(dyn Fn() -> VersionId + Send + Sync),
    ) -> DomainResult<(VersionId, ReferencedBlocks)> {
        let (mut referenced, mut adoptions) = (referenced.clone(), 0);
        while needs_new_id || !self.is_committable(&referenced) {
            let new = Referrer { version: new_id(), ..referrer };
            if needs_new_id || !referenced.is_fresh(&self.rows.env) {
                if adoptions == MAX_ADOPTIONS {
                    return Err(stale_references_error());
                }
                referenced = match self.adopt(new, referenced.blocks).await {
                    // The blocks were collected with their previous references. No object is damaged.
                    Err(DomainError::Damaged { .. }) if needs_new_id => Err(DomainError::AmbiguousConflict),
                    Err(DomainError::Damaged { .. }) => Err(stale_references_error()),
                    result => result,
                }?;
                (needs_new_id, adoptions) = (false, adoptions + 1);
            } else {
                let encrypt = self.adopt_encrypted(new, referenced.blocks.clone());
                // Without their references, the plain blocks could be collected before they are read.
                referenced = self.while_renewing(referrer, &mut referenced, encrypt).await?;
            }
            referrer = new;
        }
        Ok((referrer.version, referenced))
    }
}
