//! The admin endpoints for targets: the named webhooks and remote S3 stores that receive event notifications and replicated
//! objects. No response contains a token, a secret key or the path of a webhook.

mod settings;

use super::buckets::no_such_bucket;
use super::changes::MAX_NAMED_BUCKETS;
use super::{Admin, AdminError, Call};
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Destination, RemoteStore, Replication, Setting as _, Target, Webhook};
use hayloft_gateway_data::control::confirmations::{Confirmations, Item};
use hayloft_gateway_data::trial::{self, Plan, Warnings};
use hayloft_gateway_data::{Control, DomainError, bucket_name};
use hayloft_gateway_http::date;
use hayloft_gateway_jobs::delivery::WebhookClient;
use hayloft_proto::admin::{TargetBucket, TargetInfo, TargetKind, TargetTest, TestTarget};
use serde_json::json;
use settings::{changed_target, format_to_api, new_target};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The existing buckets, and the targets that their settings name.
struct TargetUsage {
    names: BTreeMap<BucketId, String>,
    /// For each target name, the buckets that deliver to that target.
    users: BTreeMap<String, BTreeSet<BucketId>>,
    /// The entries that an operator has confirmed in the review after a gateway's removal. `None` if no review is open.
    confirmed: Option<Arc<Confirmations>>,
}

impl TargetUsage {
    /// Looks up the names of the given buckets and sorts by name. Deleted buckets are left out.
    fn named_buckets<'a>(&self, ids: impl IntoIterator<Item = &'a BucketId>) -> Vec<TargetBucket> {
        let named = ids
            .into_iter()
            .filter_map(|id| Some(TargetBucket { id: *id, name: self.names.get(id)?.clone() }));
        let mut buckets: Vec<TargetBucket> = named.collect();
        buckets.sort_by(|a, b| a.name.cmp(&b.name));
        buckets
    }

    fn users_of(&self, target: &str) -> Vec<TargetBucket> {
        self.named_buckets(self.users.get(target).into_iter().flatten())
    }

    fn info(&self, name: &str, target: &Target) -> TargetInfo {
        let address = target.destination.address();
        let (webhook, store) = match &target.destination {
            Destination::Webhook(webhook) => (Some(webhook), None),
            Destination::Store(store) => (None, Some(store)),
        };
        let (kind, url, arn, certificates) = match &target.destination {
            Destination::Webhook(Webhook { url, ca_certificates, .. }) => {
                (TargetKind::Webhook, url, format!("arn:minio:sqs::{name}:webhook"), ca_certificates)
            }
            Destination::Store(RemoteStore { endpoint, ca_certificates, .. }) => {
                (TargetKind::S3, endpoint, format!("arn:aws:iam:::role/{name}"), ca_certificates)
            }
        };
        TargetInfo {
            name: name.to_owned(),
            kind,
            address: if url.trim_end_matches('/') == address {
                address.to_owned()
            } else {
                format!("{address}/...")
            },
            arn,
            format: webhook.and_then(|webhook| format_to_api(webhook.format)),
            has_token: webhook.is_some_and(|webhook| webhook.token.is_some()),
            alerts: target.alerts,
            region: store.map(|store| store.region.clone()),
            access_key_id: store.map(|store| store.access_key_id.clone()),
            virtual_host: store.is_some_and(|store| store.virtual_host),
            encryption: store.and_then(|store| store.encryption.clone()),
            kms_key_id: store.and_then(|store| store.kms_key_id.clone()),
            storage_class: store.and_then(|store| store.storage_class.clone()),
            has_ca_certificates: certificates.is_some(),
            all_buckets: target.all_buckets,
            buckets: self.named_buckets(&target.buckets),
            used_by: self.users_of(name),
            paused: self
                .confirmed
                .as_ref()
                .is_some_and(|confirmed| !confirmed.covers(&Item::Target(name.to_owned()))),
        }
    }

    /// Refuses to withdraw the target from buckets that use it, unless the request sets `force`. `new` is `None` for a deletion.
    fn check_users(&self, call: &Call, old: &Target, new: Option<&Target>) -> Result<(), AdminError> {
        let name = call.required_param("name")?;
        let loses_access =
            |bucket: &TargetBucket| old.allows(bucket.id) && !new.is_some_and(|new| new.allows(bucket.id));
        let buckets: Vec<String> =
            self.users_of(name).into_iter().filter(loses_access).map(|bucket| bucket.name).collect();
        if buckets.is_empty() || call.flag("force") {
            return Ok(());
        }
        let verb = if new.is_some() { "changed" } else { "removed" };
        let text = format!(
            "target `{name}` was not {verb}, because deliveries from these buckets would stop: {}. Turn their notifications or \
             replication off first, or use --force",
            buckets.join(", ")
        );
        Err(AdminError::conflict("TargetInUse", text))
    }
}

impl Admin {
    async fn usage(&self) -> Result<TargetUsage, DomainError> {
        let control = &self.gateway.control;
        let (buckets, settings) = tokio::try_join!(control.list_buckets(), control.all_settings())?;
        let mut users: BTreeMap<String, BTreeSet<BucketId>> = BTreeMap::new();
        for row in &settings {
            // Treat unparsable settings as having no subscribers, because they cause no deliveries.
            for subscriber in Control::subscribers_of(row).unwrap_or_default() {
                users.entry(subscriber.target).or_default().insert(row.bucket);
            }
        }
        let confirmed = control.unfinished_review().await?.map(|(_, confirmed)| confirmed);
        Ok(TargetUsage {
            names: buckets.iter().map(|row| (row.id, bucket_name(row))).collect(),
            users,
            confirmed,
        })
    }

    async fn target(&self, name: &str) -> Result<Target, AdminError> {
        let missing = || {
            AdminError::not_found(
                "NoSuchTarget",
                format!("there is no target `{name}`: see `hayloft target list`"),
            )
        };
        self.gateway.control.targets().await?.0.remove(name).ok_or_else(missing)
    }

    pub(super) async fn list_targets(&self) -> Result<Vec<TargetInfo>, DomainError> {
        let (targets, usage) = tokio::try_join!(self.gateway.control.targets(), self.usage())?;
        Ok(targets.0.iter().map(|(name, target)| usage.info(name, target)).collect())
    }

    pub(super) async fn target_info(&self, name: &str) -> Result<TargetInfo, AdminError> {
        let target = self.target(name).await?;
        Ok(self.usage().await?.info(name, &target))
    }

    pub(super) async fn create_target(&self, call: &Call) -> Result<TargetInfo, AdminError> {
        let name = call.required_param("name")?;
        Target::check_name(name).map_err(|refusal| AdminError::bad_request(refusal.to_string()))?;
        let target = new_target(call.json()?)?;
        if self.gateway.control.targets().await?.0.contains_key(name) {
            let text = format!("a target named `{name}` already exists: update it, or choose another name");
            return Err(AdminError::conflict("TargetAlreadyExists", text));
        }
        self.store_target(call, None, target).await
    }

    pub(super) async fn update_target(&self, call: &Call) -> Result<TargetInfo, AdminError> {
        let old = self.target(call.required_param("name")?).await?;
        let target = changed_target(&old, call.json()?)?;
        self.store_target(call, Some(&old), target).await
    }

    async fn store_target(
        &self,
        call: &Call,
        old: Option<&Target>,
        mut target: Target,
    ) -> Result<TargetInfo, AdminError> {
        call.caller.authorize_target(&target)?;
        let (name, usage) = (call.required_param("name")?, self.usage().await?);
        let is_new = |id: &BucketId| old.is_none_or(|old| !old.buckets.contains(id));
        if let Some(id) = target.buckets.iter().find(|id| is_new(id) && !usage.names.contains_key(id)) {
            return Err(no_such_bucket(&id.to_string()));
        }
        target.buckets.retain(|id| usage.names.contains_key(id));
        if let Some(old) = old {
            usage.check_users(call, old, Some(&target))?;
        }
        // Creating a client checks the address and the certificates, and sends nothing.
        match &target.destination {
            Destination::Webhook(webhook) => drop(self.webhook_client(webhook)?),
            Destination::Store(store) => drop(self.gateway.overlay.connect(&store.bucket("bucket"))?),
        }
        let info = usage.info(name, &target);
        call.record_details(info.buckets.iter().take(MAX_NAMED_BUCKETS).map(|bucket| bucket.name.clone()));
        self.gateway.control.set_target(name, Some(target)).await?;
        call.record_begun();
        Ok(TargetInfo { paused: self.gateway.control.target_pause(name).await?.is_some(), ..info })
    }

    pub(super) async fn delete_target(&self, call: &Call) -> Result<(), AdminError> {
        let name = call.required_param("name")?;
        let target = self.target(name).await?;
        self.usage().await?.check_users(call, &target, None)?;
        Ok(self.gateway.control.set_target(name, None).await?)
    }

    pub(super) async fn test_target(&self, call: &Call) -> Result<TargetTest, AdminError> {
        let name = call.required_param("name")?;
        let request: TestTarget = call.json_or_default()?;
        match self.target(name).await?.destination {
            Destination::Webhook(_) if request.remote_bucket.is_some() => {
                Err(AdminError::bad_request("this target is a webhook, so it has no buckets"))
            }
            Destination::Webhook(webhook) => self.test_webhook(name, &webhook).await,
            Destination::Store(store) => {
                Ok(self.test_store(&store, &self.probe_plans(name, request).await?).await)
            }
        }
    }

    fn webhook_client(&self, webhook: &Webhook) -> Result<WebhookClient, AdminError> {
        WebhookClient::new(self.membership.cluster().env(), webhook)
            .map_err(|error| AdminError::bad_request(error.to_string()))
    }

    async fn test_webhook(&self, name: &str, webhook: &Webhook) -> Result<TargetTest, AdminError> {
        let text = format!("Test message from Hayloft for the target {name}.");
        // Consumers written for AWS recognize `s3:TestEvent`. Others see an empty `Records` list and ignore the message.
        let json = json!({
            "Service": "Hayloft", "Event": "s3:TestEvent", "Time": date::iso(self.monitor.now_ms()),
            "EventName": "s3:TestEvent", "Records": [], "text": text, "content": text,
        });
        let client = self.webhook_client(webhook)?;
        let (success, message) = match client.post(&json, &text).await {
            Ok(()) => (true, "The webhook accepted a test message.".into()),
            Err(error) => (false, format!("The test message was not delivered: {error:#}")),
        };
        Ok(TargetTest { success, message, warnings: Vec::new() })
    }

    /// Decides which remote buckets and prefixes to test. If the request names no prefixes, they come from the replication rules
    /// of the buckets that use the target.
    async fn probe_plans(&self, target: &str, request: TestTarget) -> Result<Vec<Plan>, AdminError> {
        let TestTarget { remote_bucket, source_bucket_id: source, mut prefixes, deletes } = request;
        if prefixes.is_empty() {
            let mut plans = Vec::new();
            for user in self.usage().await?.users_of(target) {
                let rules = self.gateway.control.read_settings(user.id).await?.get::<Replication>()?;
                plans.extend(rules.map(|rules| Plan::of(user.id, &rules)));
            }
            plans.retain(|plan| {
                remote_bucket.as_ref().is_none_or(|name| {
                    *name == plan.remote_bucket && (source.is_none() || source == plan.source)
                })
            });
            if !plans.is_empty() {
                return Ok(plans);
            }
            prefixes.push(String::new());
        }
        let remote_bucket = remote_bucket.ok_or_else(|| {
            AdminError::bad_request(
                "no bucket is replicated to this store yet: name the bucket to test with --remote-bucket",
            )
        })?;
        prefixes.sort_unstable();
        prefixes.dedup();
        for prefix in &prefixes {
            let rules = Replication::new(target, &remote_bucket, prefix, deletes);
            rules.check().map_err(|refusal| AdminError::bad_request(refusal.to_string()))?;
        }
        Ok(vec![Plan { source, remote_bucket, prefixes, has_deletions: deletes }])
    }

    async fn test_store(&self, store: &RemoteStore, plans: &[Plan]) -> TargetTest {
        let buckets: BTreeSet<&str> = plans.iter().map(|plan| plan.remote_bucket.as_str()).collect();
        let mut warnings = Warnings::new();
        for plan in plans {
            let bucket = &plan.remote_bucket;
            match trial::run(&self.gateway.control, &self.gateway.overlay, store, plan).await {
                Ok(found) if buckets.len() == 1 => warnings.extend(found),
                Ok(found) => warnings.extend(found.iter().map(|warning| format!("{bucket}: {warning}"))),
                Err(error) => {
                    let message = format!("The bucket {bucket} cannot be used: {error}.");
                    return TargetTest { success: false, message, warnings: Vec::from_iter(warnings) };
                }
            }
        }
        let buckets = Vec::from_iter(buckets).join(", ");
        let outcome = if warnings.is_empty() {
            format!("A probe object was written, read and deleted in {buckets}.")
        } else {
            format!("The test of {buckets} passed with warnings.")
        };
        let message =
            format!("{outcome} ACLs, retention, legal holds and SSE-C objects are never replicated.");
        TargetTest { success: true, message, warnings: Vec::from_iter(warnings) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_shown_without_its_secrets_and_without_deleted_buckets() {
        let (live, deleted) = (BucketId([1; 16]), BucketId([2; 16]));
        let usage = TargetUsage {
            names: [(live, "photos".into())].into(),
            users: [("t".into(), [live, deleted].into())].into(),
            confirmed: None,
        };
        for settings in [
            json!({"webhook": "https://a.example/SECRET", "token": "SECRET", "buckets": [live, deleted]}),
            json!({"webhook": "https://a.example?SECRET", "buckets": [live]}),
            json!({"endpoint": "https://a.example", "accessKeyId": "k", "secretAccessKey": "SECRET", "buckets": [live]}),
        ] {
            let info = usage.info("t", &new_target(serde_json::from_value(settings).unwrap()).unwrap());
            assert!(
                info.address.starts_with("https://a.example") && !json!(info).to_string().contains("SECRET"),
                "{info:?}"
            );
            assert_eq!((info.buckets.len(), info.used_by.len()), (1, 1));
        }
    }
}
