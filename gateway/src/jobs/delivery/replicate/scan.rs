//! Lists a bucket and its replica page by page, for a comparison or a verification.
//!
//! Each side's listing is followed in its own order, so the key order of the other store does not matter.

use crate::data::overlay::local::{current, versions_of};
use crate::data::{DomainError, ListRequest, ListStart, ObjectEntry};
use crate::remote::migration::copier::Copier;
use serde::{Deserialize, Serialize};

pub(super) const PAGE: usize = 500;

/// Where a scan continues. It lists the replica under all prefixes first, then the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Position {
    Replica { prefix: usize, token: Option<String> },
    Local { prefix: usize, after: Option<String> },
}

impl Position {
    pub(super) const REPLICA: Self = Self::Replica { prefix: 0, token: None };
    pub(super) const LOCAL: Self = Self::Local { prefix: 0, after: None };
}

pub(super) enum Page {
    /// Keys of the replica that have no object here.
    OnlyInReplica(Vec<String>),
    /// Objects of the bucket, and the request that lists the same range of the replica.
    Local { objects: Vec<ObjectEntry>, prefix: String, start: ListStart },
}

/// Reads one page. Returns the next position unless it was the last.
pub(super) async fn page(
    copier: &Copier,
    prefixes: &[&str],
    position: &Position,
) -> Result<(Page, Option<Position>), DomainError> {
    let (Position::Replica { prefix: index, .. } | Position::Local { prefix: index, .. }) = *position;
    let prefix = prefixes.get(index).ok_or_else(|| DomainError::InvalidArgument {
        reason: "the replication rules changed during the comparison: start it again".into(),
    })?;
    let next_prefix = Some(index + 1).filter(|next| *next < prefixes.len());
    match position {
        Position::Replica { token, .. } => {
            let start = token.clone().map_or(ListStart::Beginning, ListStart::Token);
            let page = copier.other.page(prefix, &start, PAGE).await?;
            let mut keys: Vec<String> = page.items().map(|entry| entry.key.clone()).collect();
            let local = versions_of(&copier.objects, &copier.bucket, keys.iter().cloned().collect()).await?;
            keys.retain(|key| local.get(key).and_then(|versions| current(versions)).is_none());
            let next = match (page.next, next_prefix) {
                (None, None) => Position::LOCAL,
                (None, Some(prefix)) => Position::Replica { prefix, token: None },
                (token, _) => Position::Replica { prefix: index, token },
            };
            Ok((Page::OnlyInReplica(keys), Some(next)))
        }
        Position::Local { after, .. } => {
            let (prefix, start) =
                ((*prefix).to_owned(), after.clone().map_or(ListStart::Beginning, ListStart::After));
            let list =
                ListRequest { prefix: prefix.clone(), delimiter: None, start: start.clone(), max: PAGE };
            let page = copier.objects.list(&copier.bucket, list).await?;
            let next = match page.last_name(|entry| &entry.key).filter(|_| page.next.is_some()) {
                None => next_prefix.map(|prefix| Position::Local { prefix, after: None }),
                after => Some(Position::Local { prefix: index, after }),
            };
            Ok((Page::Local { objects: page.items().cloned().collect(), prefix, start }, next))
        }
    }
}
