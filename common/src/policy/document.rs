//! Parses a policy document and evaluates requests against it.

use super::actions::{self, Level};
use super::condition::Condition;
use super::evaluation::{Evaluation, MAX_STEPS};
use super::json::Json;
use super::pattern::Pattern;
use super::{ACCOUNT, PolicyContext, PolicyError, PolicyQuery, Verdict};

const VERSION: &str = "2012-10-17";
const ARN: &str = "arn:aws:s3:::";

/// A fully parsed and validated policy.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// The bucket's name when the policy was set, which its resources refer to.
    bucket: String,
    pub statements: Vec<Statement>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Allow,
    Deny,
}

/// The principals that a statement applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principals {
    Any,
    /// Access keys by their ids, and possibly the [`ACCOUNT`].
    Keys(Vec<String>),
    /// Every caller except these keys (`NotPrincipal`).
    NotKeys(Vec<String>),
}

/// A list of patterns, or its negation (`NotAction`, `NotResource`).
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PatternList {
    pub(super) patterns: Vec<Pattern>,
    pub(super) negated: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Statement {
    pub effect: Effect,
    pub principals: Principals,
    pub(super) actions: PatternList,
    /// Patterns for `bucket` and `bucket/object`.
    pub(super) resources: PatternList,
    pub(super) conditions: Vec<Condition>,
}

impl Policy {
    #[deprecated = "every member can read every policy"]
    pub fn requirement(&self) -> Option<crate::capability::Requirement> {
        None
    }

    /// Parses a bucket policy for the bucket with this name.
    pub fn parse(text: &[u8], bucket: &str) -> Result<Self, PolicyError> {
        Self::read(text, Some(bucket))
    }

    /// Parses a session policy, which restricts one caller in all buckets and has no principals. Statements about other
    /// services have no effect.
    pub fn parse_session(text: &[u8]) -> Result<Self, PolicyError> {
        Self::read(text, None)
    }

    fn read(text: &[u8], bucket: Option<&str>) -> Result<Self, PolicyError> {
        let root_path = "the policy";
        if text.len() > super::MAX_POLICY {
            return Err(PolicyError::new(
                root_path,
                format!("it is longer than {} bytes", super::MAX_POLICY),
            ));
        }
        let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
        let json = serde_json::from_slice(text)
            .map_err(|e| PolicyError::new(root_path, format!("invalid JSON: {e}")))?;
        let mut fields = Fields::of(json, root_path)?;
        if let Some(id) = fields.take("Id") {
            one_string(id, "Id")?;
        }
        match fields.take("Version").map(|version| one_string(version, "Version")).transpose()? {
            Some(version) if version == VERSION => {}
            // The older version has no variables, so `${` would have a different meaning in it.
            Some(version) if version == "2008-10-17" && !contains(text, b"${") => {}
            Some(version) => {
                let what = format!("`{version}` is not supported; use `{VERSION}`");
                return Err(PolicyError::new("Version", what));
            }
            None if !contains(text, b"${") => {}
            None => return Err(PolicyError::new("Version", format!("is missing; use `{VERSION}`"))),
        }
        let statements = match fields.take("Statement") {
            None => return Err(PolicyError::new("Statement", "is missing")),
            Some(Json::List(list)) => list,
            Some(one) => vec![one],
        };
        fields.reject_unknown()?;
        if statements.is_empty() {
            return Err(PolicyError::new("Statement", "is empty"));
        }
        let read = |(n, json)| Statement::parse(json, &format!("Statement[{n}]"), bucket);
        let statements = statements.into_iter().enumerate().map(read).collect::<Result<_, _>>()?;
        Ok(Self { bucket: bucket.unwrap_or_default().to_owned(), statements })
    }

    /// Evaluates a request against the policy. An explicit deny overrides any allow.
    pub fn decide(&self, query: &PolicyQuery<'_>, context: &dyn PolicyContext) -> Verdict {
        self.evaluate_session(&self.bucket, query, context)
    }

    /// Evaluates a request against a session policy. `bucket` is the name that the caller used.
    pub fn evaluate_session(
        &self,
        bucket: &str,
        query: &PolicyQuery<'_>,
        context: &dyn PolicyContext,
    ) -> Verdict {
        self.evaluate(bucket, query, &Evaluation::new(context, MAX_STEPS))
    }

    /// The name that the resources of a bucket policy use for its bucket.
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// As [`Policy::evaluate_session`], within a step limit that several evaluations share. Exceeding it is a denial.
    pub fn evaluate(&self, bucket: &str, query: &PolicyQuery<'_>, request: &Evaluation<'_>) -> Verdict {
        // K2V items are not objects: a statement covers them if it covers the bucket, or all of its objects.
        let resources = match query.object {
            Some(object) => vec![format!("{bucket}/{object}")],
            None if query.action.starts_with(actions::K2V) => vec![bucket.to_owned(), format!("{bucket}/")],
            None => vec![bucket.to_owned()],
        };
        let mut verdict = Verdict::NoMatch;
        for statement in &self.statements {
            let is_denial = statement.effect == Effect::Deny;
            let matches = |pattern: &Pattern| {
                let assumed = request.assumed(is_denial != statement.resources.negated, pattern.variables());
                assumed.unwrap_or_else(|| resources.iter().any(|name| pattern.matches(name, request)))
            };
            let holds = |condition: &Condition| {
                if request.was_checked(condition.key()) {
                    return !is_denial;
                }
                request
                    .assumed(is_denial, condition.condition_keys())
                    .unwrap_or_else(|| condition.holds(request))
            };
            // Conditions are evaluated last, because they can be the most expensive check.
            let applies = (is_denial || verdict == Verdict::NoMatch)
                && self.applies_to(statement, query)
                && statement.resources.has(matches)
                && statement.conditions.iter().all(holds);
            match statement.effect {
                _ if request.is_exhausted() => return Verdict::Denied,
                Effect::Deny if applies => return Verdict::Denied,
                Effect::Allow if applies => verdict = Verdict::Allowed,
                Effect::Deny | Effect::Allow => {}
            }
        }
        verdict
    }

    /// Whether any statement allows this caller this action, on any resource and under any condition.
    pub fn could_allow(&self, query: &PolicyQuery<'_>) -> bool {
        self.statements
            .iter()
            .any(|statement| statement.effect == Effect::Allow && self.applies_to(statement, query))
    }

    /// Whether a statement is about this caller and this action.
    ///
    /// K2V actions have special rules, because most policies are written only for S3. A `Deny` of the corresponding S3 action also
    /// denies the K2V action. An `Allow` must name it with the `k2v:` prefix. In a session policy, `*` allows it too, because a session
    /// policy only restricts access.
    pub(super) fn applies_to(&self, statement: &Statement, query: &PolicyQuery<'_>) -> bool {
        if !statement.principals.include(query.key, statement.effect) {
            return false;
        }
        let listed = &statement.actions;
        let covers = |action| listed.has(|pattern| actions::matches_action(pattern, action));
        match (actions::closest_s3_action(query.action), statement.effect) {
            (None, _) => covers(query.action),
            (Some(s3_action), Effect::Deny) => covers(query.action) || (!listed.negated && covers(s3_action)),
            (Some(_), Effect::Allow) => {
                let is_session = self.bucket.is_empty();
                let allows = |pattern: &Pattern| {
                    (is_session || pattern.starts_with(actions::K2V))
                        && actions::matches_action(pattern, query.action)
                };
                !listed.negated && listed.patterns.iter().any(allows)
            }
        }
    }

    /// Whether the policy is public by S3's definition.
    pub fn is_public(&self) -> bool {
        self.statements.iter().any(|statement| {
            statement.effect == Effect::Allow
                && !matches!(statement.principals, Principals::Keys(_))
                && !statement.conditions.iter().any(Condition::restricts_callers)
        })
    }

    /// Whether the result depends on an existing object's tags.
    pub fn needs_object_tags(&self) -> bool {
        self.statements.iter().flat_map(|statement| &statement.conditions).any(Condition::needs_object_tags)
    }

    /// The access keys that the policy names as principals.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.statements
            .iter()
            .flat_map(|statement| match &statement.principals {
                Principals::Any => &[][..],
                Principals::Keys(keys) | Principals::NotKeys(keys) => keys,
            })
            .map(String::as_str)
            .filter(|key| *key != ACCOUNT)
    }
}

fn contains(text: &[u8], what: &[u8]) -> bool {
    text.windows(what.len()).any(|window| window == what)
}

impl Principals {
    /// As in AWS, a `Deny` for the account applies to all its keys, while an `Allow` for the account grants its keys
    /// no additional permissions.
    fn include(&self, key: Option<&str>, effect: Effect) -> bool {
        let has = |keys: &[String]| key.is_some_and(|key| keys.iter().any(|other| other == key));
        match self {
            Self::Any => true,
            Self::Keys(keys) => {
                has(keys)
                    || (effect == Effect::Deny && key.is_some() && keys.iter().any(|name| name == ACCOUNT))
            }
            Self::NotKeys(keys) => !has(keys),
        }
    }

    fn parse(json: Json, at: &str) -> Result<Self, PolicyError> {
        if json == Json::Text("*".to_owned()) {
            return Ok(Self::Any);
        }
        let Json::Map(kinds) = json else {
            return Err(PolicyError::new(at, "must be `\"*\"` or `{\"AWS\": [\"ID of an access key\", …]}`"));
        };
        let mut keys = Vec::new();
        for (kind, names) in kinds {
            let at = format!("{at}.{kind}");
            if kind != "AWS" && kind != "CanonicalUser" {
                let what = "only access keys are supported as principals, under `AWS`";
                return Err(PolicyError::new(&at, what));
            }
            for name in string_list(names, &at)? {
                if name == "*" {
                    return Ok(Self::Any);
                }
                keys.push(key_of(&name).ok_or_else(|| {
                    let what =
                        "is not an access key: use the key's ID, or `arn:aws:iam::000000000000:user/` followed by the ID";
                    PolicyError::new(&at, format!("`{name}` {what}"))
                })?);
            }
        }
        if keys.is_empty() {
            return Err(PolicyError::new(at, "at least one principal is required"));
        }
        Ok(Self::Keys(keys))
    }
}

/// Extracts the access key id from a principal, which is an ARN or a bare id. Returns [`ACCOUNT`] if the principal is the account.
fn key_of(name: &str) -> Option<String> {
    if name == ACCOUNT || name == format!("arn:aws:iam::{ACCOUNT}:root") {
        return Some(ACCOUNT.to_owned());
    }
    let id = match name.strip_prefix("arn:aws:iam::") {
        Some(rest) => {
            rest.split_once(":user/").filter(|(account, _)| account.bytes().all(|b| b.is_ascii_digit()))?.1
        }
        None => name,
    };
    let is_id = id.len() >= 3 && id.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    // Reject all-digit names, which look like AWS account IDs (twelve digits).
    (is_id && !id.bytes().all(|b| b.is_ascii_digit())).then(|| id.to_owned())
}

impl PatternList {
    fn has(&self, is_match: impl Fn(&Pattern) -> bool) -> bool {
        self.patterns.iter().any(is_match) != self.negated
    }

    /// Removes and parses the field `name` or its negation `Not{name}`. Exactly one of them must be present.
    fn take(
        fields: &mut Fields,
        name: &str,
        read: impl Fn(&str, &str) -> Result<Pattern, PolicyError>,
    ) -> Result<Self, PolicyError> {
        let at = format!("{}.{name}", fields.at);
        let (plain, negated) = (fields.take(name), fields.take(&format!("Not{name}")));
        let (json, negated) = match (plain, negated) {
            (Some(json), None) => (json, false),
            (None, Some(json)) => (json, true),
            (None, None) => return Err(PolicyError::new(&at, "is missing")),
            (Some(_), Some(_)) => {
                return Err(PolicyError::new(&at, format!("cannot be combined with `Not{name}`")));
            }
        };
        let patterns =
            string_list(json, &at)?.iter().map(|text| read(text, &at)).collect::<Result<Vec<_>, _>>()?;
        if patterns.is_empty() {
            Err(PolicyError::new(&at, "is empty"))
        } else {
            Ok(Self { patterns, negated })
        }
    }
}

impl Statement {
    fn parse(json: Json, at: &str, bucket: Option<&str>) -> Result<Self, PolicyError> {
        let mut fields = Fields::of(json, at)?;
        if let Some(sid) = fields.take("Sid") {
            one_string(sid, &format!("{at}.Sid"))?;
        }
        let effect =
            fields.take("Effect").map(|effect| one_string(effect, &format!("{at}.Effect"))).transpose()?;
        let effect = match effect.as_deref() {
            Some("Allow") => Effect::Allow,
            Some("Deny") => Effect::Deny,
            _ => return Err(PolicyError::new(&format!("{at}.Effect"), "must be `Allow` or `Deny`")),
        };
        let principals = match (fields.take("Principal"), fields.take("NotPrincipal")) {
            (None, None) if bucket.is_none() => Principals::Any,
            (Some(json), None) => Principals::parse(json, &format!("{at}.Principal"))?,
            (None, Some(json)) => {
                let at = format!("{at}.NotPrincipal");
                match Principals::parse(json, &at)? {
                    Principals::Keys(keys) if effect == Effect::Deny => Principals::NotKeys(keys),
                    Principals::Keys(_) => {
                        return Err(PolicyError::new(
                            &at,
                            "cannot be used with `Allow`, because it would grant access to everyone else",
                        ));
                    }
                    _ => return Err(PolicyError::new(&at, "excludes every principal")),
                }
            }
            _ => {
                let what = "exactly one of `Principal` and `NotPrincipal` is required";
                return Err(PolicyError::new(&format!("{at}.Principal"), what));
            }
        };
        let actions = PatternList::take(&mut fields, "Action", |text, at| {
            let pattern = Pattern::plain(text);
            let is_other_service = bucket.is_none() && text.contains(':') && !text.starts_with("s3:");
            if actions::levels(&pattern).is_empty() && !is_other_service {
                return Err(PolicyError::new(at, format!("S3 has no action `{text}`")));
            }
            Ok(pattern)
        })?;
        let resources = PatternList::take(&mut fields, "Resource", |text, at| resource(text, at, bucket))?;
        let conditions = match fields.take("Condition") {
            None => Vec::new(),
            Some(json) => conditions(json, &format!("{at}.Condition"))?,
        };
        fields.reject_unknown()?;
        let statement = Self { effect, principals, actions, resources, conditions };
        if let Some(bucket) = bucket {
            statement.check_levels(at, bucket)?;
        }
        Ok(statement)
    }

    /// Whether the statement's resources can include the resource type `level` (the bucket, or its objects).
    fn accepts_level(&self, level: Level, bucket: &str) -> bool {
        let is_of_level = |pattern: &Pattern| match level {
            Level::Bucket => pattern.matches_name(bucket),
            Level::Object => pattern.may_match_below(bucket),
        };
        self.actions.negated || self.resources.negated || self.resources.patterns.iter().any(is_of_level)
    }

    /// Rejects actions that apply to none of the resources: `s3:GetObject` on a bucket without `/*` does nothing.
    fn check_levels(&self, at: &str, bucket: &str) -> Result<(), PolicyError> {
        for action in &self.actions.patterns {
            if !actions::levels(action).into_iter().any(|level| self.accepts_level(level, bucket)) {
                let what = "an action applies to none of the resources: object actions need `bucket/*`, and bucket actions need `bucket`";
                return Err(PolicyError::new(&format!("{at}.Resource"), what));
            }
        }
        Ok(())
    }
}

/// Parses a resource pattern. In a bucket policy, it must match the bucket or objects in it.
fn resource(text: &str, at: &str, bucket: Option<&str>) -> Result<Pattern, PolicyError> {
    let invalid = |what: String| PolicyError::new(at, format!("`{text}` {what}"));
    if text == "*" {
        return Ok(Pattern::plain(text));
    }
    let Some(bucket) = bucket else {
        // An ARN of another service matches nothing here.
        return Pattern::parse(text.strip_prefix(ARN).unwrap_or(text), true).map_err(invalid);
    };
    let Some(name) = text.strip_prefix(ARN) else {
        return Err(invalid(format!("is not an S3 resource: use `{ARN}{bucket}` or `{ARN}{bucket}/*`")));
    };
    let pattern = Pattern::parse(name, true).map_err(invalid)?;
    if pattern.may_match_below(bucket) || pattern.matches_name(bucket) {
        Ok(pattern)
    } else {
        Err(invalid(format!("is not in the bucket `{bucket}`")))
    }
}

fn conditions(json: Json, at: &str) -> Result<Vec<Condition>, PolicyError> {
    let mut conditions = Vec::new();
    for (operator, keys) in map(json, at)? {
        let path = format!("{at}.{operator}");
        for (key, values) in map(keys, &path)? {
            let values = string_list(values, &format!("{path}.{key}"))?;
            conditions.push(Condition::parse(at, &operator, &key, values)?);
        }
    }
    Ok(conditions)
}

fn map(json: Json, at: &str) -> Result<Vec<(String, Json)>, PolicyError> {
    match json {
        Json::Map(map) => Ok(map),
        _ => Err(PolicyError::new(at, "must be a JSON object")),
    }
}

/// Parses a string or a list of strings.
fn string_list(json: Json, at: &str) -> Result<Vec<String>, PolicyError> {
    match json {
        Json::List(list) => list.into_iter().map(|json| one_string(json, at)).collect(),
        one => Ok(vec![one_string(one, at)?]),
    }
}

fn one_string(json: Json, at: &str) -> Result<String, PolicyError> {
    match json {
        Json::Text(text) | Json::Plain(text) => Ok(text),
        _ => Err(PolicyError::new(at, "must be a string")),
    }
}

/// The fields of a JSON object, which are removed as they are parsed.
struct Fields {
    at: String,
    unparsed: Vec<(String, Json)>,
}

impl Fields {
    fn of(json: Json, at: &str) -> Result<Self, PolicyError> {
        Ok(Self { at: at.to_owned(), unparsed: map(json, at)? })
    }

    fn take(&mut self, name: &str) -> Option<Json> {
        let at = self.unparsed.iter().position(|(key, _)| key == name)?;
        Some(self.unparsed.swap_remove(at).1)
    }

    /// Fails if any unparsed field remains.
    fn reject_unknown(&self) -> Result<(), PolicyError> {
        let Some((name, _)) = self.unparsed.first() else { return Ok(()) };
        Err(PolicyError::new(&self.at, format!("`{name}` is not a supported element")))
    }
}
