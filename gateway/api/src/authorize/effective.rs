//! Effective access: what a caller could do in a bucket, found by authorizing simulated requests.
//!
//! One request is simulated for each set of objects that the policy distinguishes. Values that only a real request has, such as its address,
//! are evaluated for both the best and the worst case; if the results differ, the access is conditional.

use super::decide::evaluate_action;
use super::request::{AccessRequest, Action, ConditionValues, Requester};
use hayloft_common::policy::{
    Assumption, ConditionKey, Evaluation, PolicyContext, PolicyQuery, Region, is_listing,
};
use hayloft_common::schema::KeyRow;
use hayloft_gateway_data::access::{AccessDecision, GrantSource};
use hayloft_gateway_data::{CallerAccess, Right};
use hayloft_proto::admin::{AccessGrant, AccessSource};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of regions (sets of objects that the policy distinguishes) examined per action. Bounds the cost of a long policy.
const MAX_REGIONS: usize = 64;
/// Added to a grant's conditions if the policy reaches `MAX_REGIONS`.
const TOO_MANY_REGIONS: &str = "the object key";

const GET: Action = Action { name: "s3:GetObject", right: Right::Read };
const PUT: Action = Action { name: "s3:PutObject", right: Right::Write };
const DELETE_VERSION: Action = Action { name: "s3:DeleteObjectVersion", right: Right::Write };

/// The reported operations, in groups. Later operations in a group are listed only for access that the first does not cover.
const OPERATIONS: [&[(&str, Action)]; 4] = [
    &[
        ("read", GET),
        ("read versions", Action { name: "s3:GetObjectVersion", right: Right::Read }),
        ("read K2V items", Action { name: "k2v:ReadItem", right: Right::Read }),
    ],
    &[("list", super::LIST), ("list versions", Action { name: "s3:ListBucketVersions", right: Right::Read })],
    &[("write", PUT), ("write K2V items", Action { name: "k2v:InsertItem", right: Right::Write })],
    &[
        ("delete", Action { name: "s3:DeleteObject", right: Right::Write }),
        ("delete versions", DELETE_VERSION),
        ("delete K2V items", Action { name: "k2v:DeleteItem", right: Right::Write }),
    ],
];

/// What a key, or an anonymous caller, could do in a bucket. The ACLs of single objects are not considered.
pub fn grants(access: &CallerAccess, key: Option<&Arc<KeyRow>>) -> Vec<AccessGrant> {
    let mut all = Vec::new();
    for group in OPERATIONS {
        let mut per_action = group.iter().map(|(name, action)| Probe::new(access, key, *action).grants(name));
        let main = per_action.next().unwrap_or_default();
        let additional: Vec<_> =
            per_action.flatten().filter(|grant| !main.iter().any(|it| covers(it, grant))).collect();
        all.extend(main.into_iter().chain(additional));
    }
    all
}

/// Whether a key could delete any version permanently.
pub fn could_delete_versions(access: &CallerAccess, key: &Arc<KeyRow>) -> bool {
    !Probe::new(access, Some(key), DELETE_VERSION).grants("").is_empty()
}

/// Whether an object's own ACL could let anonymous callers read it.
pub fn object_acls_can_publish(access: &CallerAccess) -> bool {
    let probe = Probe::new(access, None, GET);
    let region = Region::everything(GET.name);
    let simulated_values = probe.simulated_values(region.sample.as_deref(), false);
    probe.evaluate(&simulated_values, Assumption::BestCase).0 == AccessDecision::CheckObjectAcl
}

fn covers(wide: &AccessGrant, narrow: &AccessGrant) -> bool {
    (wide.objects == "*" || wide.objects == narrow.objects)
        && wide.except.iter().all(|pattern| narrow.except.contains(pattern))
        && wide.conditions.iter().all(|key| narrow.conditions.contains(key))
        && (narrow.create_only || !wide.create_only)
}

/// The conditions under which access to one region is allowed, and the source of the grant.
struct Outcome {
    conditions: Vec<String>,
    create_only: bool,
    source: AccessSource,
}

/// Orders outcomes from denied to allowed without restriction.
fn rank(outcome: Option<&Outcome>) -> Option<(bool, bool)> {
    outcome.map(|outcome| (!outcome.create_only, outcome.conditions.is_empty()))
}

/// Simulates requests by one caller for one action.
struct Probe<'a> {
    access: &'a CallerAccess,
    request: AccessRequest,
}

impl<'a> Probe<'a> {
    fn new(access: &'a CallerAccess, key: Option<&Arc<KeyRow>>, action: Action) -> Self {
        let request = AccessRequest::new(Requester::simulated(key.cloned()), &access.bucket.name, action);
        Self { access, request }
    }

    fn query<'w>(&'w self, object: Option<&'w str>) -> PolicyQuery<'w> {
        PolicyQuery { key: self.request.requester.key_id(), action: self.request.action.name, object }
    }

    fn simulated_values<'f>(&'f self, sample: Option<&'f str>, create_only: bool) -> SimulatedValues<'f> {
        SimulatedValues { request: &self.request, sample, create_only, unknown: RefCell::default() }
    }

    fn grants(&self, operation: &str) -> Vec<AccessGrant> {
        let simulated_values = self.simulated_values(None, false);
        let evaluation = Evaluation::assuming(&simulated_values, Assumption::BestCase);
        let regions = self.access.rules.regions(&self.query(None), &evaluation, MAX_REGIONS);
        let everything = Region::everything(self.request.action.name);
        let mut base = self.outcome(&everything);
        if regions.len() == MAX_REGIONS {
            let source = AccessSource::Policy;
            let base = base.get_or_insert(Outcome { conditions: Vec::new(), create_only: false, source });
            base.conditions.push(TOO_MANY_REGIONS.to_owned());
        }
        let outcomes: Vec<_> = regions.iter().map(|region| (region, self.outcome(region))).collect();
        let allowed = outcomes.iter().filter_map(|(region, outcome)| Some((*region, outcome.as_ref()?)));
        let mut found: Vec<(&Region, &Outcome, Vec<&Region>)> = Vec::new();
        for (region, outcome) in base.iter().map(|base| (&everything, base)).chain(allowed) {
            let contains = |other: &&Region| other.contains(region, &evaluation);
            let is_implied = found.iter().any(|(wider, known, except)| {
                rank(Some(known)) == rank(Some(outcome)) && contains(wider) && !except.iter().any(contains)
            });
            if !is_implied {
                let weaker = outcomes.iter().filter(|(_, other)| rank(other.as_ref()) < rank(Some(outcome)));
                let except = weaker.map(|(other, _)| *other);
                let except =
                    except.filter(|other| other.is_excluded && other.may_overlap(region) && !contains(other));
                found.push((region, outcome, except.collect()));
            }
        }
        let grant = |(region, outcome, except): (&Region, &Outcome, Vec<&Region>)| AccessGrant {
            operation: operation.to_owned(),
            objects: region.pattern.clone(),
            except: except.iter().map(|other| other.pattern.clone()).collect(),
            conditions: outcome.conditions.clone(),
            create_only: outcome.create_only,
            source: outcome.source,
        };
        found.into_iter().map(grant).collect()
    }

    fn outcome(&self, region: &Region) -> Option<Outcome> {
        let attempt = |create_only: bool| {
            let simulated_values = self.simulated_values(region.sample.as_deref(), create_only);
            let allowed = |assumption| match self.evaluate(&simulated_values, assumption) {
                (AccessDecision::Allow, grant_source) => grant_source,
                _ => None,
            };
            let best = allowed(Assumption::BestCase)?;
            let (grant_source, conditions) = match allowed(Assumption::WorstCase) {
                Some(grant_source) => (grant_source, Vec::new()),
                None => (best, simulated_values.unknown.take().into_iter().collect()),
            };
            let source = match grant_source {
                GrantSource::KeyRights => AccessSource::KeyRights,
                GrantSource::Policy => AccessSource::Policy,
                GrantSource::BucketAcl => AccessSource::Acl,
            };
            Some(Outcome { conditions, create_only, source })
        };
        attempt(false).or_else(|| (self.request.action == PUT).then(|| attempt(true)).flatten())
    }

    fn evaluate(
        &self,
        simulated_values: &SimulatedValues<'_>,
        assumption: Assumption,
    ) -> (AccessDecision, Option<GrantSource>) {
        let action = self.request.action;
        let object = simulated_values.sample.filter(|_| !is_listing(action.name));
        evaluate_action(
            self.access,
            &self.request,
            action,
            object,
            &Evaluation::assuming(simulated_values, assumption),
        )
    }
}

/// The condition values of a simulated request.
struct SimulatedValues<'a> {
    request: &'a AccessRequest,
    /// The object's key, or the listing's prefix.
    sample: Option<&'a str>,
    create_only: bool,
    /// The unknown condition keys that the policy used.
    unknown: RefCell<BTreeSet<String>>,
}

impl PolicyContext for SimulatedValues<'_> {
    fn values(&self, condition_key: &ConditionKey) -> Vec<String> {
        let action = self.request.action;
        let value = match condition_key {
            ConditionKey::Prefix => self.sample.filter(|_| is_listing(action.name)),
            ConditionKey::ObjectCreationOperation => (action == PUT).then_some("true"),
            ConditionKey::Header("if-none-match") => self.create_only.then_some("*"),
            _ => {
                return ConditionValues {
                    request: self.request,
                    version: None,
                    existing_tags: &[],
                    assumed: None,
                }
                .values(condition_key);
            }
        };
        value.map(str::to_owned).into_iter().collect()
    }

    fn is_unknown(&self, condition_key: &ConditionKey) -> bool {
        let is_unknown = match condition_key {
            ConditionKey::Username
            | ConditionKey::UserId
            | ConditionKey::PrincipalArn
            | ConditionKey::PrincipalAccount
            | ConditionKey::PrincipalType
            | ConditionKey::ResourceAccount
            | ConditionKey::S3ResourceAccount
            | ConditionKey::Prefix
            | ConditionKey::ObjectCreationOperation
            | ConditionKey::Header("if-none-match") => false,
            ConditionKey::AuthType | ConditionKey::SignatureVersion | ConditionKey::SignatureAge => {
                !self.request.requester.is_anonymous()
            }
            _ => true,
        };
        if is_unknown {
            self.unknown.borrow_mut().insert(condition_key.to_string());
        }
        is_unknown
    }
}
