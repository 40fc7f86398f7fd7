//! Applies the trusts, rules and quotas of a provision file as `hayloft apply` does, but only those that have changed since the last start.
//! An old file therefore revives nothing.

use crate::client::{Client, ClientError};
use crate::provision::{Change, Declarations, Item, Plan};
use hayloft_common::errln;
use std::cell::RefCell;
use std::collections::BTreeSet;

pub(super) struct Rules<'a> {
    pub(super) client: &'a Client,
    pub(super) declared: &'a Declarations,
    /// The digests that the last start recorded. A new server has none, and its file may be an old one.
    pub(super) earlier: Option<&'a BTreeSet<String>>,
    /// The keys and buckets that were missing. Kept across attempts.
    pub(super) missing: RefCell<BTreeSet<Item>>,
}

impl Rules<'_> {
    fn is_due(&self, item: &Item, digest: &str) -> bool {
        self.missing.borrow().contains(&item.owner())
            || self.earlier.is_some_and(|earlier| !earlier.contains(digest))
    }

    /// Returns the new record, and warnings. A declaration that is refused is tried again at the next start.
    pub(super) async fn apply(&self) -> anyhow::Result<(BTreeSet<String>, Vec<String>)> {
        let (mut record, mut warnings): (BTreeSet<_>, _) =
            (self.declared.digests().collect(), self.declared.warnings.clone());
        let mut plan = match Plan::new(self.client, self.declared).await {
            Err(error) if !error.is::<ClientError>() => {
                let warning =
                    format!("The provision file's trusts, rules and quotas are not applied: {error:#}.");
                return Ok((self.earlier.cloned().unwrap_or_default(), vec![warning]));
            }
            plan => plan?,
        };
        let changes: Vec<Change> = std::mem::take(&mut plan.changes);
        self.missing
            .borrow_mut()
            .extend(changes.iter().map(|change| change.item.clone()).filter(|item| *item == item.owner()));
        for change in changes {
            let Some(digest) = self.declared.digest(&change.item) else { continue };
            if !self.is_due(&change.item, &digest) {
                warnings.push(format!(
                    "The {} differs from the provision file, which has not changed it. Update the file, or run `hayloft apply`.",
                    change.item
                ));
                continue;
            }
            if change.ends_protection() {
                record.remove(&digest);
                warnings.push(format!(
                    "The {} is not applied, because it would end the bucket's protection. Declare `protect`, or run `hayloft apply --revoke`.",
                    change.item
                ));
                continue;
            }
            let Err(error) = plan.apply(self.client, &change).await else {
                errln!("{change}");
                continue;
            };
            // Another server may just have created the same bucket.
            let may_pass = |cause: &ClientError| {
                cause.is_transient() || cause.is_conflict() && matches!(change.item, Item::Bucket(_))
            };
            match error.downcast_ref::<ClientError>() {
                Some(cause) if may_pass(cause) => return Err(error),
                // The key exists by now, or is reported as deleted.
                Some(cause) if cause.is_conflict() && matches!(change.item, Item::Key(_)) => {}
                _ => {
                    record.remove(&digest);
                    warnings.push(format!("The provision file is not fully applied: {error:#}."));
                }
            }
        }
        Ok((record, warnings))
    }
}
