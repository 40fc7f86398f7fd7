//! Tests of parsing and evaluating realistic policies.

use super::*;

const ANNA: &str = "HK0123456789abcdef01234567";

/// A request context: the source address, whether TLS is used, and the listing prefix.
struct RequestContext<'a>(&'a str, bool, Option<&'a str>);

impl PolicyContext for RequestContext<'_> {
    fn values(&self, key: &ConditionKey) -> Vec<String> {
        match key {
            ConditionKey::SourceIp => vec![self.0.to_owned()],
            ConditionKey::SecureTransport => vec![self.1.to_string()],
            ConditionKey::Prefix => self.2.map(str::to_owned).into_iter().collect(),
            ConditionKey::Username => vec!["anna".to_owned()],
            _ => Vec::new(),
        }
    }
}

const DEFAULT_CONTEXT: RequestContext<'static> = RequestContext("192.0.2.7", true, None);

fn policy(statements: &str) -> Policy {
    let text = format!(r#"{{"Version": "2012-10-17", "Statement": {statements}}}"#);
    Policy::parse(text.as_bytes(), "photos").unwrap()
}

fn decide(policy: &Policy, key: Option<&str>, action: &str, object: Option<&str>) -> Verdict {
    policy.decide(&PolicyQuery { key, action, object }, &DEFAULT_CONTEXT)
}

#[test]
fn a_published_folder() {
    let policy = policy(
        r#"[{"Sid": "Web", "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
             "Resource": "arn:aws:s3:::photos/public/*"}]"#,
    );
    assert_eq!(decide(&policy, None, "s3:GetObject", Some("public/a.jpg")), Verdict::Allowed);
    assert_eq!(decide(&policy, Some(ANNA), "s3:GetObject", Some("public/a.jpg")), Verdict::Allowed);
    for (action, object) in [
        ("s3:GetObject", Some("private/a.jpg")),
        ("s3:GetObjectVersion", Some("public/a.jpg")),
        ("s3:PutObject", Some("public/a.jpg")),
        ("s3:ListBucket", None),
    ] {
        assert_eq!(decide(&policy, None, action, object), Verdict::NoMatch, "{action} {object:?}");
    }
    assert!(policy.is_public());
}

#[test]
fn explicit_deny_overrides_any_allow() {
    let policy = policy(&format!(
        r#"[{{"Effect": "Allow", "Principal": {{"AWS": ["{ANNA}"]}}, "Action": ["s3:*"],
              "Resource": ["arn:aws:s3:::photos", "arn:aws:s3:::photos/*"]}},
            {{"Effect": "Deny", "Principal": "*", "NotAction": "s3:GetObject", "Resource": "arn:aws:s3:::photos/2026/*"}},
            {{"Effect": "Deny", "Principal": {{"AWS": "*"}}, "Action": "s3:*", "Resource": "*",
              "Condition": {{"Bool": {{"aws:SecureTransport": false}}}}}}]"#
    ));
    assert_eq!(decide(&policy, Some(ANNA), "s3:ListBucket", None), Verdict::Allowed);
    assert_eq!(decide(&policy, Some(ANNA), "s3:DeleteObject", Some("2025/a")), Verdict::Allowed);
    assert_eq!(decide(&policy, Some(ANNA), "s3:DeleteObject", Some("2026/a")), Verdict::Denied);
    assert_eq!(decide(&policy, Some(ANNA), "s3:GetObject", Some("2026/a")), Verdict::Allowed);
    assert_eq!(decide(&policy, None, "s3:GetObject", Some("2025/a")), Verdict::NoMatch);
    let query = PolicyQuery { key: Some(ANNA), action: "s3:GetObject", object: Some("2025/a") };
    assert_eq!(policy.decide(&query, &RequestContext("192.0.2.7", false, None)), Verdict::Denied);
    assert!(!policy.is_public());
    assert_eq!(policy.keys().collect::<Vec<_>>(), [ANNA]);
}

#[test]
fn conditions_and_variables_use_the_request_context() {
    let policy = policy(
        r#"[{"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::photos",
             "Condition": {"StringLike": {"s3:prefix": ["home/${aws:username}/*", "shared/*"]},
                           "IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}},
            {"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject",
             "Resource": "arn:aws:s3:::photos/home/${aws:username}/*",
             "Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}}]"#,
    );
    let list = PolicyQuery { key: None, action: "s3:ListBucket", object: None };
    for (context, expected) in [
        (RequestContext("192.0.2.7", true, Some("home/anna/a")), Verdict::Allowed),
        (RequestContext("192.0.2.7", true, Some("home/bert/a")), Verdict::NoMatch),
        (RequestContext("192.0.3.7", true, Some("home/anna/a")), Verdict::NoMatch),
        (RequestContext("192.0.2.7", true, None), Verdict::NoMatch),
    ] {
        assert_eq!(policy.decide(&list, &context), expected, "{:?}", context.2);
    }
    assert_eq!(decide(&policy, None, "s3:PutObject", Some("home/anna/a")), Verdict::Allowed);
    assert_eq!(decide(&policy, None, "s3:PutObject", Some("home/bert/a")), Verdict::NoMatch);
    assert!(!policy.is_public(), "a policy limited to specific addresses is not public");
}

#[test]
fn a_policy_for_all_but_one_key() {
    let policy = policy(&format!(
        r#"{{"Effect": "Deny", "NotPrincipal": {{"AWS": "{}"}}, "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::photos/*"}}"#,
        arn_of_key(ANNA)
    ));
    assert_eq!(decide(&policy, Some(ANNA), "s3:DeleteObject", Some("a")), Verdict::NoMatch);
    assert_eq!(decide(&policy, Some("HKother"), "s3:DeleteObject", Some("a")), Verdict::Denied);
    assert_eq!(decide(&policy, None, "s3:DeleteObject", Some("a")), Verdict::Denied);
}

#[test]
fn ambiguous_or_invalid_policies_are_rejected_with_their_path() {
    let good = r#""Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*""#;
    let in_statement = [
        (r#""Effect": "allow""#, "Statement[0].Effect: must be `Allow` or `Deny`"),
        (r#""Principal": "anna""#, "Statement[0].Principal: must be `\"*\"` or"),
        (
            r#""Principal": {"Service": "a"}"#,
            "Statement[0].Principal.Service: only access keys are supported",
        ),
        (
            r#""Principal": {"AWS": "123456789012"}"#,
            "Statement[0].Principal.AWS: `123456789012` is not an access key",
        ),
        (
            r#""Principal": {"AWS": "arn:aws:iam::1:root"}"#,
            "Statement[0].Principal.AWS: `arn:aws:iam::1:root` is no",
        ),
        (r#""Principal": {"AWS": []}"#, "Statement[0].Principal: at least one principal is required"),
        (r#""Action": "s3:GetObjekt""#, "Statement[0].Action: S3 has no action `s3:GetObjekt`"),
        (r#""Action": "s3:ListBucket""#, "Statement[0].Resource: an action applies to none"),
        (r#""Resource": "arn:aws:s3:::photos""#, "Statement[0].Resource: an action applies to none"),
        (r#""Resource": "arn:aws:s3:::videos/*""#, "is not in the bucket `photos`"),
        (r#""Resource": "photos/*""#, "is not an S3 resource"),
        (
            r#""Condition": {"Bool": {"aws:MultiFactorAuthPresent": "true"}}"#,
            "Condition.Bool.aws:MultiFactorAuthPresent",
        ),
        (r#""Condition": []"#, "Statement[0].Condition: must be a JSON object"),
        (r#""NotAction": "s3:GetObject""#, "Statement[0].Action: cannot be combined with `NotAction`"),
        (r#""Until": "tomorrow""#, "Statement[0]: `Until` is not a supported element"),
    ];
    for (part, error) in in_statement {
        let name = part.split(':').next().unwrap();
        let other_fields: Vec<&str> = good.split(", ").filter(|other| !other.starts_with(name)).collect();
        let text =
            format!(r#"{{"Version": "2012-10-17", "Statement": [{{{}, {part}}}]}}"#, other_fields.join(", "));
        let found = Policy::parse(text.as_bytes(), "photos").unwrap_err().to_string();
        assert!(found.contains(error), "{part}: {found}");
    }
    for (text, error) in [
        (
            format!(r#"{{"Version": "2012-10-17", "Statement": [{{{good}, {good}}}]}}"#),
            "`Effect` is given twice",
        ),
        (format!(r#"{{"Version": "2012", "Statement": [{{{good}}}]}}"#), "Version: `2012` is not supported"),
        (r#"{"Version": "2012-10-17", "Statement": []}"#.to_owned(), "Statement: is empty"),
        (r#"{"Version": "2012-10-17"}"#.to_owned(), "Statement: is missing"),
        ("[]".to_owned(), "the policy: must be a JSON object"),
        ("{".to_owned(), "the policy: invalid JSON"),
        (" ".repeat(MAX_POLICY + 1), "longer than 20480 bytes"),
    ] {
        let found = Policy::parse(text.as_bytes(), "photos").unwrap_err().to_string();
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn byte_order_mark_and_crlf_are_accepted() {
    let text = "\u{feff}{\r\n\"Statement\": {\"Effect\": \"Allow\", \"Principal\": \"*\", \"Action\": \"s3:GetObject\",\r\n\
                \"Resource\": \"arn:aws:s3:::photos/*\"}}\r\n";
    assert!(Policy::parse(text.as_bytes(), "photos").unwrap().is_public());
}

/// The policy is of the kind that a data lake catalog attaches to the temporary credentials for one table.
#[test]
fn session_policy_restricts_the_caller() {
    let text = br#"{"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Action": ["s3:GetObject", "s3:GetObjectVersion"], "Resource": "arn:aws:s3:::lake/t1/*"},
        {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::lake",
         "Condition": {"StringLike": {"s3:prefix": "t1/*"}}},
        {"Effect": "Allow", "Action": ["kms:Decrypt"], "Resource": "arn:aws:kms:eu-west-1:1:key/a"}]}"#;
    let policy = Policy::parse_session(text).unwrap();
    let evaluate = |bucket, action, object| {
        policy.evaluate_session(bucket, &PolicyQuery { key: Some("k"), action, object }, &ListContext)
    };
    assert_eq!(evaluate("lake", "s3:GetObject", Some("t1/a")), Verdict::Allowed);
    assert_eq!(evaluate("lake", "s3:ListBucket", None), Verdict::Allowed);
    for (bucket, action, object) in [
        ("lake", "s3:GetObject", Some("t2/a")),
        ("pond", "s3:GetObject", Some("t1/a")),
        ("lake", "s3:PutObject", Some("t1/a")),
    ] {
        assert_eq!(evaluate(bucket, action, object), Verdict::NoMatch);
    }
    let without_principal =
        br#"{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}"#;
    assert!(Policy::parse(without_principal, "lake").is_err(), "a bucket policy requires a principal");
}

/// The context of a request that lists the prefix `t1/`.
struct ListContext;

impl PolicyContext for ListContext {
    fn values(&self, key: &ConditionKey) -> Vec<String> {
        if *key == ConditionKey::Prefix { vec!["t1/x".into()] } else { Vec::new() }
    }
}

#[test]
fn k2v_is_denied_with_the_nearest_s3_action_and_allowed_only_by_name() {
    for (effect, actions, resource, action, expected) in [
        ("Deny", r#""Action": "s3:*""#, "photos/*", "k2v:ReadItem", Verdict::Denied),
        ("Deny", r#""Action": "s3:DeleteObject""#, "photos/*", "k2v:DeleteBatch", Verdict::Denied),
        ("Deny", r#""Action": "s3:DeleteObject""#, "photos/*", "k2v:ReadItem", Verdict::NoMatch),
        ("Deny", r#""Action": "s3:GetObject""#, "photos/private/*", "k2v:ReadItem", Verdict::NoMatch),
        ("Deny", r#""NotAction": "k2v:*""#, "photos/*", "k2v:ReadItem", Verdict::NoMatch),
        ("Allow", r#""NotAction": "s3:Delete*""#, "photos", "k2v:DeleteBatch", Verdict::NoMatch),
        ("Allow", r#""Action": "*""#, "photos", "k2v:ReadItem", Verdict::NoMatch),
        ("Allow", r#""Action": "k2v:Read*""#, "photos", "k2v:ReadItem", Verdict::Allowed),
        ("Allow", r#""Action": "k2v:Read*""#, "photos/*", "k2v:InsertItem", Verdict::NoMatch),
    ] {
        let statement = format!(
            r#"{{"Effect": "{effect}", "Principal": "*", {actions}, "Resource": "arn:aws:s3:::{resource}"}}"#
        );
        assert_eq!(decide(&policy(&statement), Some(ANNA), action, None), expected, "{statement} {action}");
    }
}

#[test]
fn the_account_as_principal_denies_every_key_and_allows_none() {
    let for_account = |effect: &str| {
        policy(&format!(
            r#"{{"Effect": "{effect}", "Principal": {{"AWS": "arn:aws:iam::000000000000:root"}}, "Action": "s3:*",
                "Resource": "arn:aws:s3:::photos/*"}}"#
        ))
    };
    assert_eq!(decide(&for_account("Deny"), Some(ANNA), "s3:GetObject", Some("a")), Verdict::Denied);
    assert_eq!(decide(&for_account("Deny"), None, "s3:GetObject", Some("a")), Verdict::NoMatch);
    assert_eq!(decide(&for_account("Allow"), Some(ANNA), "s3:GetObject", Some("a")), Verdict::NoMatch);
    assert_eq!(for_account("Allow").keys().count(), 0);
}

/// A request with very long headers, which counts the bytes that are fetched.
struct LongHeaders(std::cell::Cell<usize>);

impl PolicyContext for LongHeaders {
    fn values(&self, key: &ConditionKey) -> Vec<String> {
        let len = if *key == ConditionKey::Referer { 8000 } else { 16_000 };
        self.0.set(self.0.get() + len);
        vec!["a".repeat(len)]
    }
}

#[test]
fn an_evaluation_beyond_the_step_limit_is_a_denial() {
    let query = PolicyQuery { key: None, action: "s3:GetObject", object: Some("a") };
    for patterns in [vec!["*${aws:Referer}b".to_owned(); 100], vec!["${aws:Referer}".repeat(130)]] {
        // The condition is negated, so an aborted match would look like a fulfilled condition.
        let statement = serde_json::json!({"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "*",
            "Condition": {"StringNotLike": {"aws:UserAgent": patterns}}});
        let request = LongHeaders(0.into());
        assert_eq!(policy(&statement.to_string()).decide(&query, &request), Verdict::Denied);
        assert!(request.0.get() < 100_000, "{} bytes were fetched", request.0.get());
    }
}

#[test]
fn the_largest_ordinary_policy_stays_within_the_step_limit() {
    let resources: Vec<String> = (0..600).map(|n| format!("arn:aws:s3:::photos/*.{n}")).collect();
    let statement = serde_json::json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resources});
    let key = format!("{}.599", "k".repeat(1020));
    assert_eq!(decide(&policy(&statement.to_string()), None, "s3:GetObject", Some(&key)), Verdict::Allowed);
}
