//! Bucket settings over S3, and the responses for unset ones.

use crate::s3_support::{ask, with_bucket};
use hayloft_common::schema::Permissions;

fn tagging(tags: &[(&str, &str)]) -> String {
    let tag = |(key, value): &(&str, &str)| format!("<Tag><Value>{value}</Value><Key>{key}</Key></Tag>");
    let tags: String = tags.iter().map(tag).collect();
    format!("<Tagging xmlns='http://s3.amazonaws.com/doc/2006-03-01/'><TagSet>{tags}</TagSet></Tagging>")
}

#[tokio::test]
async fn tags_are_kept_until_they_are_deleted() {
    let c = &with_bucket().await.client;
    let get = || c.send(ask("GET", "/bucket?tagging"));
    get().await.expect_error(404, "NoSuchTagSet");
    let put = |body: String| c.send(ask("PUT", "/bucket?tagging").body(body));
    put(tagging(&[("team", "a &amp; b")])).await.expect_error(400, "InvalidTag");
    put(tagging(&[("team", " web "), ("Größe", "")])).await.expect(200);
    let text = get().await.expect(200).text();
    assert!(text.contains("<Tag><Key>team</Key><Value> web </Value></Tag><Tag><Key>Größe</Key>"), "{text}");
    put(tagging(&[("a", "1")])).await.expect(200);
    assert!(!get().await.expect(200).text().contains("team"));
    c.send(ask("DELETE", "/bucket?tagging")).await.expect(204);
    c.send(ask("DELETE", "/bucket?tagging")).await.expect(204);
    get().await.expect_error(404, "NoSuchTagSet");
    put(tagging(&[("a", "1")])).await.expect(200);
    c.send(ask("DELETE", "/bucket")).await.expect(204);
    c.send(ask("PUT", "/bucket")).await.expect(200);
    get().await.expect_error(404, "NoSuchTagSet");
}

#[tokio::test]
async fn invalid_settings_are_refused_with_a_specific_error() {
    let c = &with_bucket().await.client;
    let paid_by = |payer: &str| {
        format!("<RequestPaymentConfiguration><Payer>{payer}</Payer></RequestPaymentConfiguration>")
    };
    let no_value = "<Tagging><TagSet><Tag><Key>a</Key></Tag></TagSet></Tagging>";
    let enabled = "<AccelerateConfiguration><Status>Enabled</Status></AccelerateConfiguration>";
    for (name, body, status, code, what) in [
        ("tagging", no_value, 400, "MalformedXML", "Value"),
        ("tagging", "<Tags/>", 400, "MalformedXML", "Tagging"),
        ("tagging", "", 400, "MalformedXML", ""),
        ("requestPayment", paid_by("Requester").as_str(), 501, "NotImplemented", "Requester"),
        ("requestPayment", paid_by("Me").as_str(), 400, "MalformedXML", "Me"),
        ("accelerate", enabled, 501, "NotImplemented", "Enabled"),
        ("cors", "<CORSConfiguration/>", 400, "MalformedXML", "0 rules"),
    ] {
        let answer =
            c.send(ask("PUT", &format!("/bucket?{name}")).body(body)).await.expect_error(status, code);
        assert!(answer.element("Message").contains(what), "{}", answer.text());
    }
    let suspended = "<AccelerateConfiguration><Status>Suspended</Status></AccelerateConfiguration>";
    assert!(!c.send(ask("GET", "/bucket?accelerate")).await.expect(200).text().contains("Status"));
    c.send(ask("PUT", "/bucket?accelerate").body(suspended)).await.expect(200);
    assert_eq!(c.send(ask("GET", "/bucket?accelerate")).await.expect(200).element("Status"), "Suspended");
    let payer = c.send(ask("GET", "/bucket?requestPayment")).await.expect(200);
    assert_eq!(payer.element("Payer"), "BucketOwner");
}

#[tokio::test]
async fn unauthorized_callers_cannot_read_settings() {
    let world = with_bucket().await;
    let reader = world.with_rights(Permissions { read: true, ..Permissions::default() }).await;
    reader.send(ask("GET", "/bucket?tagging")).await.expect_error(404, "NoSuchTagSet");
    reader.send(ask("PUT", "/bucket?tagging").body(tagging(&[]))).await.expect_error(403, "AccessDenied");
    reader.send(ask("DELETE", "/bucket?policy")).await.expect_error(403, "AccessDenied");
    let other_key = world.new_client().await;
    for query in ["tagging", "cors", "versions", "policyStatus"] {
        other_key.send(ask("GET", &format!("/bucket?{query}"))).await.expect_error(403, "AccessDenied");
    }
    other_key.send(ask("GET", "/nothing?cors")).await.expect_error(404, "NoSuchBucket");
}

#[tokio::test]
async fn unset_settings_get_the_same_responses_as_in_s3() {
    let c = &with_bucket().await.client;
    for (query, code) in [
        ("cors", "NoSuchCORSConfiguration"),
        ("encryption", "ServerSideEncryptionConfigurationNotFoundError"),
        ("lifecycle", "NoSuchLifecycleConfiguration"),
        ("object-lock", "ObjectLockConfigurationNotFoundError"),
        ("ownershipControls", "OwnershipControlsNotFoundError"),
        ("policy", "NoSuchBucketPolicy"),
        ("publicAccessBlock", "NoSuchPublicAccessBlockConfiguration"),
        ("replication", "ReplicationConfigurationNotFoundError"),
        ("website", "NoSuchWebsiteConfiguration"),
    ] {
        c.send(ask("GET", &format!("/bucket?{query}"))).await.expect_error(404, code);
    }
    for (query, root) in [("logging", "BucketLoggingStatus"), ("notification", "NotificationConfiguration")] {
        let text = c.send(ask("GET", &format!("/bucket?{query}"))).await.expect(200).text();
        assert!(
            text.ends_with(&format!("<{root} xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"></{root}>")),
            "{text}"
        );
    }
    for query in ["cors", "lifecycle", "policy", "website"] {
        c.send(ask("DELETE", &format!("/bucket?{query}"))).await.expect(204);
    }
    c.send(ask("GET", "/bucket/k?tagging")).await.expect_error(404, "NoSuchKey");
    c.send(ask("PUT", "/bucket/k").body("x")).await.expect(200);
    assert!(c.send(ask("GET", "/bucket/k?tagging")).await.expect(200).text().contains("<TagSet></TagSet>"));
    c.send(ask("DELETE", "/bucket/k?tagging")).await.expect(204);
}

#[tokio::test]
async fn each_object_is_its_only_version() {
    let c = &with_bucket().await.client;
    for key in ["a", "b/1", "b/2", "c"] {
        c.send(ask("PUT", &format!("/bucket/{key}")).body("x")).await.expect(200);
    }
    let list = async |query: &str| c.send(ask("GET", &format!("/bucket?versions&{query}"))).await;
    let all = list("").await.expect(200);
    assert_eq!(all.text().matches("<VersionId>null</VersionId><IsLatest>true</IsLatest>").count(), 4);
    assert_eq!(all.element("IsTruncated"), "false");
    let first = list("max-keys=1").await.expect(200);
    assert_eq!(first.elements(["NextKeyMarker", "NextVersionIdMarker"]), ["a", "null"]);
    let second = list("max-keys=1&delimiter=%2F&key-marker=a&version-id-marker=null").await.expect(200);
    assert_eq!(second.elements(["NextKeyMarker", "NextVersionIdMarker"]), ["b/", ""]);
    let last = list("max-keys=1&delimiter=%2F&key-marker=b%2F").await.expect(200);
    assert_eq!(last.elements(["Key", "IsTruncated"]), ["c", "false"]);
    list("key-marker=a&version-id-marker=1").await.expect_error(400, "InvalidArgument");
    list("version-id-marker=null").await.expect_error(400, "InvalidArgument");
}
