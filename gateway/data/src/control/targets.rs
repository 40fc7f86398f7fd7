//! Reads and changes targets: the named webhooks and remote S3 stores that the operator defines for notifications and replication
//! (`common::schema::setting::Targets`).

use super::Control;
use super::confirmations::Item;
use crate::error::DomainError;
use hayloft_common::boxed;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::TARGETS;
use hayloft_common::schema::setting::{Target, Targets};
use std::time::Duration;

/// The delay before a change is read back, to detect whether another gateway has overwritten it concurrently.
const READ_BACK_DELAY: Duration = Duration::from_millis(250);
const MAX_ATTEMPTS: usize = 10;

fn decode(row: &SettingsRow) -> Result<Targets, DomainError> {
    let Some(json) = row.document(TARGETS) else { return Ok(Targets::default()) };
    // The parser's message is left out, because it can quote a secret.
    let damaged = |_| DomainError::Damaged { detail: "the list of targets cannot be parsed".into() };
    serde_json::from_slice(json).map_err(damaged)
}

impl Control {
    /// All targets, read by quorum. One round trip.
    #[boxed]
    pub async fn targets(&self) -> Result<Targets, DomainError> {
        self.targets_in(&self.read_settings(Targets::BUCKET).await?.row)
    }

    fn targets_in(&self, row: &SettingsRow) -> Result<Targets, DomainError> {
        let targets = decode(row)?;
        self.last_targets.lock().clone_from(&targets);
        Ok(targets)
    }

    /// The targets that may be used now. After a gateway's removal, targets are paused until the operator reviews them.
    #[boxed]
    pub async fn active_targets(&self) -> Result<Targets, DomainError> {
        let targets = self.targets().await?;
        self.unfinished_review().await?; // Refreshes the cached confirmations that `without_paused` uses.
        Ok(self.without_paused(targets))
    }

    /// As [`Control::active_targets`], from [`Control::reported_settings`].
    #[boxed]
    pub async fn reported_targets(&self) -> Result<Targets, DomainError> {
        let targets = self.targets_in(&self.reported_settings(Targets::BUCKET).await?.row)?;
        self.unfinished_review().await?;
        Ok(self.without_paused(targets))
    }

    /// [`Control::active_targets`] as of the last successful read, so that alerts can be sent while there is no quorum.
    pub fn last_known_targets(&self) -> Targets {
        let targets = self.last_targets.lock().clone();
        self.without_paused(targets)
    }

    fn without_paused(&self, mut targets: Targets) -> Targets {
        targets.0.retain(|name, _| self.is_known_confirmed(&Item::Target(name.clone())));
        targets
    }

    /// Why nothing is sent to a target, if a review has paused it.
    #[boxed]
    pub async fn target_pause(&self, name: &str) -> Result<Option<DomainError>, DomainError> {
        Ok(self.awaits_review(Item::Target(name.to_owned())).await?.then(|| {
            DomainError::invalid_argument(format!(
                "target `{name}` is paused, because a gateway was removed: see `hayloft review`"
            ))
        }))
    }

    /// Adds, replaces or removes a target. Buckets that name a removed target keep their backlog, and nothing is delivered.
    ///
    /// All targets share one last-writer-wins record. The change is therefore read back, and repeated if another gateway's
    /// concurrent change of a different target has replaced it.
    #[boxed]
    pub async fn set_target(&self, name: &str, target: Option<Target>) -> Result<(), DomainError> {
        let _guard = self.target_changes.lock().await;
        for _ in 0..MAX_ATTEMPTS {
            let mut targets = self.targets().await?;
            if targets.0.get(name) == target.as_ref() {
                return Ok(());
            }
            let replaced = match &target {
                Some(target) => targets.0.insert(name.to_owned(), target.clone()),
                None => targets.0.remove(name),
            };
            let json = targets.encode().map_err(DomainError::invalid_argument)?;
            self.set_setting(Targets::BUCKET, TARGETS, (!targets.0.is_empty()).then_some(json)).await?;
            if replaced.is_none() {
                self.confirm_new(Item::Target(name.to_owned())).await;
            }
            tokio::time::sleep(READ_BACK_DELAY).await;
        }
        Err(DomainError::Contention)
    }
}
