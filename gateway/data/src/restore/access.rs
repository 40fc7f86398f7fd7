//! Who can read what a restore brings back. A restore grants nothing unless it is asked to.

use super::Past;
use crate::access::Rules;
use crate::error::DomainResult;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::policy::without_grants;
use hayloft_common::schema::setting::number::{ACL, POLICY, WEBSITE};
use hayloft_common::schema::{KeyRow, Permissions, SettingsRow};
use serde_json::Value;
use std::collections::BTreeSet;

/// The settings that can grant access.
const GRANTS: [(u16, &str); 3] =
    [(POLICY, "the policy's Allow statements"), (ACL, "the bucket's ACL"), (WEBSITE, "the website")];

/// The `Deny` statements of a bucket's policy. An unreadable policy stays as it is, because it denies everything.
pub(super) fn denials(settings: &SettingsRow) -> Option<Vec<u8>> {
    let document = settings.document(POLICY)?;
    let denials = serde_json::from_slice(document).and_then(|policy: Value| without_grants(&policy));
    denials.map_or(Some(document.to_vec()), |policy| policy.map(|policy| policy.to_string().into_bytes()))
}

fn grants(settings: &SettingsRow, number: u16) -> bool {
    let statements = |document: &[u8]| {
        let setting: Value = serde_json::from_slice(document).ok()?;
        serde_json::from_str::<Value>(setting["Policy"].as_str()?)
            .ok()
            .map(|mut policy| policy["Statement"].take())
    };
    match settings.document(number) {
        Some(document) if number == POLICY => match statements(document) {
            Some(Value::Array(all)) => all.iter().any(|statement| statement["Effect"] != "Deny"),
            one => one.is_none_or(|statement| statement["Effect"] != "Deny"),
        },
        document => document.is_some(),
    }
}

fn keys_with(
    keys: &[KeyRow],
    bucket: BucketId,
    has_right: fn(Permissions) -> bool,
) -> impl Iterator<Item = &KeyRow> {
    keys.iter().filter(move |key| key.buckets.get(&bucket).is_some_and(|rights| has_right(rights.value)))
}

impl Past {
    pub(super) async fn settings_of(&self, bucket: BucketId) -> DomainResult<SettingsRow> {
        Ok(self.control_row(&bucket.0).await?.unwrap_or_default())
    }

    /// Whether the objects of the deleted bucket `former` may go to `present` without being asked for: the same keys own both.
    #[boxed]
    pub async fn has_same_owners(&self, former: BucketId, present: BucketId) -> DomainResult<bool> {
        let keys = self.control.list_keys_with_grants_on(&[former, present]).await?;
        let ids = |bucket, has_right| {
            keys_with(&keys, bucket, has_right).map(|key| &key.id).collect::<BTreeSet<_>>()
        };
        let [owners, readers]: [fn(Permissions) -> bool; 2] = [|it| it.owner, |it| it.read];
        // Buckets without owners belong to the operator. Then no key may gain.
        Ok(ids(former, owners) == ids(present, owners)
            && (!ids(present, owners).is_empty() || ids(present, readers).is_subset(&ids(former, readers))))
    }

    /// The keys that can read a bucket, which may have been deleted, and whoever else its settings admit. `asked` is a deleted bucket whose
    /// access settings return.
    #[boxed]
    pub async fn readers(&self, bucket: BucketId, asked: Option<BucketId>) -> DomainResult<Vec<String>> {
        let keys = self.control.list_keys_with_grants_on(&[bucket]).await?;
        let label = |key: &KeyRow| format!("the key \"{}\" ({})", key.name.value, key.id);
        let mut readers: Vec<_> = keys_with(&keys, bucket, |it| it.read || it.owner).map(label).collect();
        let mut all = vec![self.control.read_settings(bucket).await?.row.clone()];
        if let Some(former) = asked {
            all.push(self.settings_of(former).await?);
        }
        if all.iter().any(|it| grants(it, WEBSITE) || Rules::of(it).is_ok_and(|rules| rules.is_public())) {
            readers.push("anyone, because the bucket is public".to_owned());
        } else if all.iter().any(|it| grants(it, POLICY) || grants(it, ACL)) {
            readers.push("whoever the bucket's policy or ACL admits".to_owned());
        }
        Ok(readers)
    }

    /// Names the settings of a deleted bucket that grant access, and that its `successor` lacks. With `restores`, it gets them.
    #[boxed]
    pub async fn former_access(
        &self,
        former: BucketId,
        successor: Option<BucketId>,
        restores: bool,
    ) -> DomainResult<Vec<String>> {
        let (settings, mut names) = (self.settings_of(former).await?, Vec::new());
        for (number, name) in GRANTS.into_iter().filter(|(number, _)| grants(&settings, *number)) {
            if let Some(id) = successor {
                if grants(&self.control.read_settings(id).await?.row, number) {
                    continue;
                }
                if restores {
                    let document = settings.document(number).map(<[u8]>::to_vec);
                    self.warn_if_refused(
                        &format!("Of its access settings, {name}"),
                        self.control.set_setting(id, number, document).await,
                    )?;
                }
            }
            names.push(name.to_owned());
        }
        Ok(names)
    }
}
