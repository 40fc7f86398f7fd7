//! The subscribers that a bucket's notification and replication settings define.

use crate::error::DomainError;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::{Destination, Notification, Replication, Setting, Target, Targets};
use std::collections::BTreeSet;

/// Parses one setting, if it is set.
pub(super) fn parse<S: Setting>(row: &SettingsRow) -> Result<Option<S>, DomainError> {
    let Some(json) = row.document(S::NUMBER) else { return Ok(None) };
    let damaged = |e| DomainError::Damaged { detail: format!("the bucket's setting `{}`: {e}", S::NAME) };
    serde_json::from_slice(json).map(Some).map_err(damaged)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriberKind {
    Notification,
    Replication,
}

impl SubscriberKind {
    pub(super) const ALL: [Self; 2] = [Self::Notification, Self::Replication];

    /// The number of the setting that defines subscribers of this kind.
    pub fn setting(self) -> u16 {
        match self {
            Self::Notification => Notification::NUMBER,
            Self::Replication => Replication::NUMBER,
        }
    }

    pub(super) fn of_setting(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.setting() == number)
    }

    /// The subscribers that a bucket's setting of this kind defines.
    pub(super) fn subscribers(self, row: &SettingsRow) -> Result<BTreeSet<Subscriber>, DomainError> {
        let targets: Vec<String> = match self {
            Self::Notification => {
                let rules = parse::<Notification>(row)?.unwrap_or_default().rules();
                let damaged = |e| DomainError::Damaged { detail: format!("the bucket's notifications: {e}") };
                rules.map_err(damaged)?.into_iter().map(|rule| rule.target).collect()
            }
            Self::Replication => {
                let setting = parse::<Replication>(row)?.filter(Replication::is_enabled);
                setting.iter().map(|setting| setting.target().to_owned()).collect()
            }
        };
        Ok(targets.into_iter().map(|target| Subscriber { kind: self, target }).collect())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subscriber {
    pub kind: SubscriberKind,
    pub target: String,
}

impl Subscriber {
    /// The subscribers that a bucket's settings define, in order.
    pub(super) fn all(row: &SettingsRow) -> Result<Vec<Self>, DomainError> {
        let mut all = Vec::new();
        for kind in SubscriberKind::ALL {
            all.extend(kind.subscribers(row)?);
        }
        Ok(all)
    }

    /// The subscriber's cursor and lease name in each shard. Part of the stored format.
    pub fn name(&self) -> String {
        match self.kind {
            SubscriberKind::Notification => format!("notify/{}", self.target),
            SubscriberKind::Replication => format!("replicate/{}", self.target),
        }
    }

    /// Looks up the subscriber's target, and checks that `bucket` may use it for this kind of subscriber.
    ///
    /// A missing target and a forbidden one give the same error, so that a bucket's owner cannot learn which targets exist.
    pub fn resolve<'a>(&self, targets: &'a Targets, bucket: BucketId) -> Result<&'a Target, DomainError> {
        let name = &self.target;
        let reason = match (self.kind, targets.usable_by(name, bucket)) {
            (
                SubscriberKind::Notification,
                Some(target @ Target { destination: Destination::Webhook(_), .. }),
            )
            | (
                SubscriberKind::Replication,
                Some(target @ Target { destination: Destination::Store(_), .. }),
            ) => {
                return Ok(target);
            }
            (SubscriberKind::Notification, Some(_)) => {
                format!("target `{name}` is an S3 store, and notifications need a webhook")
            }
            (SubscriberKind::Replication, Some(_)) => {
                format!("target `{name}` is a webhook, and replication needs an S3 store")
            }
            (_, None) => format!(
                "target `{name}` does not exist, or this bucket may not use it. The operator can allow it with \
                 `hayloft target add` or `hayloft target update`"
            ),
        };
        Err(DomainError::InvalidArgument { reason })
    }
}
