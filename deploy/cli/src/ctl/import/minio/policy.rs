//! Reads MinIO's policies into rules.
//!
//! Unsupported features always result in less access: an Allow that uses one is dropped, and a Deny that uses one is widened.

use super::actions::ACTIONS;
use super::glob;
use hayloft_common::policy::{Effect, Policy};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const ARN: &str = "arn:aws:s3:::";

/// Condition keys that mean the same in both stores, in lower case.
const CONDITION_KEYS: [&str; 9] = [
    "aws:currenttime",
    "aws:epochtime",
    "aws:referer",
    "aws:securetransport",
    "aws:sourceip",
    "aws:useragent",
    "s3:delimiter",
    "s3:max-keys",
    "s3:prefix",
];

/// Values by operator and condition key. All entries must hold.
pub(super) type Conditions = BTreeMap<(String, String), BTreeSet<String>>;

/// The `Condition` element of a statement.
pub(super) fn condition_json(conditions: &Conditions) -> Value {
    let mut json = json!({});
    for ((operator, key), values) in conditions {
        json[operator][key] = json!(values);
    }
    json
}

/// One value, or a list of them.
#[derive(Deserialize)]
#[serde(untagged)]
enum List<T> {
    Many(Vec<T>),
    One(T),
}

fn items<T>(list: Option<List<T>>) -> Vec<T> {
    match list {
        None => Vec::new(),
        Some(List::One(one)) => vec![one],
        Some(List::Many(many)) => many,
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Document {
    statement: Option<List<Value>>,
}

/// A statement of a MinIO policy. Unknown elements are errors, because ignoring one could drop a restriction.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Statement {
    #[serde(rename = "Sid")]
    _sid: Option<String>,
    effect: String,
    principal: Option<Value>,
    action: Option<List<String>>,
    not_action: Option<List<String>>,
    resource: Option<List<String>>,
    not_resource: Option<List<String>>,
    condition: Option<BTreeMap<String, BTreeMap<String, List<Value>>>>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error("{0}")]
    Shape(#[from] serde_json::Error),
    #[error("the effect `{0}` is neither Allow nor Deny")]
    Effect(String),
    #[error("a statement has no action")]
    NoAction,
}

/// A statement, with its variables replaced.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) effect: Effect,
    actions: Vec<String>,
    not_actions: Vec<String>,
    /// Patterns without the ARN's prefix.
    pub(super) resources: Vec<String>,
    pub(super) not_resources: Vec<String>,
    pub(super) conditions: Conditions,
}

impl Rule {
    pub(super) fn allow_all() -> Self {
        Self {
            effect: Effect::Allow,
            actions: vec!["s3:*".to_owned()],
            not_actions: Vec::new(),
            resources: vec!["*".to_owned()],
            not_resources: Vec::new(),
            conditions: Conditions::new(),
        }
    }

    pub(super) fn matches_action(&self, action: &str) -> bool {
        // In MinIO, s3:GetObjectVersion implies s3:GetObject.
        let matches_pattern = |pattern: &String| {
            glob::matches(pattern, action) || (pattern == "s3:GetObjectVersion" && action == "s3:GetObject")
        };
        (self.actions.is_empty() || self.actions.iter().any(matches_pattern))
            && !self.not_actions.iter().any(matches_pattern)
    }
}

/// The caller that a policy is translated for.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    User(&'a str),
    /// MinIO applies bucket policies to anonymous requests only.
    Anonymous,
}

impl Subject<'_> {
    /// Replaces `${aws:username}` and `${aws:userid}` with the user's name. Hayloft would resolve them to the access key, whereas MinIO
    /// resolves them to the key's parent user.
    fn substitute(self, text: &str) -> String {
        match self {
            Self::User(name) => text.replace("${aws:username}", name).replace("${aws:userid}", name),
            Self::Anonymous => text.to_owned(),
        }
    }
}

/// Reads a policy. Anything that cannot be translated is reported in `warnings`.
pub(super) fn rules(
    document: &Value,
    subject: Subject<'_>,
    warnings: &mut BTreeSet<String>,
) -> Result<Vec<Rule>, ParseError> {
    let mut rules = Vec::new();
    for statement in items(Document::deserialize(document)?.statement) {
        rules.extend(rule(Statement::deserialize(statement)?, subject, warnings)?);
    }
    Ok(rules)
}

fn rule(
    statement: Statement,
    subject: Subject<'_>,
    warnings: &mut BTreeSet<String>,
) -> Result<Option<Rule>, ParseError> {
    let effect = match statement.effect.as_str() {
        "Allow" => Effect::Allow,
        "Deny" => Effect::Deny,
        _ => return Err(ParseError::Effect(statement.effect)),
    };
    if matches!(subject, Subject::Anonymous)
        && !statement.principal.as_ref().is_some_and(is_wildcard_principal)
    {
        warnings.insert("a statement for named principals is left out: it has no effect in MinIO".to_owned());
        return Ok(None);
    }
    let (actions, not_actions) = (items(statement.action), items(statement.not_action));
    if actions.is_empty() && not_actions.is_empty() {
        return Err(ParseError::NoAction);
    }
    if effect == Effect::Allow {
        let unknown = actions.iter().filter(|pattern| !is_supported(pattern));
        warnings
            .extend(unknown.map(|pattern| format!("the action {pattern} is left out: it has no equivalent")));
    }
    let mut unsupported = Vec::new();
    let mut conditions = Conditions::new();
    for (operator, keys) in statement.condition.unwrap_or_default() {
        for (key, values) in keys {
            let text = |value: Value| {
                value.as_str().map_or_else(|| value.to_string(), |text| subject.substitute(text))
            };
            let values = items(Some(values)).into_iter().map(text).collect();
            let condition = Conditions::from([((operator.clone(), key.clone()), values)]);
            if is_equivalent(&condition) {
                conditions.extend(condition);
            } else {
                unsupported.push(format!("the condition {operator} on {key}"));
            }
        }
    }
    let patterns = |list: Option<List<String>>| -> Vec<String> {
        let pattern = |text: &String| subject.substitute(text.strip_prefix(ARN).unwrap_or(text));
        items(list).iter().map(pattern).collect()
    };
    let (mut resources, mut not_resources) = (patterns(statement.resource), patterns(statement.not_resource));
    if resources.is_empty() && !not_resources.is_empty() {
        resources.push("*".to_owned());
    }
    let with_variable = resources.iter().chain(&not_resources).filter(|pattern| pattern.contains("${"));
    unsupported.extend(with_variable.map(|pattern| format!("the variable in {pattern}")));
    if !unsupported.is_empty() {
        let outcome = match effect {
            Effect::Allow => "its Allow statement is left out",
            Effect::Deny => "its Deny statement applies without it",
        };
        warnings.extend(unsupported.iter().map(|what| format!("{what} is not supported: {outcome}")));
        if effect == Effect::Allow {
            return Ok(None);
        }
        not_resources.retain(|pattern| !pattern.contains("${"));
        for pattern in &mut resources {
            if let Some((before, _)) = pattern.split_once("${") {
                *pattern = format!("{before}*");
            }
        }
    }
    Ok(Some(Rule { effect, actions, not_actions, resources, not_resources, conditions }))
}

fn is_wildcard_principal(principal: &Value) -> bool {
    let names = principal.get("AWS").unwrap_or(principal);
    names == "*" || names.as_array().is_some_and(|names| names.iter().any(|name| name == "*"))
}

fn is_supported(pattern: &str) -> bool {
    let mut names =
        ACTIONS.iter().map(|action| action.name).chain(["s3:CreateBucket", "s3:ListAllMyBuckets"]);
    names.any(|name| glob::matches(pattern, name))
}

/// Whether Hayloft accepts the conditions and evaluates them as MinIO does.
fn is_equivalent(conditions: &Conditions) -> bool {
    let has_same_semantics = conditions.iter().all(|((operator, key), values)| {
        CONDITION_KEYS.contains(&key.to_ascii_lowercase().as_str())
            && operator != "Null"
            && !operator.contains(':')
            && !values.iter().any(|value| value.contains("${"))
    });
    let statement = json!({"Effect": "Allow", "Action": "s3:*", "Resource": "*", "Condition": condition_json(conditions)});
    has_same_semantics
        && Policy::parse_session(json!({"Statement": statement}).to_string().as_bytes()).is_ok()
}
