//! Converts bucket settings from the AWS CLI's JSON to the stored format, whose field names are those of S3's XML elements.
//!
//! Documents that are already in the stored format are unchanged. Unknown fields are kept, so that the setting's parser can name them in
//! its error.

use super::Kind;
use crate::policy::Policy;
use serde_json::{Value, json};

/// Fields that the AWS CLI names differently from the XML, in any setting and at any depth.
const RENAMED: [(&str, &str); 18] = [
    ("CORSRules", "CORSRule"),
    ("AllowedOrigins", "AllowedOrigin"),
    ("AllowedMethods", "AllowedMethod"),
    ("AllowedHeaders", "AllowedHeader"),
    ("ExposeHeaders", "ExposeHeader"),
    ("Rules", "Rule"),
    ("Tags", "Tag"),
    ("Transitions", "Transition"),
    ("NoncurrentVersionTransitions", "NoncurrentVersionTransition"),
    ("MFADelete", "MfaDelete"),
    ("QueueConfigurations", "QueueConfiguration"),
    ("TopicConfigurations", "TopicConfiguration"),
    ("LambdaFunctionConfigurations", "CloudFunctionConfiguration"),
    ("QueueArn", "Queue"),
    ("TopicArn", "Topic"),
    ("LambdaFunctionArn", "CloudFunction"),
    ("Events", "Event"),
    ("FilterRules", "FilterRule"),
];

/// Converts a setting to the stored format. `names` are the bucket's global aliases, which a policy's resources may use.
pub fn to_stored_format(kind: &Kind, mut value: Value, names: &[String]) -> Result<Value, String> {
    if kind.name == "policy" {
        return policy(value, names);
    }
    // The `get-` commands wrap some documents in their root element.
    if let Some(fields) = value.as_object_mut().filter(|fields| fields.len() == 1)
        && let Some(inner) = fields.remove(kind.element)
    {
        value = inner;
    }
    if kind.name == "acl" {
        return acl(value);
    }
    if let Some(fields) = value.as_object_mut().filter(|_| kind.name == "lifecycle") {
        // Drop this field of `get-bucket-lifecycle-configuration` output. Its two values are equivalent for transitions to `STANDARD_IA`.
        fields.remove("TransitionDefaultMinimumObjectSize");
    }
    convert_fields(&mut value);
    Ok(value)
}

fn convert_fields(value: &mut Value) {
    let fields = match value {
        Value::Array(items) => return items.iter_mut().for_each(convert_fields),
        Value::Object(fields) => fields,
        _ => return,
    };
    for (aws, stored) in RENAMED {
        if !fields.contains_key(stored)
            && let Some(value) = fields.remove(aws)
        {
            fields.insert(stored.to_owned(), value);
        }
    }
    for (name, value) in fields {
        match (name.as_str(), &*value) {
            ("TagSet", Value::Array(_)) => *value = json!({ "Tag": value.take() }),
            ("RoutingRules", Value::Array(_)) => *value = json!({ "RoutingRule": value.take() }),
            // Only a notification's filter has an object under `Key`.
            ("Filter", filter)
                if filter["Key"].is_object()
                    && filter.as_object().is_some_and(|fields| fields.len() == 1) =>
            {
                *value = json!({ "S3Key": value["Key"].take() });
            }
            ("Tag", Value::Object(_)) => *value = json!([value.take()]),
            // The AWS CLI reads a time without a zone as UTC.
            ("Date", Value::String(date)) if date.ends_with("T00:00:00") => {
                *value = json!(format!("{date}Z"));
            }
            _ => {}
        }
        convert_fields(value);
    }
}

/// Converts a bucket policy, given as a JSON object, as a string, or wrapped in a `Policy` field.
fn policy(value: Value, names: &[String]) -> Result<Value, String> {
    let text = match &value {
        Value::String(text) => text.clone(),
        Value::Object(fields) if fields.contains_key("Bucket") => return Ok(value),
        Value::Object(fields) if fields.len() == 1 && fields.contains_key("Policy") => {
            value["Policy"].as_str().map_or_else(|| value["Policy"].to_string(), str::to_owned)
        }
        document => document.to_string(),
    };
    // The policy's resources may use any one of the bucket's aliases, so find the alias for which it is valid.
    let name = names.iter().find(|name| Policy::parse(text.as_bytes(), name).is_ok()).or(names.first());
    let name = name.ok_or("the bucket has no global name for the policy's resources: add an alias first")?;
    Ok(json!({ "Bucket": name, "Policy": text }))
}

/// Converts the JSON of `put-bucket-acl --access-control-policy` to the stored ACL format.
fn acl(value: Value) -> Result<Value, String> {
    let Some(grants) = value["Grants"].as_array() else { return Ok(value) };
    let mut fields = value.as_object().into_iter().flat_map(|fields| fields.keys());
    if let Some(unknown) = fields.find(|name| !["Grants", "Owner"].contains(&name.as_str())) {
        return Err(format!("unknown field `{unknown}`, expected `Grants` or `Owner`"));
    }
    let convert = |grant: &Value| {
        let grantee = &grant["Grantee"];
        let to = match (grantee["URI"].as_str(), grantee["ID"].as_str()) {
            (Some("http://acs.amazonaws.com/groups/global/AllUsers"), None) => "*",
            (Some("http://acs.amazonaws.com/groups/global/AuthenticatedUsers"), None) => "*keys",
            (None, Some(id)) if value["Owner"]["ID"] == id => "*owner",
            (None, Some(id)) if !id.contains([',', '*']) => id,
            _ => {
                return Err(format!(
                    "the grantee {grantee} is not an access key's ID, AllUsers or AuthenticatedUsers"
                ));
            }
        };
        let permission = grant["Permission"].as_str().filter(|name| !name.contains([',', '=']));
        Ok(format!("{}={to}", permission.ok_or("a grant has no valid `Permission`")?))
    };
    let grants = grants.iter().map(convert).collect::<Result<Vec<_>, String>>()?;
    let list = if grants.is_empty() { "private".to_owned() } else { format!("grants:{}", grants.join(",")) };
    Ok(json!({ "Canned": list }))
}
