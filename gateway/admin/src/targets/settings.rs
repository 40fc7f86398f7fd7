//! Builds or updates a target (a webhook or a remote S3 store) from the settings in an admin request.

use crate::AdminError;
use hayloft_common::schema::setting::{self, Destination, RemoteStore, Target, Webhook};
use hayloft_proto::admin::{TargetSettings, WebhookFormat};

const DEFAULT_REGION: &str = "us-east-1";

const FORMATS: [(WebhookFormat, setting::WebhookFormat); 5] = [
    (WebhookFormat::S3, setting::WebhookFormat::S3),
    (WebhookFormat::Text, setting::WebhookFormat::Text),
    (WebhookFormat::Slack, setting::WebhookFormat::Slack),
    (WebhookFormat::Discord, setting::WebhookFormat::Discord),
    (WebhookFormat::Gotify, setting::WebhookFormat::Gotify),
];

pub(super) fn format_to_api(format: setting::WebhookFormat) -> Option<WebhookFormat> {
    FORMATS.into_iter().find(|(_, stored)| *stored == format).map(|(api_format, _)| api_format)
}

pub(super) fn new_target(settings: TargetSettings) -> Result<Target, AdminError> {
    let destination = match (&settings.webhook, &settings.endpoint) {
        (Some(_), None) => Destination::Webhook(Webhook::default()),
        (None, Some(_)) => {
            Destination::Store(RemoteStore { region: DEFAULT_REGION.into(), ..RemoteStore::default() })
        }
        _ => {
            return Err(AdminError::bad_request(
                "a target needs either the URL of a webhook or the endpoint of an S3 store",
            ));
        }
    };
    changed_target(&Target { destination, buckets: [].into(), all_buckets: false, alerts: false }, settings)
}

/// Applies `settings` to a copy of `old`. A change of address must supply the secret again, because the caller could otherwise
/// have the stored secret sent to its own server.
pub(super) fn changed_target(old: &Target, settings: TargetSettings) -> Result<Target, AdminError> {
    let mut target = old.clone();
    let keeps_secret = match &mut target.destination {
        Destination::Webhook(webhook) => {
            change_webhook(webhook, &settings)?;
            settings.token.is_none() && webhook.token.is_some()
        }
        Destination::Store(store) => {
            change_store(store, &settings)?;
            settings.secret_access_key.is_none() && !store.secret_access_key.is_empty()
        }
    };
    target.buckets = settings.buckets.map_or(target.buckets, |buckets| buckets.into_iter().collect());
    target.all_buckets = settings.all_buckets.unwrap_or(target.all_buckets);
    target.alerts = settings.alerts.unwrap_or(target.alerts);
    target.check().map_err(|refusal| AdminError::bad_request(refusal.to_string()))?;
    if keeps_secret && target.destination.address() != old.destination.address() {
        let (secret, options) = match target.destination {
            Destination::Webhook(_) => ("token", "--token-file, or remove it with --no-token"),
            Destination::Store(_) => ("secret key", "--secret-file"),
        };
        return Err(AdminError::bad_request(format!(
            "the target was not changed, because its stored {secret} is never used with a new address: give it again with {options}"
        )));
    }
    Ok(target)
}

/// Updates `field` if the request sets it. An empty string clears the field.
fn set_optional(field: &mut Option<String>, requested: Option<&String>) {
    if let Some(text) = requested {
        *field = Some(text.clone()).filter(|text| !text.is_empty());
    }
}

fn set<T: Clone>(field: &mut T, requested: Option<&T>) {
    if let Some(value) = requested {
        field.clone_from(value);
    }
}

fn change_webhook(webhook: &mut Webhook, settings: &TargetSettings) -> Result<(), AdminError> {
    let TargetSettings { endpoint, region, access_key_id, secret_access_key, virtual_host, .. } = settings;
    if [endpoint, region, access_key_id, secret_access_key].iter().any(|field| field.is_some())
        || virtual_host.is_some()
        || [&settings.encryption, &settings.kms_key_id, &settings.storage_class]
            .iter()
            .any(|field| field.is_some())
    {
        return Err(AdminError::bad_request(
            "this target is a webhook, so it takes no S3 endpoint, region, key, addressing style, encryption or storage class",
        ));
    }
    set(&mut webhook.url, settings.webhook.as_ref());
    set_optional(&mut webhook.token, settings.token.as_ref());
    set_optional(&mut webhook.ca_certificates, settings.ca_certificates.as_ref());
    if let Some((_, format)) =
        FORMATS.into_iter().find(|(api_format, _)| Some(*api_format) == settings.format)
    {
        webhook.format = format;
    }
    Ok(())
}

fn change_store(store: &mut RemoteStore, settings: &TargetSettings) -> Result<(), AdminError> {
    if settings.webhook.is_some() || settings.token.is_some() || settings.format.is_some() {
        return Err(AdminError::bad_request(
            "this target is an S3 store, so it takes no webhook URL, token or format",
        ));
    }
    let is_new_key = settings.access_key_id.as_ref().is_some_and(|id| *id != store.access_key_id);
    if is_new_key && settings.secret_access_key.is_none() {
        return Err(AdminError::bad_request("a new access key id needs its secret key"));
    }
    set(&mut store.endpoint, settings.endpoint.as_ref());
    set(&mut store.region, settings.region.as_ref());
    set(&mut store.access_key_id, settings.access_key_id.as_ref());
    set(&mut store.secret_access_key, settings.secret_access_key.as_ref());
    set(&mut store.virtual_host, settings.virtual_host.as_ref());
    set_optional(&mut store.encryption, settings.encryption.as_ref());
    if !store.uses_kms() {
        store.kms_key_id = None;
    }
    set_optional(&mut store.kms_key_id, settings.kms_key_id.as_ref());
    set_optional(&mut store.storage_class, settings.storage_class.as_ref());
    set_optional(&mut store.ca_certificates, settings.ca_certificates.as_ref());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn settings(json: Value) -> TargetSettings {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn a_stored_token_is_not_reused_for_another_address() {
        let old =
            new_target(settings(json!({"webhook": "https://a.example/x", "token": "t", "alerts": true})))
                .unwrap();
        let change = |json| changed_target(&old, settings(json));
        assert_eq!(change(json!({})).unwrap(), old);
        assert!(change(json!({"webhook": "https://a.example/y"})).unwrap().alerts);
        for url in ["https://b.example/x", "http://a.example/x", "https://a.example:8443/x"] {
            assert!(change(json!({"webhook": url})).unwrap_err().message.contains("give it again"), "{url}");
            assert!(change(json!({"webhook": url, "token": "u"})).is_ok());
            assert!(change(json!({"webhook": url, "token": ""})).is_ok());
        }
    }

    #[test]
    fn a_stored_secret_key_is_not_reused_for_another_endpoint_or_key_id() {
        let store = json!({"endpoint": "https://a.example", "accessKeyId": "k", "secretAccessKey": "s"});
        let old = new_target(settings(store)).unwrap();
        let change = |json| changed_target(&old, settings(json));
        assert!(change(json!({"region": "eu", "accessKeyId": "k", "allBuckets": true})).unwrap().all_buckets);
        assert!(change(json!({"endpoint": "https://b.example", "secretAccessKey": "s"})).is_ok());
        assert!(change(json!({"endpoint": "https://b.example"})).is_err());
        assert!(change(json!({"accessKeyId": "other"})).is_err());
    }

    #[test]
    fn settings_of_the_other_kind_are_refused() {
        for invalid in [
            json!({}),
            json!({"webhook": "https://a.example", "endpoint": "https://a.example"}),
            json!({"webhook": "https://a.example", "region": "eu"}),
            json!({"endpoint": "https://a.example", "accessKeyId": "k", "secretAccessKey": "s", "format": "text"}),
            json!({"endpoint": "https://a.example", "accessKeyId": "k", "secretAccessKey": "s", "alerts": true}),
        ] {
            assert!(new_target(settings(invalid.clone())).is_err(), "{invalid}");
        }
    }
}
