//! Condition keys: the properties of a request that a policy can test.

use std::fmt;

macro_rules! condition_keys {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum ConditionKey {
            $($(#[$doc])* $variant,)*
            /// A header of the request, by its name in lower case.
            Header(&'static str),
            /// A tag that the object has, by its key.
            ExistingObjectTag(String),
            /// A tag that the request gives to the object, by its key.
            RequestObjectTag(String),
        }

        const CONDITION_KEYS: &[(&str, ConditionKey)] = &[$(($name, ConditionKey::$variant),)*];
    };
}

condition_keys! {
    /// The caller's address.
    SourceIp "aws:SourceIp",
    /// `true` over TLS.
    SecureTransport "aws:SecureTransport",
    Referer "aws:Referer",
    UserAgent "aws:UserAgent",
    CurrentTime "aws:CurrentTime",
    /// The current time in seconds since the epoch.
    EpochTime "aws:EpochTime",
    /// The access key's name.
    Username "aws:username",
    /// The access key's id.
    UserId "aws:userid",
    PrincipalArn "aws:PrincipalArn",
    PrincipalAccount "aws:PrincipalAccount",
    ResourceAccount "aws:ResourceAccount",
    S3ResourceAccount "s3:ResourceAccount",
    /// `1.2` or `1.3`, if the client's TLS connection ends at the gateway.
    TlsVersion "s3:TlsVersion",
    /// `User` or `Anonymous`.
    PrincipalType "aws:PrincipalType",
    /// `REST-HEADER`, `REST-QUERY-STRING` or `POST`.
    AuthType "s3:authType",
    SignatureVersion "s3:signatureversion",
    /// Milliseconds since a presigned URL was signed.
    SignatureAge "s3:signatureAge",
    Prefix "s3:prefix",
    Delimiter "s3:delimiter",
    MaxKeys "s3:max-keys",
    VersionId "s3:versionid",
    RequestObjectTagKeys "s3:RequestObjectTagKeys",
    /// `true` for a request that creates an object, `false` for an earlier step such as uploading a part.
    ObjectCreationOperation "s3:ObjectCreationOperation",
    LockMode "s3:object-lock-mode",
    LockRetainUntilDate "s3:object-lock-retain-until-date",
    LockRemainingRetentionDays "s3:object-lock-remaining-retention-days",
    LockLegalHold "s3:object-lock-legal-hold",
}

/// Headers that have a condition key, which is `s3:` followed by the header name.
const HEADERS: &[&str] = &[
    "if-match",
    "if-none-match",
    "x-amz-acl",
    "x-amz-content-sha256",
    "x-amz-copy-source",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    "x-amz-metadata-directive",
    "x-amz-object-ownership",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
    "x-amz-website-redirect-location",
];

impl ConditionKey {
    /// Looks up a condition key by name, ignoring case. A tag key within the name stays case-sensitive.
    pub(super) fn find(name: &str) -> Option<Self> {
        if let Some((family, tag)) = name.split_once('/') {
            return match family.to_ascii_lowercase().as_str() {
                "s3:existingobjecttag" => Some(Self::ExistingObjectTag(tag.to_owned())),
                "s3:requestobjecttag" => Some(Self::RequestObjectTag(tag.to_owned())),
                _ => None,
            };
        }
        if let Some((_, key)) = CONDITION_KEYS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            return Some(key.clone());
        }
        let header = name.get(..3).filter(|start| start.eq_ignore_ascii_case("s3:")).and(name.get(3..))?;
        HEADERS.iter().find(|known| known.eq_ignore_ascii_case(header)).map(|header| Self::Header(header))
    }
}

impl fmt::Display for ConditionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "s3:{name}"),
            Self::ExistingObjectTag(tag) => write!(f, "s3:ExistingObjectTag/{tag}"),
            Self::RequestObjectTag(tag) => write!(f, "s3:RequestObjectTag/{tag}"),
            other => {
                f.write_str(CONDITION_KEYS.iter().find(|(_, key)| key == other).map_or("", |(name, _)| name))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_lookup_ignores_case_and_display_is_canonical() {
        for (input, name) in [
            ("aws:sourceip", "aws:SourceIp"),
            ("S3:Prefix", "s3:prefix"),
            ("s3:X-Amz-Acl", "s3:x-amz-acl"),
            ("s3:existingobjecttag/Team a", "s3:ExistingObjectTag/Team a"),
        ] {
            assert_eq!(ConditionKey::find(input).unwrap().to_string(), name);
        }
        for unknown in ["aws:SourceVpc", "s3:x-amz-of-later-years", "aws:RequestTag/a", "prefix", "é", "s3é"]
        {
            assert_eq!(ConditionKey::find(unknown), None, "{unknown}");
        }
    }
}
