//! The order in which a comparison or a verification scans the prefixes of the replication rules.

use hayloft_gateway_data::DomainError;
use hayloft_gateway_remote::copier::Copier;
use hayloft_gateway_remote::scan::Scan;
use serde::{Deserialize, Serialize};

pub(super) const PAGE: usize = 500;

/// Where a scan continues. It lists the replica under all prefixes first, then the bucket. Part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Position {
    Replica { prefix: usize, token: Option<String> },
    Local { prefix: usize, after: Option<String> },
}

impl Position {
    pub(super) const REPLICA: Self = Self::Replica { prefix: 0, token: None };
    pub(super) const LOCAL: Self = Self::Local { prefix: 0, after: None };

    /// The scan of this position's prefix.
    pub(super) fn scan<'a>(&self, copier: &'a Copier, prefixes: &[&'a str]) -> Result<Scan<'a>, DomainError> {
        let (Self::Replica { prefix, .. } | Self::Local { prefix, .. }) = *self;
        let prefix = prefixes.get(prefix).ok_or_else(|| DomainError::InvalidArgument {
            reason: "the replication rules changed during the comparison: start it again".into(),
        })?;
        Ok(Scan { prefix, ..copier.scan(PAGE) })
    }

    /// The position after a page whose listing continues at `next`. `None` after the last page.
    pub(super) fn advance(&self, next: Option<String>, prefixes: &[&str]) -> Option<Self> {
        let (Self::Replica { prefix, .. } | Self::Local { prefix, .. }) = *self;
        let prefix = prefix + usize::from(next.is_none());
        match self {
            Self::Replica { .. } if prefix < prefixes.len() => Some(Self::Replica { prefix, token: next }),
            Self::Replica { .. } => Some(Self::LOCAL),
            Self::Local { .. } => (prefix < prefixes.len()).then_some(Self::Local { prefix, after: next }),
        }
    }
}
