//! A bucket's authorization rules: key permissions, bucket policy, ACLs and public access block. `api::authorize` applies
//! them.
//!
//! An explicit denial in the policy overrides everything; otherwise any one grant is enough. An owner can always change the
//! policy, so that a policy that locks everyone out can be repaired.

use hayloft_common::policy::{Evaluation, Policy, PolicyQuery, Region, Verdict};
use hayloft_common::schema::setting::{
    AccessList, Acl, BucketPolicy, ObjectOwnership, OwnershipControls, Permission, PublicAccessBlock, Setting,
};
use hayloft_common::schema::{Permissions, SettingsRow};

/// The actions that the bucket's ACL can allow.
const BUCKET_ACL_ACTIONS: &[(&str, Permission)] = &[
    ("s3:ListBucket", Permission::Read),
    ("s3:ListBucketVersions", Permission::Read),
    ("s3:ListBucketMultipartUploads", Permission::Read),
    ("s3:PutObject", Permission::Write),
    ("s3:DeleteObject", Permission::Write),
    ("s3:AbortMultipartUpload", Permission::Write),
    ("s3:GetBucketAcl", Permission::ReadAcp),
    ("s3:PutBucketAcl", Permission::WriteAcp),
];
/// The actions that an object's own ACL can allow.
const OBJECT_ACL_ACTIONS: &[&str] = &[
    "s3:GetObject",
    "s3:GetObjectVersion",
    "s3:GetObjectAcl",
    "s3:GetObjectVersionAcl",
    "s3:PutObjectAcl",
    "s3:PutObjectVersionAcl",
];
/// Actions that a policy cannot deny to an owner.
const POLICY_ACTIONS: [&str; 3] = ["s3:GetBucketPolicy", "s3:PutBucketPolicy", "s3:DeleteBucketPolicy"];

/// The access rules in a bucket's settings.
#[derive(Debug, Default)]
pub struct Rules {
    policy: Option<Policy>,
    block: PublicAccessBlock,
    acl: AccessList,
    /// Whether the ACLs of the bucket and its objects are disabled.
    acls_disabled: bool,
}

/// The authorization decision for one action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessDecision {
    Allow,
    Deny,
    /// Allowed if the object's own ACL grants it ([`Rules::acl_grants`]).
    CheckObjectAcl,
    /// Allowed if it overwrites nothing, as with `If-None-Match: *`.
    AllowCreateOnly,
}

/// What allows a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantSource {
    KeyRights,
    Policy,
    BucketAcl,
}

/// Why an ACL is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclRefusal {
    /// The bucket has ACLs disabled.
    Disabled,
    /// It is public, and the bucket blocks public ACLs.
    Public,
}

impl Rules {
    /// Parses the rules from a bucket's settings. The error names the setting that is damaged.
    pub fn of(settings: &SettingsRow) -> Result<Self, String> {
        let policy = read::<BucketPolicy>(settings)?;
        let policy = policy.map(|policy| policy.read()).transpose();
        let ownership = read::<OwnershipControls>(settings)?;
        let enforced = |controls: OwnershipControls| {
            controls.rules.iter().any(|rule| rule.object_ownership == ObjectOwnership::BucketOwnerEnforced)
        };
        Ok(Self {
            policy: policy.map_err(|error| format!("the bucket's policy: {error}"))?,
            block: read(settings)?.unwrap_or_default(),
            acl: read::<Acl>(settings)?.map_or_default(|acl| acl.canned),
            acls_disabled: ownership.is_some_and(enforced),
        })
    }

    /// Decides one action, and says what allows it. `permissions`: the rights of the key; `has_right`: whether they cover the action.
    pub fn evaluate(
        &self,
        query: &PolicyQuery<'_>,
        permissions: Permissions,
        has_right: bool,
        request: &Evaluation<'_>,
    ) -> (AccessDecision, Option<GrantSource>) {
        let allowed = |basis| (AccessDecision::Allow, Some(basis));
        if permissions.owner && POLICY_ACTIONS.contains(&query.action) {
            return allowed(GrantSource::KeyRights);
        }
        let verdict = self.policy.as_ref().map(|policy| policy.evaluate(policy.bucket(), query, request));
        match verdict.unwrap_or(Verdict::NoMatch) {
            Verdict::Denied => return (AccessDecision::Deny, None),
            _ if has_right => return allowed(GrantSource::KeyRights),
            Verdict::Allowed if !self.is_restricted(permissions) => return allowed(GrantSource::Policy),
            Verdict::Allowed | Verdict::NoMatch => {}
        }
        let bucket_acl_entry = BUCKET_ACL_ACTIONS.iter().find(|(action, _)| *action == query.action);
        if self.acls_disabled {
            (AccessDecision::Deny, None)
        } else if bucket_acl_entry
            .is_some_and(|(_, permission)| self.acl_grants(&self.acl, *permission, query.key))
        {
            allowed(GrantSource::BucketAcl)
        } else if OBJECT_ACL_ACTIONS.contains(&query.action)
            && (query.key.is_some() || !self.block.ignore_public_acls)
        {
            (AccessDecision::CheckObjectAcl, None)
        } else {
            (AccessDecision::Deny, None)
        }
    }

    /// The sets of object keys that the policy distinguishes: [`Rules::evaluate`] may decide differently for each set.
    pub fn regions(&self, query: &PolicyQuery<'_>, request: &Evaluation<'_>, limit: usize) -> Vec<Region> {
        self.policy.as_ref().map_or_default(|policy| policy.regions(query, request, limit))
    }

    /// Whether the policy or the bucket's ACL could allow `query`, on some object and with some condition values.
    pub fn could_allow(&self, query: &PolicyQuery<'_>) -> bool {
        let by_acl = |(action, permission): &(&str, Permission)| {
            *action == query.action && self.acl_grants(&self.acl, *permission, query.key)
        };
        self.policy_could_allow(query)
            || BUCKET_ACL_ACTIONS.iter().any(by_acl)
            || (!self.acls_disabled && OBJECT_ACL_ACTIONS.contains(&query.action))
    }

    pub fn acl_allows_writes(&self, key: Option<&str>) -> bool {
        self.acl_grants(&self.acl, Permission::Write, key)
    }

    pub fn policy_could_allow(&self, query: &PolicyQuery<'_>) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.could_allow(query))
    }

    /// Whether the bucket's policy depends on object tags.
    pub fn uses_object_tags(&self) -> bool {
        self.policy.as_ref().is_some_and(Policy::needs_object_tags)
    }

    /// Whether a public policy's grants are withheld from a caller without permissions of its own.
    fn is_restricted(&self, permissions: Permissions) -> bool {
        self.block.restrict_public_buckets
            && !permissions.any()
            && self.policy.as_ref().is_some_and(Policy::is_public)
    }

    /// Whether `acl` grants `permission` to `key`, which is `None` for an anonymous caller.
    pub fn acl_grants(&self, acl: &AccessList, permission: Permission, key: Option<&str>) -> bool {
        !self.acls_disabled
            && if self.block.ignore_public_acls {
                acl.without_public().allows(permission, key)
            } else {
                acl.allows(permission, key)
            }
    }

    /// Whether an ACL may be put on the bucket or on something in it.
    pub fn check_acl(&self, acl: &AccessList) -> Result<(), AclRefusal> {
        if self.acls_disabled {
            Err(AclRefusal::Disabled)
        } else if self.block.block_public_acls && acl.is_public() {
            Err(AclRefusal::Public)
        } else {
            Ok(())
        }
    }

    /// Whether the public access block permits this policy.
    pub fn permits_policy(&self, policy: &Policy) -> bool {
        !(self.block.block_public_policy && policy.is_public())
    }

    /// Whether the bucket's policy, or an ACL that is in effect, grants access to the public.
    pub fn is_public(&self) -> bool {
        let acl_applies = !self.acls_disabled && !self.block.ignore_public_acls;
        self.policy.as_ref().is_some_and(Policy::is_public) || acl_applies && self.acl.is_public()
    }
}

fn read<S: Setting>(settings: &SettingsRow) -> Result<Option<S>, String> {
    let document = settings.document(S::NUMBER).map(serde_json::from_slice);
    document.transpose().map_err(|error| format!("the bucket's setting `{}`: {error}", S::NAME))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::policy::{ConditionKey, MAX_STEPS, PolicyContext};
    use hayloft_common::schema::setting::CannedAcl;

    struct EmptyContext;

    impl PolicyContext for EmptyContext {
        fn values(&self, _: &ConditionKey) -> Vec<String> {
            Vec::new()
        }
    }

    const NONE: Permissions = Permissions { read: false, write: false, owner: false };

    fn evaluate(
        rules: &Rules,
        key: Option<&str>,
        permissions: Permissions,
        action: &str,
        object: Option<&str>,
    ) -> AccessDecision {
        let has_right = permissions.read && matches!(action, "s3:GetObject" | "s3:ListBucket");
        let evaluation = Evaluation::new(&EmptyContext, MAX_STEPS);
        rules.evaluate(&PolicyQuery { key, action, object }, permissions, has_right, &evaluation).0
    }

    fn policy(effect: &str, action: &str) -> Policy {
        let text = format!(
            r#"{{"Version": "2012-10-17", "Statement": [{{"Effect": "{effect}", "Principal": "*", "Action": "{action}",
                "Resource": ["arn:aws:s3:::b", "arn:aws:s3:::b/*"]}}]}}"#
        );
        Policy::parse(text.as_bytes(), "b").unwrap()
    }

    #[test]
    fn without_settings_only_rights_count() {
        let rules = Rules::default();
        let reader = Permissions { read: true, ..NONE };
        assert_eq!(evaluate(&rules, Some("k"), reader, "s3:GetObject", Some("a")), AccessDecision::Allow);
        assert_eq!(evaluate(&rules, Some("k"), NONE, "s3:ListBucket", None), AccessDecision::Deny);
        assert_eq!(evaluate(&rules, None, NONE, "s3:PutObject", Some("a")), AccessDecision::Deny);
        assert_eq!(evaluate(&rules, None, NONE, "s3:GetObject", Some("a")), AccessDecision::CheckObjectAcl);
        let acl_grants = |acl, key| rules.acl_grants(&AccessList::Canned(acl), Permission::Read, key);
        assert!(!acl_grants(CannedAcl::Private, Some("k")));
        assert!(acl_grants(CannedAcl::PublicRead, None));
    }

    #[test]
    fn explicit_deny_applies_to_all_but_owner_can_still_delete_the_policy() {
        let rules = Rules { policy: Some(policy("Deny", "s3:*")), ..Rules::default() };
        assert_eq!(
            evaluate(&rules, Some("k"), Permissions::ALL, "s3:GetObject", Some("a")),
            AccessDecision::Deny
        );
        assert_eq!(
            evaluate(&rules, Some("k"), Permissions::ALL, "s3:DeleteBucketPolicy", None),
            AccessDecision::Allow
        );
        let writer = Permissions { owner: false, ..Permissions::ALL };
        assert_eq!(evaluate(&rules, Some("k"), writer, "s3:DeleteBucketPolicy", None), AccessDecision::Deny);
    }

    #[test]
    fn public_access_block_overrides_public_grants() {
        let open = || Rules {
            policy: Some(policy("Allow", "s3:GetObject")),
            acl: AccessList::Canned(CannedAcl::PublicReadWrite),
            ..Rules::default()
        };
        assert_eq!(evaluate(&open(), None, NONE, "s3:GetObject", Some("a")), AccessDecision::Allow);
        assert_eq!(evaluate(&open(), None, NONE, "s3:ListBucket", None), AccessDecision::Allow);
        assert_eq!(evaluate(&open(), None, NONE, "s3:DeleteObject", Some("a")), AccessDecision::Allow);
        assert_eq!(evaluate(&open(), None, NONE, "s3:DeleteBucket", None), AccessDecision::Deny);
        let all = PublicAccessBlock {
            block_public_acls: true,
            ignore_public_acls: true,
            block_public_policy: true,
            restrict_public_buckets: true,
        };
        let closed = Rules { block: all, ..open() };
        assert_eq!(evaluate(&closed, None, NONE, "s3:GetObject", Some("a")), AccessDecision::Deny);
        assert_eq!(evaluate(&closed, None, NONE, "s3:ListBucket", None), AccessDecision::Deny);
        let writer = Permissions { write: true, ..NONE };
        assert_eq!(evaluate(&closed, Some("k"), writer, "s3:GetObject", Some("a")), AccessDecision::Allow);
        let public = AccessList::Canned(CannedAcl::PublicRead);
        assert!(!closed.acl_grants(&public, Permission::Read, None));
        assert_eq!(closed.check_acl(&public), Err(AclRefusal::Public));
        assert_eq!(closed.check_acl(&AccessList::PRIVATE), Ok(()));
        let key_grant: AccessList = "grants:READ=k".parse().unwrap();
        assert!(
            closed.acl_grants(&key_grant, Permission::Read, Some("k")),
            "a grant to a specific key is not public"
        );
        assert_eq!(closed.check_acl(&key_grant), Ok(()));
        assert!(!closed.permits_policy(&policy("Allow", "s3:GetObject")));
        let enforced = Rules { acls_disabled: true, ..open() };
        assert_eq!(evaluate(&enforced, None, NONE, "s3:ListBucket", None), AccessDecision::Deny);
        assert_eq!(enforced.check_acl(&AccessList::PRIVATE), Err(AclRefusal::Disabled));
    }
}
