//! Translates a MinIO key's policy rules into Hayloft's rights and bucket policy statements for one bucket.
//!
//! Each action is translated separately. A right (read, write, owner) is granted only if the key was allowed all of that right's
//! actions, on the whole bucket and without conditions. All other access becomes policy statements. No right therefore depends on a Deny
//! to restrict it, so deleting the bucket policy can only remove access.

use super::actions::{ACTIONS, Action, Right};
use super::glob::{self, Overlap};
use super::policy::{ARN, Conditions, Rule, condition_json};
use hayloft_common::policy::{Effect, Level};
use hayloft_proto::admin::BucketPermissions;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The actions that change a bucket policy. A restricted key never gets them, because in Hayloft that policy enforces the key's restrictions.
const POLICY_CHANGES: [&str; 2] = ["s3:PutBucketPolicy", "s3:DeleteBucketPolicy"];

/// The objects and conditions for which a rule applies to an action.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    /// A pattern for object keys; `*` for an action on the bucket.
    objects: String,
    conditions: Conditions,
}

impl Scope {
    fn covers(&self, other: &Self) -> bool {
        glob::covers(&self.objects, &other.objects)
            && (self.conditions.is_empty() || self.conditions == other.conditions)
    }

    fn is_everything(&self) -> bool {
        glob::is_everything(&self.objects) && self.conditions.is_empty()
    }
}

/// The scopes in which one action is allowed and denied for a key.
struct Decision {
    action: &'static Action,
    allowed: BTreeSet<Scope>,
    denied: BTreeSet<Scope>,
}

impl Decision {
    fn is_unrestricted(&self) -> bool {
        self.denied.is_empty() && self.allowed.iter().any(Scope::is_everything)
    }
}

/// A key's translated access to one bucket.
pub(super) struct Access {
    pub(super) rights: BucketPermissions,
    /// Statements without a principal.
    pub(super) statements: Vec<Value>,
    /// The actions that are allowed on the whole bucket without conditions.
    pub(super) unrestricted: Vec<&'static str>,
}

/// The rules of a key. A request must be allowed by every layer: the user's policies, and a service account's own.
pub(super) struct Layers(pub(super) Vec<Vec<Rule>>);

impl Layers {
    /// Whether the key has full access to every possible bucket. Only such a key may create buckets after the import, because in Hayloft
    /// a bucket's creator owns it.
    pub(super) fn has_full_access(&self) -> bool {
        let is_global = |rule: &Rule| {
            rule.conditions.is_empty()
                && rule.not_resources.is_empty()
                && rule.resources.iter().any(|pattern| glob::is_everything(pattern) || pattern == "*/*")
        };
        ACTIONS.iter().map(|action| action.name).chain(["s3:CreateBucket"]).all(|action| {
            self.0.iter().all(|layer| {
                let mut rules = layer.iter().filter(|rule| rule.matches_action(action));
                rules.clone().any(is_global) && rules.all(|rule| rule.effect == Effect::Allow)
            })
        })
    }

    /// Whether the key might create a bucket other than the existing ones.
    pub(super) fn could_create_bucket(&self, exists: impl Fn(&str) -> bool) -> bool {
        let is_new = |pattern: &String| !exists(pattern.split('/').next().unwrap_or_default());
        let allows = |rule: &Rule| {
            rule.effect == Effect::Allow
                && rule.matches_action("s3:CreateBucket")
                && rule.resources.iter().any(is_new)
        };
        self.0.iter().all(|layer| layer.iter().any(allows))
    }

    /// Translates a key's access to `bucket`. Anything that cannot be translated is reported in `warnings`.
    pub(super) fn access(&self, bucket: &str, warnings: &mut BTreeSet<String>) -> Access {
        let mut decisions = self.decisions(bucket, warnings);
        let unrestricted = decisions
            .iter()
            .filter(|decision| decision.is_unrestricted())
            .map(|decision| decision.action.name)
            .collect();
        let has = |right| {
            decisions.iter().filter(|decision| decision.action.right == right).all(Decision::is_unrestricted)
        };
        // Only owners get the write right: it includes setting ACLs, which can make objects public, and in MinIO only owners can do that.
        let is_owner = has(Right::Read) && has(Right::Write) && has(Right::Owner);
        let rights = BucketPermissions { read: has(Right::Read), write: is_owner, owner: is_owner };
        decisions.retain(|decision| !(is_owner || (rights.read && decision.action.right == Right::Read)));
        Access { rights, statements: statements(bucket, &decisions, warnings), unrestricted }
    }

    /// Translates anonymous access. Rights can be granted only to keys, so all of it becomes policy statements.
    pub(super) fn public_statements(&self, bucket: &str, warnings: &mut BTreeSet<String>) -> Vec<Value> {
        let mut statements = statements(bucket, &self.decisions(bucket, warnings), warnings);
        // In Hayloft `*` includes signed requests. Limit both Allow and Deny to anonymous callers, or a key would get the Allow without the Deny.
        if statements.iter().any(|statement| statement["Effect"] == "Deny") {
            for statement in &mut statements {
                statement["Condition"]["StringEquals"]["aws:PrincipalType"] = json!("Anonymous");
            }
        }
        statements
    }

    fn decisions(&self, bucket: &str, warnings: &mut BTreeSet<String>) -> Vec<Decision> {
        ACTIONS.iter().map(|action| self.decide(bucket, action, warnings)).collect()
    }

    fn decide(&self, bucket: &str, action: &'static Action, warnings: &mut BTreeSet<String>) -> Decision {
        let mut allowed: Option<BTreeSet<Scope>> = None;
        let mut denied = BTreeSet::new();
        for layer in &self.0 {
            let mut layer_allowed = BTreeSet::new();
            for rule in layer {
                // MinIO allows listing versions with either s3:ListBucket or s3:ListBucketVersions.
                let applies = rule.matches_action(action.checked_as)
                    || ((rule.effect == Effect::Deny || action.level == Level::Bucket)
                        && rule.matches_action(action.name));
                if applies {
                    let into = if rule.effect == Effect::Allow { &mut layer_allowed } else { &mut denied };
                    into.extend(scopes(rule, bucket, action.level, warnings));
                }
            }
            allowed = Some(match allowed {
                None => layer_allowed,
                Some(earlier) => intersection(&earlier, &layer_allowed, warnings),
            });
        }
        let mut allowed = allowed.unwrap_or_default();
        allowed.retain(|scope| !denied.iter().any(|denial| denial.covers(scope)));
        denied.retain(|denial| {
            allowed.iter().any(|scope| glob::overlap(&scope.objects, &denial.objects) != Overlap::Empty)
        });
        Decision { action, allowed, denied }
    }
}

/// Converts resource patterns into the object key patterns that they match in `bucket`.
fn key_patterns_in<'a>(resources: &'a [String], bucket: &str, level: Level) -> BTreeSet<&'a str> {
    let folder = format!("{bucket}/");
    let found: BTreeSet<&str> = match level {
        // MinIO matches an action on a bucket against `bucket/`, so `bucket/*` covers it too.
        Level::Bucket => {
            let is_match = |pattern: &&String| *pattern == bucket || glob::matches(pattern, &folder);
            resources.iter().filter(is_match).map(|_| "*").collect()
        }
        Level::Object => {
            let all = resources.iter().flat_map(|pattern| glob::remainders(pattern, &folder));
            all.filter(|rest| !rest.is_empty()).collect()
        }
    };
    if found.iter().any(|pattern| glob::is_everything(pattern)) { BTreeSet::from(["*"]) } else { found }
}

fn scopes(rule: &Rule, bucket: &str, level: Level, warnings: &mut BTreeSet<String>) -> Vec<Scope> {
    let (included, excluded) = (
        key_patterns_in(&rule.resources, bucket, level),
        key_patterns_in(&rule.not_resources, bucket, level),
    );
    if included.is_empty() || excluded.contains("*") {
        return Vec::new();
    }
    if !excluded.is_empty() {
        if rule.effect == Effect::Allow {
            warnings.insert("an Allow with NotResource for part of the bucket is left out".to_owned());
            return Vec::new();
        }
        warnings.insert("a Deny with NotResource for part of the bucket applies to all of it".to_owned());
    }
    let scope = |objects: &str| Scope { objects: objects.to_owned(), conditions: rule.conditions.clone() };
    included.into_iter().map(scope).collect()
}

fn intersection(
    a: &BTreeSet<Scope>,
    b: &BTreeSet<Scope>,
    warnings: &mut BTreeSet<String>,
) -> BTreeSet<Scope> {
    let mut both = BTreeSet::new();
    for (a, b) in a.iter().flat_map(|a| b.iter().map(move |b| (a, b))) {
        match (glob::overlap(&a.objects, &b.objects), conjunction(&a.conditions, &b.conditions)) {
            (Overlap::Empty, _) => {}
            (Overlap::Pattern(objects), Some(conditions)) => {
                both.insert(Scope { objects: objects.to_owned(), conditions });
            }
            _ => {
                warnings.insert(format!(
                    "access to `{}` is left out: no statement can combine it with the parent's limits on `{}`",
                    b.objects, a.objects
                ));
            }
        }
    }
    both
}

/// The logical AND of two sets of conditions, or `None` if a single statement cannot express it.
fn conjunction(a: &Conditions, b: &Conditions) -> Option<Conditions> {
    let mut both = a.clone();
    for (test, values) in b {
        let is_within = |inner: &BTreeSet<String>, outer: &BTreeSet<String>| match test.0.as_str() {
            "StringLike" => inner.iter().all(|inner| outer.iter().any(|outer| glob::covers(outer, inner))),
            "StringEquals" | "IpAddress" => inner.is_subset(outer),
            _ => inner == outer,
        };
        match a.get(test) {
            Some(other) if is_within(other, values) => {}
            Some(other) if !is_within(values, other) => return None,
            _ => drop(both.insert(test.clone(), values.clone())),
        }
    }
    Some(both)
}

/// Converts decisions into policy statements. Actions with the same effect, resources and conditions share one statement.
fn statements(bucket: &str, decisions: &[Decision], warnings: &mut BTreeSet<String>) -> Vec<Value> {
    let mut grouped: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for Decision { action, allowed, denied } in
        decisions.iter().filter(|decision| !decision.allowed.is_empty())
    {
        if POLICY_CHANGES.contains(&action.name) {
            warnings.insert("changing the bucket policy is left out, because the key could use that to lift its own limits".to_owned());
            continue;
        }
        for (effect, scopes) in [("Allow", allowed), ("Deny", denied)] {
            let mut resources: BTreeMap<&Conditions, Vec<String>> = BTreeMap::new();
            for Scope { objects, conditions } in scopes {
                resources.entry(conditions).or_default().push(match action.level {
                    Level::Bucket => format!("{ARN}{bucket}"),
                    Level::Object => format!("{ARN}{bucket}/{objects}"),
                });
            }
            for (conditions, resources) in resources {
                grouped.entry((effect, resources, conditions)).or_default().push(action.name);
            }
        }
    }
    let mut statements = Vec::new();
    for ((effect, resources, conditions), actions) in grouped {
        let mut statement = json!({"Effect": effect, "Action": actions, "Resource": resources});
        if !conditions.is_empty() {
            statement["Condition"] = condition_json(conditions);
        }
        statements.push(statement);
    }
    statements
}
