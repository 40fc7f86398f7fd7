//! Checks a provision file with the rules that gateways apply, and reduces it to items. No request is made.

use super::file::{Bucket, File, Key, Trust};
use super::item::{Item, RIGHTS, UNMANAGED, VERSIONING, comparable, secret_digest};
use super::presets::{Anonymous, anonymous_policy, protection_settings};
use anyhow::{Context as _, anyhow, bail, ensure};
use hayloft_common::config::Secret;
use hayloft_common::config::size::{TimeUnit, parse_size, parse_whole};
use hayloft_common::date::{read_iso, write_iso};
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{Kind, SETTINGS, aws_json};
use hayloft_common::schema::{KeyId, check_bucket_name};
use hayloft_proto::admin::TrustRule;
use hayloft_proto::http::client::Client;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use toml::Spanned;

const MAX_NAME: usize = 1024;

#[derive(Clone, Debug)]
pub(super) struct Declaration {
    pub(super) value: Value,
    pub(super) line: usize,
    /// Whether a server applies it at every start. It applies the others only when they have changed.
    pub(super) is_basic: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Declarations {
    pub(super) items: BTreeMap<Item, Declaration>,
    pub(super) secrets: BTreeMap<String, Secret>,
    /// The buckets with `versioning = false`.
    pub(super) unversioned: BTreeSet<String>,
    /// What the file rules out, such as with `create_buckets = false`, and in which line.
    pub(super) restrictions: BTreeMap<Item, usize>,
    pub(crate) warnings: Vec<String>,
}

fn to_json(value: &toml::Value) -> Value {
    match value {
        toml::Value::Datetime(at) if at.time.is_none() => format!("{at}T00:00:00Z").into(),
        toml::Value::Datetime(at) => at.to_string().into(),
        toml::Value::Array(items) => items.iter().map(to_json).collect(),
        toml::Value::Table(fields) => {
            Value::Object(fields.iter().map(|(name, value)| (name.clone(), to_json(value))).collect())
        }
        scalar => json!(scalar),
    }
}

/// A text, a number or a date as text.
fn to_text(value: &toml::Value) -> String {
    match to_json(value) {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// Validates a setting, and returns it as the gateway would report it.
fn normalize(name: &str, value: Value, names: &[String]) -> anyhow::Result<Value> {
    let kind = Kind::named(name).with_context(|| {
        let known = SETTINGS.iter().map(|kind| kind.name).filter(|name| !UNMANAGED.contains(name));
        format!("there is no setting `{name}`: use one of {}", known.collect::<Vec<_>>().join(", "))
    })?;
    let value =
        aws_json::to_stored_format(kind, value, names).map_err(|reason| anyhow!("{name}: {reason}"))?;
    let stored = kind.encode_json(value.to_string().as_bytes()).map_err(|refusal| {
        // The position would be one in the converted document.
        let reason = refusal.to_string();
        anyhow!("{name}: {}", reason.rsplit_once(" at line 1 column").map_or(&*reason, |(reason, _)| reason))
    })?;
    Ok(comparable(name, &serde_json::from_slice(&stored)?))
}

fn as_list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        one => vec![one],
    }
}

struct Reader<'a> {
    file: &'a File,
    all: Declarations,
}

impl Declarations {
    pub(crate) fn of(file: &File) -> anyhow::Result<Self> {
        let mut reader = Reader { file, all: Self::default() };
        file.keys.iter().try_for_each(|key| reader.key(key))?;
        file.buckets.iter().try_for_each(|bucket| reader.bucket(bucket))?;
        let mut names = BTreeMap::new();
        for (item, declared) in &reader.all.items {
            let name = match item {
                Item::Alias(_, name) => (None, name),
                Item::LocalAlias(_, key, name) => (Some(key), name),
                _ => continue,
            };
            if let Some(line) = names.insert(name, declared.line) {
                bail!("line {}: the name {} belongs to another bucket in line {line}", declared.line, name.1);
            }
        }
        Ok(reader.all)
    }
}

impl Reader<'_> {
    fn add<T>(&mut self, item: Item, value: Value, at: &Spanned<T>, is_basic: bool) -> anyhow::Result<()> {
        let line = self.file.line(at);
        let known = self.all.items.entry(item.clone()).or_insert(Declaration {
            value: value.clone(),
            line,
            is_basic,
        });
        ensure!(
            known.value == value,
            "line {line}: {item} is declared differently in line {}: remove one",
            known.line
        );
        Ok(())
    }

    fn restrict<T>(&mut self, item: Item, at: &Spanned<T>) {
        self.all.restrictions.insert(item, self.file.line(at));
    }

    fn warn<T>(&mut self, at: &Spanned<T>, text: &str) {
        self.all.warnings.push(format!("In line {} of the provision file, {text}.", self.file.line(at)));
    }

    fn key(&mut self, entry: &Spanned<Key>) -> anyhow::Result<()> {
        let (file, key) = (self.file, entry.get_ref());
        let id = || key.id.clone();
        if !KeyId::is_well_formed(&key.id) || key.secret.is_some() && !KeyId::is_valid_secret(key.secret()) {
            return Err(
                file.error(entry, format_args!("the key {:?} is not valid: {}", key.id, KeyId::RULES))
            );
        }
        self.add(Item::Key(id()), Value::Null, entry, false)?;
        if key.secret.is_some() {
            self.add(Item::Secret(id()), secret_digest(key.secret()), entry, true)?;
            self.all.secrets.insert(id(), Secret::new(key.secret()));
        }
        if let Some(name) = &key.name {
            if name.get_ref().len() > MAX_NAME {
                return Err(file.error(name, format_args!("a name has at most {MAX_NAME} bytes")));
            }
            self.add(Item::Name(id()), json!(name.get_ref()), name, false)?;
        }
        if let Some(expires) = &key.expires {
            let text = to_text(expires.get_ref());
            let at = read_iso(&text).map(write_iso).or_else(|| (text == "never").then_some(text));
            let at = at.ok_or_else(|| {
                file.error(
                    expires,
                    "`expires` must be \"never\", or a date such as 2030-01-31 or 2030-01-31T12:00:00Z",
                )
            })?;
            self.add(Item::Expiry(id()), at.into(), expires, false)?;
        }
        match &key.create_buckets {
            Some(allowed) if *allowed.get_ref() => {
                self.add(Item::CreateBuckets(id()), Value::Null, allowed, true)?;
            }
            Some(denied) => self.restrict(Item::CreateBuckets(id()), denied),
            None => {}
        }
        if key.secret().starts_with("${") || key.secret().starts_with("{{") {
            self.warn(
                entry,
                "this secret looks like a placeholder, but is used as it stands. Use `secret_file`",
            );
        }
        key.trusts.iter().try_for_each(|trust| self.trust(&key.id, trust))
    }

    fn trust(&mut self, key: &str, entry: &Spanned<Trust>) -> anyhow::Result<()> {
        let (file, trust) = (self.file, entry.get_ref());
        let rule = TrustRule {
            issuer: trust.issuer.clone(),
            audience: trust.audience.clone(),
            subject: trust.subject.clone(),
            group: trust.group.clone(),
            jwks: file.text(trust.jwks.as_ref(), trust.jwks_file.as_ref())?.map(Spanned::into_inner),
            ca: file.text(trust.ca.as_ref(), trust.ca_file.as_ref())?.map(Spanned::into_inner),
        };
        rule.check().map_err(|error| file.error(entry, error))?;
        if let Some(pem) = &rule.ca {
            Client::also_trusting(Env::real(), pem.as_bytes()).map_err(|error| file.error(entry, error))?;
        }
        if rule.is_wide() && !trust.allow_wide {
            let advice = "Name the owner before any `*`, as in repo:OWNER/*, or set `allow_wide = true`";
            return Err(
                file.error(entry, format_args!("{} can include third parties. {advice}", rule.describe()))
            );
        }
        self.add(Item::Trust(key.to_owned(), rule.id(key)), json!(rule), entry, false)
    }

    fn bucket(&mut self, entry: &Spanned<Bucket>) -> anyhow::Result<()> {
        let (file, bucket) = (self.file, entry.get_ref());
        let check = |name: &str, line: usize| {
            check_bucket_name(name)
                .map_err(|rule| anyhow!("line {line}: the bucket name {name:?} is not valid: {rule}"))
        };
        let grants = || bucket.grants.iter().map(Spanned::get_ref);
        let local =
            grants().find_map(|grant| Some(format!("{}:{}", grant.key, grant.local_aliases.first()?)));
        let label = bucket.name.as_ref().map(|name| name.get_ref().clone()).or(local).unwrap_or_default();
        let is_basic = bucket.name.is_some();
        self.add(Item::Bucket(label.clone()), Value::Null, entry, false)?;
        let mut names = Vec::new();
        for name in bucket.name.iter().chain(&bucket.aliases) {
            check(name.get_ref(), file.line(name))?;
            names.push(name.get_ref().clone());
            self.add(Item::Alias(label.clone(), name.get_ref().clone()), Value::Null, name, false)?;
        }
        for (level, keys) in [&bucket.read, &bucket.write, &bucket.owner].into_iter().enumerate() {
            for (key, right) in
                keys.iter().flat_map(|key| RIGHTS[..=level].iter().map(move |right| (key, *right)))
            {
                self.add(
                    Item::Right(label.clone(), key.get_ref().clone(), right),
                    Value::Null,
                    key,
                    is_basic,
                )?;
            }
        }
        for (entry, grant) in bucket.grants.iter().zip(grants()) {
            let rights = [grant.read, grant.write, grant.owner];
            if rights == [false; 3] && grant.local_aliases.is_empty() {
                return Err(file.error(
                    entry,
                    "this grant gives nothing: set `read`, `write`, `owner` or `local_aliases`",
                ));
            }
            for (right, is_granted) in RIGHTS.into_iter().zip(rights) {
                let item = Item::Right(label.clone(), grant.key.clone(), right);
                if is_granted {
                    self.add(item, Value::Null, entry, false)?;
                } else {
                    self.restrict(item, entry);
                }
            }
            for alias in &grant.local_aliases {
                check(alias, file.line(entry))?;
                self.add(
                    Item::LocalAlias(label.clone(), grant.key.clone(), alias.clone()),
                    Value::Null,
                    entry,
                    false,
                )?;
            }
        }
        if let Some(size) = &bucket.max_size {
            let bytes = parse_size(&to_text(size.get_ref())).map_err(|error| file.error(size, error))?;
            self.add(Item::MaxSize(label.clone()), bytes.into(), size, false)?;
        }
        if let Some(count) = &bucket.max_objects {
            self.add(Item::MaxObjects(label.clone()), json!(count.get_ref()), count, false)?;
        }
        if let Some(private) = bucket.anonymous.as_ref().filter(|level| *level.get_ref() == Anonymous::None) {
            self.restrict(Item::setting(&label, "policy"), private);
        }
        if let Some(protect) =
            bucket.protect.as_ref().filter(|_| !bucket.owner.is_empty() || grants().any(|grant| grant.owner))
        {
            self.warn(
                protect,
                "an owner of the bucket can remove its protection. Give backup programs only `write`",
            );
        }
        self.settings(bucket, &label, &names)
    }

    /// The rules of one list, each validated alone so that an error has its line.
    fn rules(
        &self,
        name: &str,
        field: &str,
        rules: &[Spanned<toml::Table>],
    ) -> anyhow::Result<Option<Spanned<Value>>> {
        let mut all = Vec::new();
        for rule in rules {
            let mut value = to_json(&rule.get_ref().clone().into());
            if name == "lifecycle" && value.get("Status").is_none() {
                value["Status"] = "Enabled".into();
            }
            normalize(name, json!({ field: [&value] }), &[]).map_err(|error| self.file.error(rule, error))?;
            all.push(value);
        }
        Ok(rules.first().map(|first| Spanned::new(first.span(), json!({ field: all }))))
    }

    fn settings(&mut self, bucket: &Bucket, label: &str, names: &[String]) -> anyhow::Result<()> {
        let file = self.file;
        let mut settings = BTreeMap::<&str, Spanned<Value>>::new();
        if let Some(text) = file.text(bucket.policy.as_ref(), bucket.policy_file.as_ref())? {
            let policy = normalize("policy", json!(text.get_ref()), names)
                .map_err(|error| file.error(&text, error))?;
            settings.insert("policy", Spanned::new(text.span(), policy));
        }
        settings
            .extend(self.rules("lifecycle", "Rule", &bucket.lifecycle)?.map(|rules| ("lifecycle", rules)));
        settings.extend(self.rules("cors", "CORSRule", &bucket.cors)?.map(|rules| ("cors", rules)));
        for (name, value) in &bucket.settings {
            let text = name.get_ref().as_str();
            if UNMANAGED.contains(&text) || ["policy", "lifecycle", "cors"].contains(&text) {
                return Err(file.error(name, format_args!("`{text}` cannot be declared under `settings`: see the manual's page on provision files")));
            }
            settings.insert(text, Spanned::new(name.span(), to_json(value)));
        }
        if let Some(protect) = &bucket.protect {
            let days = parse_whole(&to_text(protect.get_ref()), TimeUnit::Days)
                .ok()
                .and_then(|days| u32::try_from(days).ok());
            let days = days
                .filter(|days| *days > 0)
                .ok_or_else(|| file.error(protect, "`protect` must be whole days, such as \"30d\""))?;
            for (name, value) in protection_settings(label, days)? {
                let mut value = comparable(name, &value);
                match (settings.remove(name), name) {
                    (None, _) => {}
                    (Some(own), "policy" | "lifecycle") => {
                        let field = if name == "policy" { "Statement" } else { "Rule" };
                        value[field] =
                            [as_list(own.into_inner()[field].take()), as_list(value[field].take())]
                                .concat()
                                .into();
                    }
                    (Some(own), _) => {
                        return Err(file.error(&own, format_args!("`protect` sets `{name}` itself")));
                    }
                }
                settings.insert(name, Spanned::new(protect.span(), value));
            }
        }
        for (name, value) in settings {
            let normal =
                normalize(name, value.get_ref().clone(), names).map_err(|error| file.error(&value, error))?;
            self.add(Item::setting(label, name), normal, &value, false)?;
        }
        if let Some((at, policy)) = bucket.anonymous.as_ref().zip(anonymous_policy(label, bucket.anonymous()))
        {
            if bucket.has_own_policy() || bucket.name.is_none() {
                return Err(file.error(
                    at,
                    "`anonymous` is a policy: it needs a `name`, and excludes `policy` and `protect`",
                ));
            }
            self.add(Item::setting(label, "policy"), policy, at, true)?;
        }
        let versioning = Item::setting(label, VERSIONING);
        match &bucket.versioning {
            Some(is_on) if *is_on.get_ref() => {
                self.add(versioning, json!({"Status": "Enabled"}), is_on, bucket.name.is_some())?;
            }
            Some(off) if self.all.items.contains_key(&versioning) => {
                return Err(file.error(off, "`versioning = false` contradicts `protect` or `settings`"));
            }
            Some(_) => _ = self.all.unversioned.insert(label.to_owned()),
            None => {}
        }
        let is_versioned = self
            .all
            .items
            .get(&Item::setting(label, VERSIONING))
            .is_some_and(|known| known.value["Status"] == "Enabled");
        match self.all.items.get(&Item::setting(label, "object-lock")) {
            Some(lock) if !is_versioned => bail!("line {}: object lock needs `versioning = true`", lock.line),
            _ => Ok(()),
        }
    }
}
