//! The settings that stand behind `anonymous` and `protect`.

use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The access level of anonymous requests. The names are those of `mc anonymous set`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Anonymous {
    #[default]
    #[serde(alias = "private")]
    None,
    Download,
    Upload,
    Public,
}

pub(crate) fn anonymous_policy(bucket: &str, anonymous: Anonymous) -> Option<Value> {
    const DOWNLOAD: &[&str] = &["s3:GetObject", "s3:ListBucket"];
    const UPLOAD: &[&str] = &[
        "s3:PutObject",
        "s3:DeleteObject",
        "s3:AbortMultipartUpload",
        "s3:ListMultipartUploadParts",
        "s3:ListBucketMultipartUploads",
    ];
    let actions = match anonymous {
        Anonymous::None => return None,
        Anonymous::Download => [DOWNLOAD, &["s3:GetBucketLocation"]].concat(),
        Anonymous::Upload => [UPLOAD, &["s3:GetBucketLocation"]].concat(),
        Anonymous::Public => [DOWNLOAD, UPLOAD, &["s3:GetBucketLocation"]].concat(),
    };
    let resources = [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")];
    Some(
        json!({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resources}]}),
    )
}

/// The actions that a policy's statements allow to everyone, whatever their conditions.
pub(crate) fn anonymous_actions(policy: &Value) -> BTreeSet<&str> {
    fn as_list(value: &Value) -> &[Value] {
        value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
    }
    let is_everyone =
        |principal: &Value| principal == "*" || as_list(&principal["AWS"]).iter().any(|entry| entry == "*");
    let statements = as_list(&policy["Statement"]).iter();
    statements
        .filter(|statement| statement["Effect"] == "Allow" && is_everyone(&statement["Principal"]))
        .flat_map(|statement| as_list(&statement["Action"]))
        .filter_map(Value::as_str)
        .collect()
}

/// Whether a policy has the statement of [`protection_settings`] that keeps versions from being deleted.
pub(super) fn is_protecting(policy: &Value) -> bool {
    policy["Statement"]
        .as_array()
        .is_some_and(|all| all.iter().any(|statement| statement["Sid"] == "HayloftProtect"))
}

/// The settings under which any change by the bucket's keys can be undone for `days` days.
pub(crate) fn protection_settings(
    name: &str,
    days: u32,
) -> Result<[(&'static str, Value); 4], serde_json::Error> {
    let policy = json!({"Version": "2012-10-17", "Statement": [{
        "Sid": "HayloftProtect",
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:DeleteObjectVersion",
        "Resource": format!("arn:aws:s3:::{name}/*"),
    }, {
        // Deny tag and ACL changes: they modify a version in place and cannot be undone. An upload may still set tags and an ACL, because
        // only uploads have `s3:ObjectCreationOperation`.
        "Sid": "HayloftProtectMetadata",
        "Effect": "Deny",
        "Principal": "*",
        "Action": [
            "s3:PutObjectAcl",
            "s3:PutObjectVersionAcl",
            "s3:PutObjectTagging",
            "s3:PutObjectVersionTagging",
            "s3:DeleteObjectTagging",
            "s3:DeleteObjectVersionTagging",
        ],
        "Resource": format!("arn:aws:s3:::{name}/*"),
        "Condition": {"Null": {"s3:ObjectCreationOperation": "true"}},
    }]});
    let public_access_block = json!({
        "BlockPublicAcls": true,
        "IgnorePublicAcls": true,
        "BlockPublicPolicy": true,
        "RestrictPublicBuckets": true,
    });
    let rule = json!({
        "ID": "protect",
        "Status": "Enabled",
        "Filter": {"Prefix": ""},
        "Expiration": {"ExpiredObjectDeleteMarker": true},
        "NoncurrentVersionExpiration": {"NoncurrentDays": days},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": days},
    });
    Ok([
        ("versioning", json!({"Status": "Enabled"})),
        ("policy", json!({"Bucket": name, "Policy": serde_json::to_string_pretty(&policy)?})),
        ("publicAccessBlock", public_access_block),
        ("lifecycle", json!({"Rule": [rule]})),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::setting::Kind;

    #[test]
    fn protection_settings_pass_validation() {
        for (name, value) in protection_settings("backups", 30).unwrap() {
            let kind = Kind::named(name).expect(name);
            assert!(kind.encode_json(value.to_string().as_bytes()).is_ok(), "{name}");
        }
    }
}
