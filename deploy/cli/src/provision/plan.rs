//! The difference between a provision file and a cluster.

use super::cluster::Cluster;
use super::declarations::Declarations;
use super::item::Item;
use super::presets::{anonymous_actions, is_protecting};
use crate::client::Client;
use anyhow::Context as _;
use hayloft_common::sha256::Sha256;
use hayloft_common::terminal::printable;
use hayloft_proto::admin::TrustRule;
use serde::Deserialize as _;
use serde_json::{Value, json};
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) item: Item,
    from: Option<Value>,
    /// `None` revokes the item.
    to: Option<Value>,
    line: Option<usize>,
}

impl Change {
    pub(crate) fn is_revocation(&self) -> bool {
        self.to.is_none()
    }

    fn is_of_policy(&self) -> bool {
        matches!(&self.item, Item::Setting(_, name) if name == "policy")
    }

    pub(crate) fn ends_protection(&self) -> bool {
        self.is_of_policy()
            && self.from.as_ref().is_some_and(is_protecting)
            && !self.to.as_ref().is_some_and(is_protecting)
    }

    /// The rules of a new lifecycle setting that delete objects or versions, by ID or number.
    fn deleting_rules(&self) -> Vec<String> {
        let is_lifecycle = matches!(&self.item, Item::Setting(_, name) if name == "lifecycle");
        let rules = self
            .to
            .iter()
            .filter(|_| is_lifecycle)
            .filter_map(|setting| setting["Rule"].as_array())
            .flatten();
        let deletes = |rule: &Value| {
            let times = [
                &rule["Expiration"]["Days"],
                &rule["Expiration"]["Date"],
                &rule["NoncurrentVersionExpiration"],
            ];
            rule["Status"] == "Enabled" && times.iter().any(|time| !time.is_null())
        };
        let name = |(index, rule): (usize, &Value)| {
            rule["ID"].as_str().map_or_else(|| format!("number {}", index + 1), |id| format!("{id:?}"))
        };
        rules.enumerate().filter(|(_, rule)| deletes(rule)).map(name).collect()
    }

    fn show(&self, value: Option<&Value>) -> Option<String> {
        match (&self.item, value?) {
            (Item::Secret(_), _) | (_, Value::Null) => None,
            (Item::Trust(..), rule) => TrustRule::deserialize(rule).ok().map(|rule| rule.describe()),
            (_, value) => Some(value.to_string()),
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let action = match (&self.from, &self.to) {
            (None, _) => "add",
            (_, None) => "revoke",
            _ => "change",
        };
        let [from, to] = [&self.from, &self.to]
            .map(|value| value.as_ref().filter(|_| !matches!(self.item, Item::Secret(_))));
        json!({"action": action, "item": self.item.to_string(), "from": from, "to": to, "endsProtection": self.ends_protection(), "deletesData": !self.deleting_rules().is_empty()})
    }
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sign = match (&self.from, &self.to) {
            (None, _) => '+',
            (_, None) => '-',
            _ => '~',
        };
        write!(f, "{sign} {}", printable(&self.item.to_string()))?;
        match (self.show(self.from.as_ref()), self.show(self.to.as_ref())) {
            (Some(from), Some(to)) => {
                write!(f, "\n    was: {}\n    now: {}", printable(&from), printable(&to))?;
            }
            (Some(value), None) | (None, Some(value)) => write!(f, ": {}", printable(&value))?,
            (None, None) => {}
        }
        if self.ends_protection() {
            write!(f, "\n    ENDS PROTECTION: keys that can write will be able to destroy versions")?;
        }
        self.deleting_rules()
            .iter()
            .try_for_each(|rule| write!(f, "\n    WILL DELETE DATA: the rule {}", printable(rule)))
    }
}

pub(crate) struct Plan<'a> {
    declared: &'a Declarations,
    cluster: Cluster,
    /// Revocations come last.
    pub(crate) changes: Vec<Change>,
}

impl<'a> Plan<'a> {
    pub(crate) async fn new(client: &Client, declared: &'a Declarations) -> anyhow::Result<Self> {
        let cluster = Cluster::read(client, declared).await?;
        let comes_with_owner = |item: &Item| {
            let is_part = match item {
                Item::Secret(_) => true,
                Item::Alias(label, name) => label == name,
                Item::LocalAlias(label, key, name) => *label == format!("{key}:{name}"),
                _ => false,
            };
            is_part && !cluster.items.contains_key(&item.owner())
        };
        let mut changes = Vec::new();
        for (item, declaration) in &declared.items {
            let from = cluster.items.get(item);
            if from != Some(&declaration.value) && !comes_with_owner(item) {
                changes.push(Change {
                    item: item.clone(),
                    from: from.cloned(),
                    to: Some(declaration.value.clone()),
                    line: Some(declaration.line),
                });
            }
        }
        let undeclared = cluster
            .items
            .iter()
            .filter(|(item, _)| item.is_revocable() && !declared.items.contains_key(item));
        changes.extend(undeclared.map(|(item, value)| Change {
            item: item.clone(),
            from: Some(value.clone()),
            to: None,
            line: None,
        }));
        Ok(Self { declared, cluster, changes })
    }

    /// Why the file cannot be met without revoking something, if that is so.
    pub(crate) fn needs_revocation(&self) -> Option<String> {
        self.changes.iter().find_map(|change| {
            if let Some(line) = change.line {
                return change
                    .ends_protection()
                    .then(|| format!("line {line} would end the protection of the {}", change.item.owner()));
            }
            let is_open = |policy: &Value| !anonymous_actions(policy).is_empty();
            let line = self
                .declared
                .restrictions
                .get(&change.item)
                .filter(|_| !change.is_of_policy() || change.from.as_ref().is_some_and(is_open))?;
            Some(format!("line {line} rules out what the cluster has ({})", change.item))
        })
    }

    /// The existing keys that get a trust, and whose secret the file does not replace.
    pub(crate) fn keeping_secrets(&self) -> BTreeSet<&String> {
        let trusting = self.changes.iter().filter(|change| change.from.is_none()).filter_map(|change| {
            match &change.item {
                Item::Trust(id, _) if self.cluster.items.contains_key(&change.item.owner()) => Some(id),
                _ => None,
            }
        });
        trusting.filter(|id| !self.declared.secrets.contains_key(*id)).collect()
    }

    /// The keys and buckets that the file does not declare.
    pub(crate) fn others(&self) -> &[Item] {
        &self.cluster.others
    }

    /// The buckets that keep their versioning despite `versioning = false`, because without it an overwrite destroys data.
    pub(crate) fn still_versioned(&self) -> impl Iterator<Item = &String> {
        let is_enabled = |label: &&String| {
            self.cluster
                .items
                .get(&Item::Versioning((*label).clone()))
                .is_some_and(|now| now["Status"] == "Enabled")
        };
        self.declared.unversioned.iter().filter(is_enabled)
    }

    pub(crate) async fn apply(&mut self, client: &Client, change: &Change) -> anyhow::Result<()> {
        let result = self.cluster.set(client, self.declared, &change.item, change.to.as_ref()).await;
        let line = change.line.map_or_default(|line| format!("line {line}: "));
        result.with_context(|| format!("{line}cannot change the {}", change.item))
    }
}

impl Declarations {
    /// Identifies a declaration with its value. `None` for one that a server applies at every start.
    pub(crate) fn digest(&self, item: &Item) -> Option<String> {
        let declaration = self.items.get(item).filter(|declaration| !declaration.is_basic)?;
        Some(hex::encode(Sha256::digest(json!([item, declaration.value]).to_string())))
    }

    pub(crate) fn digests(&self) -> impl Iterator<Item = String> {
        self.items.keys().filter_map(|item| self.digest(item))
    }
}
