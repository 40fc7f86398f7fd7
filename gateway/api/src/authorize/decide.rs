//! Evaluates a request against the session policy and the bucket's rules. No I/O.

use super::request::{AccessRequest, Action, ConditionValues};
use crate::auth::session::SessionScope;
use hayloft_common::policy::{ConditionKey, Evaluation, PolicyQuery, Verdict};
use hayloft_gateway_data::CallerAccess;
use hayloft_gateway_data::access::{AccessDecision, GrantSource};

/// Decides all actions of a request. The error is the first action that is denied.
pub(super) fn all_actions(
    access: &CallerAccess,
    values: ConditionValues<'_>,
) -> Result<AccessDecision, Action> {
    let request = values.request;
    let decide = |values: ConditionValues<'_>| {
        let evaluation = Evaluation::new(&values, request.max_steps);
        let mut combined = AccessDecision::Allow;
        for action in std::iter::once(&request.action).chain(&request.extra_actions) {
            match evaluate_action(access, request, *action, request.object.as_deref(), &evaluation).0 {
                AccessDecision::Deny => return Err(*action),
                AccessDecision::Allow => {}
                outcome => combined = outcome,
            }
        }
        Ok(combined)
    };
    let create_only_values =
        ConditionValues { assumed: Some((&ConditionKey::Header("if-none-match"), "*")), ..values };
    match decide(values) {
        // The caller may be allowed to create objects but not to overwrite them. Evaluate again as if the request had
        // `If-None-Match: *`, so that clients that never send this header still work with such a key.
        Err(_) if request.overwrites() => decide(create_only_values).map(|_| AccessDecision::AllowCreateOnly),
        decided => decided,
    }
}

/// Whether one more action would be allowed, on an object or on the bucket.
pub(super) fn allows(
    access: &CallerAccess,
    values: ConditionValues<'_>,
    action: Action,
    object: Option<&str>,
) -> bool {
    let evaluation = Evaluation::new(&values, values.request.max_steps);
    evaluate_action(access, values.request, action, object, &evaluation).0 == AccessDecision::Allow
}

/// Whether the action could be allowed for some object and some condition values.
pub(super) fn could_allow(access: &CallerAccess, request: &AccessRequest, action: Action) -> bool {
    let query = PolicyQuery { key: request.requester.key_id(), action: action.name, object: None };
    request.requester.is_operator()
        || (session_policy(request).is_none_or(|policy| policy.could_allow(&query))
            && (action.right.is_in(access.permissions) || access.rules.could_allow(&query)))
}

pub(super) fn session_policy(request: &AccessRequest) -> Option<&hayloft_common::policy::Policy> {
    request.requester.caller.session.as_deref().and_then(SessionScope::policy)
}

pub(super) fn evaluate_action(
    access: &CallerAccess,
    request: &AccessRequest,
    action: Action,
    object: Option<&str>,
    evaluation: &Evaluation<'_>,
) -> (AccessDecision, Option<GrantSource>) {
    if request.requester.is_operator() {
        return (AccessDecision::Allow, None);
    }
    let query = PolicyQuery { key: request.requester.key_id(), action: action.name, object };
    if let Some(policy) = session_policy(request) {
        let requested_name = &access.bucket.name;
        // A denial applies under every name of the bucket; otherwise an alias would bypass it.
        let is_denied = |name: &String| {
            name != requested_name && policy.evaluate(name, &query, evaluation) == Verdict::Denied
        };
        if policy.evaluate(requested_name, &query, evaluation) != Verdict::Allowed
            || bucket_aliases(access, request).any(is_denied)
        {
            return (AccessDecision::Deny, None);
        }
    }
    let is_upload = request.action.name == "s3:PutObject";
    // As in S3, write permission from the bucket's ACL includes setting the upload's ACL and tags, but not its lock.
    let is_part_of_write = is_upload
        && matches!(action.name, "s3:PutObjectAcl" | "s3:PutObjectTagging")
        && access.rules.acl_allows_writes(query.key);
    let has_right = action.right.is_in(access.permissions) || is_part_of_write;
    match access.rules.evaluate(&query, access.permissions, has_right, evaluation) {
        // The ACL of the object that an upload replaces does not apply to the new one.
        (AccessDecision::CheckObjectAcl, _) if is_upload => (AccessDecision::Deny, None),
        outcome => outcome,
    }
}

/// The bucket's global aliases, and those that are local to the caller's key.
pub(super) fn bucket_aliases<'a>(
    access: &'a CallerAccess,
    request: &'a AccessRequest,
) -> impl Iterator<Item = &'a String> {
    let row = &access.bucket.row;
    let global = row.aliases.iter().filter(|(_, in_use)| in_use.value).map(|(name, _)| name);
    let local = request.requester.caller.key.iter().flat_map(|key| key.local_aliases.iter());
    global.chain(local.filter(|(_, target)| target.value == Some(row.id)).map(|(name, _)| name))
}
