//! Authorization: the one path by which every request to a bucket is allowed or denied.
//!
//! Each entry point (S3, forms, copy sources, batch deletes, websites, K2V, the console) describes its request as an
//! [`AccessRequest`] and gets a [`Permit`] or an error. Only this module can make a `Permit`, and operations take their
//! bucket and version from it.
//!
//! A denial is the same whether or not the object exists. A signed request is never denied on a cached key or bucket:
//! both are read again first. Anonymous requests are denied from the cache, so that they cannot force quorum reads.

mod decide;
pub mod effective;
mod request;

pub use request::{AccessRequest, Action, Requester};

use hayloft_common::boxed;
use hayloft_common::policy::{ConditionKey, Evaluation, Policy, PolicyQuery, Verdict};
use hayloft_common::schema::setting::{Permission, Snapshot, Snapshots, Tag};
use hayloft_common::schema::{ObjectMetadata, Permissions};
use hayloft_gateway_data::access::AccessDecision;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::limits::CONTROL_REFRESH;
use hayloft_gateway_data::{Bucket, CallerAccess, DomainError, DomainResult, Gateway, Right, VersionName};
use hayloft_gateway_http::{access_log, attribution};
use request::ConditionValues;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

const LIST: Action = Action { name: "s3:ListBucket", right: Right::Read };

/// Why there is no [`Permit`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum NotAuthorized {
    #[error("Access Denied: {} is not allowed", action.name)]
    Denied { bucket: String, action: Action },
    /// The decision could not be made, or the bucket, snapshot or object is missing and the caller is allowed to learn that.
    #[error(transparent)]
    Failed(#[from] DomainError),
}

impl From<NotAuthorized> for DomainError {
    fn from(error: NotAuthorized) -> Self {
        match error {
            NotAuthorized::Denied { bucket, action } => Self::AccessDenied { bucket, action: action.name },
            NotAuthorized::Failed(error) => error,
        }
    }
}

impl AccessRequest {
    fn denied(&self, action: Action) -> NotAuthorized {
        tracing::debug!(action = action.name, bucket = self.bucket, "not allowed");
        NotAuthorized::Denied { bucket: self.bucket.clone(), action }
    }

    /// Explains a denial to the operator. `permissions` are the rights of the caller's key.
    fn note_refusal(&self, action: Action, permissions: Permissions) {
        let (name, bucket) = (action.name, &self.bucket);
        attribution::set_refusal(|| match action.right {
            _ if self.requester.is_anonymous() => format!("{name} on {bucket} needs a key"),
            right if right.is_in(permissions) => format!("a policy does not allow {name} on {bucket}"),
            Right::Read => format!("no read right on {bucket}"),
            Right::Write => format!("no write right on {bucket}"),
            Right::Owner => format!("no owner right on {bucket}, which {name} needs"),
        });
    }
}

/// Proof that a request is allowed.
#[derive(Debug)]
pub struct Permit {
    request: AccessRequest,
    decision: Decision,
    issued: Instant,
}

#[derive(Debug)]
struct Decision {
    access: CallerAccess,
    outcome: AccessDecision,
    /// The snapshot's time, in milliseconds since the epoch.
    snapshot_ms: Option<u64>,
    version: Option<VersionName>,
    existing_tags: Vec<Tag>,
    /// True while only the object's ACL can allow the request and that check has not passed yet.
    awaits_acl: AtomicBool,
}

/// Authorizes a request to an existing bucket, and records that in the access log.
#[boxed]
pub async fn authorize(gateway: &Gateway, mut request: AccessRequest) -> Result<Permit, NotAuthorized> {
    if request.copy_source.is_some() {
        let sources = Box::pin(copy_source_values(gateway, &request)).await?;
        request
            .values
            .extend(sources.into_iter().map(|source| (ConditionKey::Header("x-amz-copy-source"), source)));
    }
    let decision = decide_current(gateway, &request).await;
    access_log::record_access(
        &request.bucket,
        request.object.as_deref(),
        matches!(decision, Err(NotAuthorized::Denied { .. })),
    );
    Ok(Permit { request, decision: decision?, issued: Instant::now() })
}

/// Returns the values of the condition key `s3:x-amz-copy-source`. The source is listed under every alias of its bucket, so that
/// an alias cannot bypass a denial. Each value appears with and without a leading slash, because policies use both spellings.
async fn copy_source_values(
    gateway: &Gateway,
    request: &AccessRequest,
) -> Result<Vec<String>, NotAuthorized> {
    let Some((name, key)) = &request.copy_source else { return Ok(Vec::new()) };
    let source = AccessRequest::new(request.requester.clone(), name, request.action);
    let found = match access(gateway, &source, Lookup::Cached).await {
        Err(NotAuthorized::Failed(_)) if !source.requester.is_anonymous() => {
            access(gateway, &source, Lookup::Fresh).await
        }
        found => found,
    };
    let aliases = match &found {
        Ok(access) => decide::bucket_aliases(access, request).collect(),
        // Ignore these errors here. They are reported later, when the read of the source is authorized.
        Err(NotAuthorized::Denied { .. } | NotAuthorized::Failed(DomainError::NoSuchBucket { .. })) => {
            Vec::new()
        }
        Err(error) => return Err(error.clone()),
    };
    let names = aliases.into_iter().chain([&source.bucket]);
    Ok(names.flat_map(|name| [format!("{name}/{key}"), format!("/{name}/{key}")]).collect())
}

/// Authorizes one entry of a batch, reusing the bucket that [`admit`] looked up.
pub async fn authorize_in(
    gateway: &Gateway,
    admitted: &Admitted,
    request: AccessRequest,
) -> Result<Permit, NotAuthorized> {
    // Yield, so that a batch does not starve other requests.
    tokio::task::consume_budget().await;
    let decision = decide(gateway, admitted.0.clone(), &request).await;
    if let Err(NotAuthorized::Denied { action, .. }) = &decision {
        request.note_refusal(*action, admitted.0.permissions);
        attribution::set_partly_refused();
    }
    Ok(Permit { request, decision: decision?, issued: Instant::now() })
}

/// Authorizes ListBuckets or CreateBucket. No bucket policy applies: only a session policy can deny them.
pub fn authorize_without_bucket(request: &AccessRequest) -> Result<(), NotAuthorized> {
    let values = ConditionValues { request, version: None, existing_tags: &[], assumed: None };
    let evaluation = Evaluation::new(&values, request.max_steps);
    let is_allowed = |action: &&Action| {
        let query = PolicyQuery { key: request.requester.key_id(), action: action.name, object: None };
        let allows =
            |policy: &Policy| policy.evaluate(&request.bucket, &query, &evaluation) == Verdict::Allowed;
        query.key.is_some() && decide::session_policy(request).is_none_or(allows)
    };
    let mut actions = std::iter::once(&request.action).chain(&request.extra_actions);
    actions.find(|action| !is_allowed(action)).map_or(Ok(()), |action| Err(request.denied(*action)))
}

/// The bucket of a request that passed the pre-check in [`admit`]. Unlike a [`Permit`], this grants no access.
#[derive(Debug)]
pub struct Admitted(CallerAccess);

impl Admitted {
    pub fn access(&self) -> &CallerAccess {
        &self.0
    }
}

/// Denies a request before its body is read, unless its action or one of `alternatives` could be allowed with some body.
#[boxed]
pub async fn admit(
    gateway: &Gateway,
    request: &AccessRequest,
    alternatives: &[Action],
) -> Result<Admitted, NotAuthorized> {
    let access = match access(gateway, request, Lookup::Cached).await {
        Ok(access) if request.action.right.is_in(access.permissions) => access,
        cached if request.requester.is_anonymous() => cached?,
        _ => access(gateway, request, Lookup::Fresh).await?,
    };
    attribution::set_bucket(access.bucket.id());
    let mut actions = std::iter::once(&request.action).chain(alternatives);
    if actions.any(|action| decide::could_allow(&access, request, *action)) {
        Ok(Admitted(access))
    } else {
        request.note_refusal(request.action, access.permissions);
        Err(request.denied(request.action))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    Cached,
    Fresh,
}

async fn access(
    gateway: &Gateway,
    request: &AccessRequest,
    lookup: Lookup,
) -> Result<CallerAccess, NotAuthorized> {
    let requester = &request.requester;
    let key = requester.caller.key.as_deref().map(|key| &key.id);
    match gateway.control.bucket_access(key, &request.bucket, lookup == Lookup::Fresh).await {
        Ok(access) if requester.is_operator() => Ok(CallerAccess { permissions: Permissions::ALL, ..access }),
        Err(DomainError::NoSuchBucket { .. }) if requester.is_anonymous() => {
            Err(request.denied(request.action))
        }
        Ok(access) if requester.is_anonymous() => {
            let is_paused =
                gateway.control.is_paused_for_clients(|| Item::Access(access.bucket.id())).await?;
            if is_paused { Err(request.denied(request.action)) } else { Ok(access) }
        }
        found => Ok(found?),
    }
}

async fn decide_current(gateway: &Gateway, request: &AccessRequest) -> Result<Decision, NotAuthorized> {
    let mut lookup = Lookup::Cached;
    loop {
        let (found, decided) = match access(gateway, request, lookup).await {
            Ok(access) => {
                (Some((access.bucket.id(), access.permissions)), decide(gateway, access, request).await)
            }
            Err(error) => (None, Err(error)),
        };
        let may_be_stale = match &decided {
            Ok(decision) => decision.outcome == AccessDecision::CheckObjectAcl,
            Err(NotAuthorized::Denied { .. }) => true,
            Err(NotAuthorized::Failed(error)) => {
                matches!(error, DomainError::NoSuchBucket { .. } | DomainError::NoSuchKeyId { .. })
            }
        };
        if !may_be_stale || lookup == Lookup::Fresh || request.requester.is_anonymous() {
            if let Some((bucket, permissions)) = found {
                attribution::set_bucket(bucket);
                if let Err(NotAuthorized::Denied { action, .. }) = &decided {
                    request.note_refusal(*action, permissions);
                }
            }
            return decided;
        }
        lookup = Lookup::Fresh;
    }
}

async fn decide(
    gateway: &Gateway,
    access: CallerAccess,
    request: &AccessRequest,
) -> Result<Decision, NotAuthorized> {
    let mut decision = Decision {
        access,
        outcome: AccessDecision::Deny,
        snapshot_ms: None,
        version: request.version,
        existing_tags: Vec::new(),
        awaits_acl: AtomicBool::new(false),
    };
    // A missing resource is reported only after the decision, and only to callers who are allowed to learn that it is missing.
    let mut found = Ok(());
    if request.snapshot.is_some() || decision.needs_tags(request) {
        if !decide::could_allow(&decision.access, request, request.action) {
            return Err(request.denied(request.action));
        }
        found = Box::pin(decision.read_stored_values(gateway, request)).await;
    }
    let values = decision.values(request);
    decision.outcome =
        decide::all_actions(&decision.access, values).map_err(|action| request.denied(action))?;
    if decision.outcome == AccessDecision::CheckObjectAcl {
        *decision.awaits_acl.get_mut() = true;
        if found.is_ok() {
            found = Box::pin(decision.read_acl(gateway, request)).await;
        }
    }
    match found {
        Ok(()) => Ok(decision),
        Err(error) if decision.conceals(request, &error) => Err(request.denied(request.action)),
        Err(error) => Err(error.into()),
    }
}

impl Decision {
    fn values<'a>(&'a self, request: &'a AccessRequest) -> ConditionValues<'a> {
        ConditionValues { request, version: self.version, existing_tags: &self.existing_tags, assumed: None }
    }

    /// Whether a policy has a condition on the object's tags. As in S3, existing tags are ignored for a write that replaces the object.
    fn needs_tags(&self, request: &AccessRequest) -> bool {
        (self.access.rules.uses_object_tags()
            || decide::session_policy(request).is_some_and(Policy::needs_object_tags))
            && request.object.is_some()
            && request.action.name != "s3:PutObject"
    }

    /// Resolves the snapshot to a version, and reads that version's tags if a policy asks for them.
    async fn read_stored_values(&mut self, gateway: &Gateway, request: &AccessRequest) -> DomainResult<()> {
        let bucket = self.access.bucket.clone();
        if let Some(name) = &request.snapshot {
            let snapshots = gateway.control.setting::<Snapshots>(&bucket).await?;
            let at_ms = snapshots.as_ref().and_then(|config| config.named(name)).map(Snapshot::at_ms);
            let at_ms =
                at_ms.ok_or_else(|| DomainError::NoSuchBucket { name: format!("{}@{name}", bucket.name) })?;
            self.snapshot_ms = Some(at_ms);
            if let (Some(key), None) = (&request.object, self.version) {
                self.version = Some(gateway.objects.version_at(&bucket, key, at_ms).await?);
            }
        }
        let Some(key) = request.object.as_deref().filter(|_| self.needs_tags(request)) else { return Ok(()) };
        // A migration origin does not return tags on a read, so copy the object locally first. Skip the copy if only
        // the object's ACL could authorize this caller.
        let query =
            PolicyQuery { key: request.requester.key_id(), action: request.action.name, object: None };
        if request.action.right.is_in(self.access.permissions) || self.access.rules.policy_could_allow(&query)
        {
            gateway.overlay.copy_up(&bucket, key).await?;
        } else if gateway.overlay.is_only_in_origin(&bucket, key).await? {
            return Ok(());
        }
        match gateway.objects.head_version(&bucket, key, self.version, None).await {
            Ok(head) => self.existing_tags = head.metadata().tags().tags,
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Checks the object's ACL, unless the operation does so itself. An object that exists only in the migration origin is denied,
    /// so that a caller with no rights on the bucket cannot cause requests to the origin.
    async fn read_acl(&self, gateway: &Gateway, request: &AccessRequest) -> DomainResult<()> {
        let (bucket, key) = (&self.access.bucket, request.object.as_deref().unwrap_or_default());
        let denied = || request.denied(request.action).into();
        if gateway.overlay.is_only_in_origin(bucket, key).await? {
            return Err(denied());
        }
        if request.checks_object {
            return Ok(());
        }
        let head = gateway.objects.head_version(bucket, key, self.version, None).await?;
        if self.allows_object(request, head.metadata()) { Ok(()) } else { Err(denied()) }
    }

    fn allows_object(&self, request: &AccessRequest, metadata: &ObjectMetadata) -> bool {
        let is_allowed = self.would_allow_object(request, metadata);
        self.awaits_acl.store(!is_allowed, Ordering::Relaxed);
        is_allowed
    }

    fn would_allow_object(&self, request: &AccessRequest, metadata: &ObjectMetadata) -> bool {
        let outcome = if self.needs_tags(request) {
            let existing_tags = &metadata.tags().tags;
            decide::all_actions(&self.access, ConditionValues { existing_tags, ..self.values(request) })
                .unwrap_or(AccessDecision::Deny)
        } else {
            self.outcome
        };
        let permission = match request.action.name {
            "s3:GetObjectAcl" | "s3:GetObjectVersionAcl" => Permission::ReadAcp,
            "s3:PutObjectAcl" | "s3:PutObjectVersionAcl" => Permission::WriteAcp,
            _ => Permission::Read,
        };
        match outcome {
            AccessDecision::CheckObjectAcl => {
                self.access.rules.acl_grants(&metadata.acl(), permission, request.requester.key_id())
            }
            outcome => outcome != AccessDecision::Deny,
        }
    }

    /// Whether the caller may learn that an object is missing: as in S3, only callers who may list it.
    fn reveals_absence(&self, request: &AccessRequest) -> bool {
        let prefix = request.object.as_deref().unwrap_or_default();
        let values =
            ConditionValues { assumed: Some((&ConditionKey::Prefix, prefix)), ..self.values(request) };
        decide::allows(&self.access, values, LIST, None)
    }

    fn conceals(&self, request: &AccessRequest, error: &DomainError) -> bool {
        match error {
            DomainError::NoSuchKey { .. } => !self.reveals_absence(request),
            error if is_missing(error) => {
                self.outcome == AccessDecision::CheckObjectAcl || !self.reveals_absence(request)
            }
            DomainError::NoSuchBucket { .. } => self.outcome == AccessDecision::CheckObjectAcl,
            DomainError::AccessDenied { .. } => true,
            _ => false,
        }
    }
}

fn is_missing(error: &DomainError) -> bool {
    matches!(
        error,
        DomainError::NoSuchKey { .. } | DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. }
    )
}

impl Permit {
    pub fn request(&self) -> &AccessRequest {
        &self.request
    }

    pub fn access(&self) -> &CallerAccess {
        &self.decision.access
    }

    pub fn bucket(&self) -> &Arc<Bucket> {
        &self.decision.access.bucket
    }

    /// The version that was authorized: the one that the request names, or the snapshot's.
    pub fn version(&self) -> Option<VersionName> {
        self.decision.version
    }

    /// The time of the snapshot that is read, in milliseconds since the epoch.
    pub fn snapshot_ms(&self) -> Option<u64> {
        self.decision.snapshot_ms
    }

    /// Whether the write is allowed only if no object exists under its key.
    pub fn is_create_only(&self) -> bool {
        self.decision.outcome == AccessDecision::AllowCreateOnly
    }

    /// Whether the caller may also perform `action` on the same resource. For optional parts of an operation.
    pub fn allows(&self, action: Action) -> bool {
        let values = self.decision.values(&self.request);
        decide::allows(self.access(), values, action, self.request.object.as_deref())
    }

    /// Checks the object that the operation has read, by its metadata. Its ACL and tags may differ from those at
    /// the time of the decision.
    pub fn check_object(&self, metadata: &ObjectMetadata) -> Result<(), NotAuthorized> {
        if self.decision.allows_object(&self.request, metadata) { Ok(()) } else { Err(self.denied()) }
    }

    /// Whether [`Permit::check_object`] would succeed. It settles nothing, so `metadata` may be stale.
    pub fn would_allow(&self, metadata: &ObjectMetadata) -> bool {
        self.decision.would_allow_object(&self.request, metadata)
    }

    /// Whether the permit still depends on [`Permit::check_object`]. While it does, no result may reach the caller.
    pub fn needs_object_check(&self) -> bool {
        self.decision.awaits_acl.load(Ordering::Relaxed)
    }

    /// Whether the caller may learn that the object is missing.
    pub fn reveals_absence(&self) -> bool {
        self.decision.reveals_absence(&self.request)
    }

    /// The denial of this request, for results that the caller must not see.
    pub fn denied(&self) -> NotAuthorized {
        self.request.note_refusal(self.request.action, self.access().permissions);
        self.request.denied(self.request.action)
    }

    /// Authorizes again if permissions may have changed. Called between receiving a body and committing it, because the client controls how
    /// long the upload takes.
    #[boxed]
    pub async fn confirm(&self, gateway: &Gateway) -> Result<(), NotAuthorized> {
        if self.issued.elapsed() < CONTROL_REFRESH {
            return Ok(());
        }
        let current = match Box::pin(decide_current(gateway, &self.request)).await {
            Err(NotAuthorized::Failed(DomainError::NoSuchKeyId { .. })) => return Err(self.denied()),
            decided => decided?,
        };
        let is_same_bucket = current.access.bucket.id() == self.bucket().id();
        if is_same_bucket && (current.outcome != AccessDecision::AllowCreateOnly || self.is_create_only()) {
            Ok(())
        } else {
            Err(self.denied())
        }
    }
}
