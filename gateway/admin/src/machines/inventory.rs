//! Lists the credentials and settings that a removed gateway could have created or changed.
//!
//! An unreadable setting is listed with its error, so that a compromised gateway cannot break the whole listing by corrupting one setting.

use crate::access::properties;
use crate::{Admin, AdminResult};
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::{ACL, LIFECYCLE, POLICY};
use hayloft_common::schema::setting::{Destination, Replication, Target};
use hayloft_common::schema::{BucketRow, KeyRow};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::{Control, DomainError, Freshness, SubscriberKind, bucket_name};
use hayloft_proto::admin::ReviewItem;
use hayloft_proto::roster::{Review, Roster};
use std::collections::BTreeMap;

/// The longest description, in characters. The advice names the command that shows the rest.
const MAX_DESCRIPTION: usize = 400;

type Buckets = BTreeMap<BucketId, (BucketRow, std::sync::Arc<Settings>)>;

pub(super) struct InventoryEntry {
    pub(super) item: Item,
    /// The item's name in CLI commands.
    name: String,
    description: String,
}

impl InventoryEntry {
    pub(super) fn id(&self) -> String {
        format!("{}/{}", kind_and_advice(&self.item).0, self.name)
    }

    pub(super) fn to_api(&self, review: Review) -> ReviewItem {
        let mut description: String = self.description.chars().take(MAX_DESCRIPTION).collect();
        if description.len() < self.description.len() {
            description += " (and more)";
        }
        let is_paused = match self.item {
            Item::Target(_) | Item::Origin(_) | Item::Lifecycle(_) => true,
            Item::Access(_) | Item::Key(_) | Item::Token(_) | Item::Trust(_) => review.pauses_clients,
            Item::Machine(_) => false,
        };
        ReviewItem { id: self.id(), description, advice: kind_and_advice(&self.item).1.to_owned(), is_paused }
    }
}

fn kind_and_advice(item: &Item) -> (&'static str, &'static str) {
    match item {
        Item::Target(_) => (
            "target",
            "Targets: the gateway knew their credentials, and could have changed a webhook's path. Revoke those at the provider, and set \
             new ones with `hayloft target update`. Delete unknown targets with `hayloft target remove`.",
        ),
        Item::Origin(_) => (
            "origin",
            "Origins of migrations: the gateway knew their credentials. Revoke those at the provider, then set or remove each origin \
             with `hayloft bucket origin`.",
        ),
        Item::Lifecycle(_) => (
            "lifecycle",
            "Lifecycle rules can delete data. See them with `hayloft bucket info`, and delete them with `hayloft bucket unset BUCKET lifecycle`.",
        ),
        Item::Access(_) => (
            "access",
            "Public buckets, websites, policies and ACLs: check who has access with `hayloft bucket info`.",
        ),
        Item::Key(_) => (
            "key",
            "Access keys: the gateway knew every secret. Replace them with `hayloft key create` and `hayloft key delete`. For a key \
             that `hayloft server` declares, declare a new secret and restart the server.",
        ),
        Item::Token(_) => (
            "token",
            "Admin tokens: the gateway could create or see them. Replace them with `hayloft token create` and `hayloft token delete`.",
        ),
        Item::Trust(_) => (
            "trust",
            "Trusts let an identity act as a key, and the gateway could have added one or changed its issuer's keys. Remove unknown ones \
             with `hayloft key trust remove`, and add those with given keys or a private CA again.",
        ),
        Item::Machine(_) => (
            "machine",
            "Machines that a removed gateway let in stay members. Remove unknown ones with `hayloft remove`.",
        ),
    }
}

fn target_item(name: &str, target: &Target, buckets: &Buckets) -> InventoryEntry {
    let address = target.destination.address();
    let mut parts = vec![match &target.destination {
        Destination::Webhook(_) => format!("webhook at {address}"),
        Destination::Store(store) => format!("S3 store at {address}, with key {}", store.access_key_id),
    }];
    parts.extend(target.alerts.then(|| "gets alerts".to_owned()));
    for (row, settings) in buckets.values() {
        // Treat unparsable settings as having no subscribers, because they cause no deliveries.
        let subscribers = Control::subscribers_of(&settings.row).unwrap_or_default();
        for subscriber in subscribers.iter().filter(|subscriber| subscriber.target == name) {
            parts.push(match (subscriber.kind, settings.get::<Replication>()) {
                (SubscriberKind::Replication, Ok(Some(rules))) => {
                    format!("replicates {} to {}", bucket_name(row), rules.destination())
                }
                _ => format!("gets the events of {}", bucket_name(row)),
            });
        }
    }
    InventoryEntry {
        item: Item::Target(name.to_owned()),
        name: name.to_owned(),
        description: parts.join("; "),
    }
}

fn bucket_items(row: &BucketRow, settings: &Settings) -> Vec<InventoryEntry> {
    let origin = settings.active_origin().transpose().map(|origin| match origin {
        Ok(origin) => {
            format!("copies from {}/{}, with key {}", origin.endpoint, origin.bucket, origin.access_key_id)
        }
        Err(_) => "unreadable".to_owned(),
    });
    let rules = settings.row.document(LIFECYCLE).map(|json| String::from_utf8_lossy(json).into_owned());
    let exposure = properties(row, settings);
    let labels = [
        (exposure.public, "public"),
        (exposure.website, "website"),
        (exposure.public_object_acls, "objects can be public by their ACLs"),
        (settings.row.document(POLICY).is_some(), "has a policy"),
        (settings.row.document(ACL).is_some(), "has an ACL"),
        (exposure.error.is_some(), "unreadable settings"),
    ];
    let labels: Vec<&str> =
        labels.into_iter().filter_map(|(applies, label)| applies.then_some(label)).collect();
    let access = (!labels.is_empty()).then(|| labels.join(", "));
    [(Item::Origin(row.id), origin), (Item::Lifecycle(row.id), rules), (Item::Access(row.id), access)]
        .into_iter()
        .filter_map(|(item, description)| {
            Some(InventoryEntry { item, name: bucket_name(row), description: description? })
        })
        .collect()
}

fn key_item(key: &KeyRow, buckets: &Buckets) -> InventoryEntry {
    let granted = key.buckets.iter().filter(|(_, rights)| rights.value.any());
    let names: Vec<String> = granted.filter_map(|(id, _)| Some(bucket_name(&buckets.get(id)?.0))).collect();
    let rights = if names.is_empty() { "no bucket".to_owned() } else { names.join(", ") };
    let description = format!("\"{}\", with rights on {rights}", key.name.value);
    InventoryEntry { item: Item::Key(key.id.to_string()), name: key.id.to_string(), description }
}

fn machine_items(roster: &Roster) -> Vec<InventoryEntry> {
    let mut all = Vec::new();
    for sponsor in roster.removed_members().filter(|member| member.role.is_gateway()) {
        for member in roster.sponsored_by(sponsor.id) {
            let admission = if member.role.is_gateway() { "a gateway, confirmed" } else { "invited" };
            let description =
                format!("{} in zone {}, {admission} by {}", member.name, member.zone, sponsor.name);
            all.push(InventoryEntry { item: Item::Machine(member.id), name: member.id.short(), description });
        }
    }
    all
}

impl Admin {
    /// All items, grouped by kind, including those that the operator has already confirmed as legitimate.
    pub(super) async fn inventory(&self) -> AdminResult<Vec<InventoryEntry>> {
        let (control, settings) = (&self.gateway.control, self.all_settings().await?);
        let (rows, keys, tokens) =
            tokio::try_join!(control.list_buckets(), control.list_keys(), control.list_admin_tokens())?;
        let buckets: Buckets =
            rows.into_iter().map(|row| (row.id, (row.clone(), settings.of(row.id)))).collect();
        let mut all: Vec<InventoryEntry> = match control.targets().await {
            Err(error @ DomainError::Damaged { .. }) => {
                vec![InventoryEntry {
                    item: Item::Target("*".into()),
                    name: "*".into(),
                    description: error.to_string(),
                }]
            }
            targets => targets?.0.iter().map(|(name, target)| target_item(name, target, &buckets)).collect(),
        };
        all.extend(buckets.values().flat_map(|(row, settings)| bucket_items(row, settings)));
        all.extend(keys.iter().map(|key| key_item(key, &buckets)));
        all.extend(tokens.into_iter().map(|token| InventoryEntry {
            description: format!("\"{}\", with scope {}", token.name.value, token.scope.value.join(", ")),
            item: Item::Token(token.id.clone()),
            name: token.id,
        }));
        all.extend(control.trusts(Freshness::Latest).await?.iter().map(|trust| InventoryEntry {
            item: Item::Trust(trust.id()),
            name: trust.id().to_string(),
            description: format!("the key {} trusts {}", trust.key, trust.rule.describe()),
        }));
        all.extend(self.trust().roster().iter().flat_map(|roster| machine_items(roster)));
        all.sort_by(|a, b| a.item.cmp(&b.item));
        all.dedup_by(|a, b| a.item == b.item);
        Ok(all)
    }
}
