//! A bucket's *origin*: the bucket in another S3 store from which it is being migrated. The setting holds a secret key, so it has its
//! own admin endpoints and is not shown with the other settings.
//!
//! Optional fields are stored only when they are set.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};
use std::fmt;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Origin {
    /// The address of an S3 store: `https://example.org:9000`.
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    /// Set only for temporary credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
    /// The bucket is named in the host name instead of the path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_host: bool,
    /// PEM certificates that are trusted instead of the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// The `x-amz-server-side-encryption` header for uploads. This field and the next two are set only when the struct describes a
    /// replication target. They are not stored, because a migration never uploads to its origin.
    #[serde(skip)]
    pub encryption: Option<String>,
    #[serde(skip)]
    pub kms_key_id: Option<String>,
    #[serde(skip)]
    pub storage_class: Option<String>,
    /// Whether all objects have been copied from the origin.
    #[serde(default)]
    pub is_filled: bool,
    /// The origin was removed, and its delete markers and records are being cleaned up.
    #[serde(default, rename = "IsLeft")]
    pub is_detached: bool,
}

/// Size limit of the session token and of the CA bundle. The setting must stay small: gateways reload it every second while the bucket is in use.
const MAX_TEXT: usize = 32 << 10;

impl fmt::Debug for Origin {
    /// Omits the credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Origin")
            .field("endpoint", &self.endpoint)
            .field("bucket", &self.bucket)
            .finish_non_exhaustive()
    }
}

impl Setting for Origin {
    const NUMBER: u16 = super::number::ORIGIN;
    const NAME: &'static str = "origin";
    const ELEMENT: &'static str = "Origin";

    fn check(&self) -> Result<(), Refusal> {
        let invalid = |text: &str| Err(Refusal::Argument(text.to_owned()));
        if !self.endpoint.contains("://") {
            return invalid(&format!("`{}` is not a URL: write https://HOST", self.endpoint));
        }
        if self.bucket.is_empty() {
            return invalid("the origin's bucket name is missing");
        }
        if self.access_key_id.is_empty() || self.secret_access_key.is_empty() {
            return invalid("the origin's access key is missing");
        }
        if self.session_token.iter().chain(&self.ca_certificates).any(|text| text.len() > MAX_TEXT) {
            return invalid(
                "the session token and the CA certificates may have 32 KiB each: give only the store's own CA",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_is_validated_stays_compatible_and_redacts_its_secret() {
        let origin = Origin {
            endpoint: "https://old.example.org".into(),
            region: "us-east-1".into(),
            bucket: "b".into(),
            access_key_id: "k".into(),
            secret_access_key: "hidden".into(),
            ..Origin::default()
        };
        assert_eq!(origin.check(), Ok(()));
        let release_0_2_json = r#"{"Endpoint":"https://old.example.org","Region":"us-east-1","Bucket":"b","AccessKeyId":"k","SecretAccessKey":"hidden","IsFilled":false,"IsLeft":false}"#;
        assert_eq!(serde_json::to_string(&origin).unwrap(), release_0_2_json);
        assert!(!format!("{origin:?}").contains("hidden"));
        assert!(Origin { endpoint: "old.example.org".into(), ..origin.clone() }.check().is_err());
        assert!(Origin { bucket: String::new(), ..origin }.check().is_err());
    }
}
