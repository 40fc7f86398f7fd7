//! A bucket's default encryption, and the encryption types that it blocks.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

/// Longest id of a KMS key, as in AWS KMS.
const MAX_KMS_KEY_ID: usize = 2048;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketEncryption {
    #[serde(rename = "Rule")]
    pub rules: Vec<EncryptionRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionRule {
    #[serde(rename = "ApplyServerSideEncryptionByDefault", skip_serializing_if = "Option::is_none")]
    pub default: Option<DefaultEncryption>,
    #[serde(rename = "BucketKeyEnabled")]
    pub bucket_key: bool,
    #[serde(rename = "BlockedEncryptionTypes", skip_serializing_if = "Option::is_none")]
    pub blocked: Option<BlockedTypes>,
}

/// The encryption applied to writes that do not request any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DefaultEncryption {
    #[serde(rename = "SSEAlgorithm")]
    pub algorithm: SseAlgorithm,
    /// Empty means unset, which is how Terraform sends it.
    #[serde(rename = "KMSMasterKeyID", default, skip_serializing_if = "String::is_empty")]
    pub key_id: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SseAlgorithm {
    #[serde(rename = "AES256")]
    Aes256,
    #[serde(rename = "aws:kms")]
    Kms,
    /// Two layers of encryption. It is parsed only so that the error can name it.
    #[serde(rename = "aws:kms:dsse")]
    KmsDualLayer,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlockedTypes {
    #[serde(rename = "EncryptionType", default)]
    pub types: Vec<BlockedType>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockedType {
    #[serde(rename = "NONE")]
    Nothing,
    #[serde(rename = "SSE-C")]
    CustomerKeys,
}

impl SseAlgorithm {
    pub const ALL: [Self; 3] = [Self::Aes256, Self::Kms, Self::KmsDualLayer];

    /// The algorithm's name in S3's headers and documents.
    pub fn name(self) -> &'static str {
        match self {
            Self::Aes256 => "AES256",
            Self::Kms => "aws:kms",
            Self::KmsDualLayer => "aws:kms:dsse",
        }
    }
}

impl DefaultEncryption {
    /// Validates an algorithm with its key id, from a setting or from a request's headers.
    pub fn check(&self) -> Result<(), Refusal> {
        if self.algorithm == SseAlgorithm::KmsDualLayer {
            return Err(Refusal::NotSupported("dual-layer encryption (`aws:kms:dsse`)"));
        }
        if self.algorithm != SseAlgorithm::Kms && !self.key_id.is_empty() {
            return Err(Refusal::Argument("A KMS key id requires the algorithm aws:kms.".to_owned()));
        }
        // The id must be a valid header value, because every read returns it in a header.
        if self.key_id.len() > MAX_KMS_KEY_ID || !self.key_id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Refusal::Argument(format!(
                "A KMS key id must have at most {MAX_KMS_KEY_ID} printable ASCII characters, without spaces."
            )));
        }
        Ok(())
    }
}

impl EncryptionRule {
    pub fn algorithm(&self) -> Option<SseAlgorithm> {
        self.default.as_ref().map(|default| default.algorithm)
    }

    /// Whether new objects may not use SSE-C.
    pub fn blocks_customer_keys(&self) -> bool {
        self.blocked.as_ref().is_some_and(|blocked| blocked.types.contains(&BlockedType::CustomerKeys))
    }
}

impl BucketEncryption {
    /// Returns the rule. A valid setting has exactly one.
    pub fn into_rule(self) -> EncryptionRule {
        self.rules.into_iter().next().unwrap_or_default()
    }
}

impl Setting for BucketEncryption {
    const NUMBER: u16 = super::number::ENCRYPTION;
    const NAME: &'static str = "encryption";
    const ELEMENT: &'static str = "ServerSideEncryptionConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        let [rule] = &self.rules[..] else {
            return Err(Refusal::Malformed(format!("expected exactly one rule, found {}", self.rules.len())));
        };
        if *rule == EncryptionRule::default() {
            return Err(Refusal::Malformed("the rule is empty".to_owned()));
        }
        if rule.blocked.as_ref().is_some_and(|blocked| blocked.types.len() > 1) {
            return Err(Refusal::Argument("BlockedEncryptionTypes takes either NONE or SSE-C.".to_owned()));
        }
        rule.default.as_ref().map_or(Ok(()), DefaultEncryption::check)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::setting::Kind;
    use serde_json::{Value, json};

    fn encode(rule: &Value) -> Result<Vec<u8>, Refusal> {
        Kind::named("encryption").unwrap().encode_json(json!({ "Rule": [rule] }).to_string().as_bytes())
    }

    fn by_default(algorithm: &str, key_id: &str) -> Value {
        json!({"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm, "KMSMasterKeyID": key_id}})
    }

    #[test]
    fn encoding_is_stable() {
        let stored = concat!(
            r#"{"Rule":[{"ApplyServerSideEncryptionByDefault":{"SSEAlgorithm":"aws:kms","KMSMasterKeyID":"k"},"#,
            r#""BucketKeyEnabled":true,"BlockedEncryptionTypes":{"EncryptionType":["SSE-C"]}}]}"#
        );
        assert_eq!(Kind::named("encryption").unwrap().encode_json(stored.as_bytes()), Ok(stored.into()));
    }

    #[test]
    fn invalid_rules_are_refused() {
        assert!(matches!(encode(&json!({})), Err(Refusal::Malformed(_))));
        assert!(matches!(encode(&by_default("rot13", "")), Err(Refusal::Malformed(_))));
        assert!(matches!(encode(&by_default("aws:kms:dsse", "")), Err(Refusal::NotSupported(_))));
        let both = json!({"BlockedEncryptionTypes": {"EncryptionType": ["NONE", "SSE-C"]}});
        let long = "k".repeat(MAX_KMS_KEY_ID + 1);
        for rule in
            [by_default("AES256", "k"), by_default("aws:kms", "a\nb"), by_default("aws:kms", &long), both]
        {
            assert!(matches!(encode(&rule), Err(Refusal::Argument(_))), "{rule}");
        }
    }
}
