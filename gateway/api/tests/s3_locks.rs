//! Object lock over S3.

use crate::s3_support::{Client, TestRequest, World, ask, world};
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::schema::Permissions;
use hayloft_gateway_testing::waiting;

fn soon(secs: u64) -> String {
    write_iso(Env::real().wall_millis() + secs * 1000)
}

fn retention(mode: &str, date: &str) -> String {
    format!("<Retention><Mode>{mode}</Mode><RetainUntilDate>{date}</RetainUntilDate></Retention>")
}

fn delete_with_bypass(id: &str) -> TestRequest {
    ask("DELETE", &format!("/bucket/k?versionId={id}")).header("x-amz-bypass-governance-retention", "true")
}

async fn with_lock() -> World {
    let world = world().await;
    let create = ask("PUT", "/bucket").header("x-amz-bucket-object-lock-enabled", "True");
    world.client.send(create).await.expect(200);
    world
}

async fn put(world: &World, headers: &[(&str, &str)]) -> String {
    let put = ask("PUT", "/bucket/k").body("x").headers(headers);
    world.client.send(put).await.expect(200).header("x-amz-version-id").to_owned()
}

/// Another key, that may read and write.
async fn writer(world: &World) -> Client {
    world.with_rights(Permissions { read: true, write: true, owner: false }).await
}

#[tokio::test]
async fn object_lock_is_enabled_at_creation_or_on_a_versioned_bucket() {
    let world = with_lock().await;
    let c = &world.client;
    let lock = c.send(ask("GET", "/bucket?object-lock")).await.expect(200);
    assert_eq!(lock.element("ObjectLockEnabled"), "Enabled");
    assert_eq!(c.send(ask("GET", "/bucket?versioning")).await.element("Status"), "Enabled");
    let suspend = "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";
    c.send(ask("PUT", "/bucket?versioning").body(suspend)).await.expect_error(409, "InvalidBucketState");

    c.send(ask("PUT", "/plain")).await.expect(200);
    c.send(ask("GET", "/plain?object-lock")).await.expect_error(404, "ObjectLockConfigurationNotFoundError");
    let rule = |rule: &str| {
        format!(
            "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention><Mode>GOVERNANCE</Mode>{rule}</DefaultRetention></Rule></ObjectLockConfiguration>"
        )
    };
    let set = async |bucket: &str, text: &str| {
        c.send(ask("PUT", &format!("/{bucket}?object-lock")).body(rule(text))).await
    };
    set("plain", "<Days>1</Days>").await.expect_error(409, "InvalidBucketState");
    set("bucket", "<Days>0</Days>").await.expect_error(400, "InvalidRetentionPeriod");
    set("bucket", "<Years>-1</Years>").await.expect_error(400, "InvalidRetentionPeriod");
    set("bucket", "<Days>1</Days><Years>1</Years>").await.expect_error(400, "MalformedXML");
    set("bucket", "<Days>1</Days>").await.expect(200);
    put(&world, &[]).await;
    let head = c.send(ask("HEAD", "/bucket/k")).await.expect(200);
    assert_eq!(head.header("x-amz-object-lock-mode"), "GOVERNANCE");
    assert!(head.header("x-amz-object-lock-retain-until-date") > soon(86_000).as_str());
    for (name, value) in [("x-amz-object-lock-mode", "GOVERNANCE"), ("x-amz-object-lock-legal-hold", "ON")] {
        let put = ask("PUT", "/plain/k").header(name, value).body("x");
        c.send(put).await.expect(400);
    }
    c.send(ask("GET", "/plain/k?retention")).await.expect_error(400, "InvalidRequest");
}

#[tokio::test]
async fn retention_blocks_deletion_until_it_expires() {
    let world = with_lock().await;
    let c = &world.client;
    let until = soon(600);
    let (mode, date) = ("x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date");
    let id = put(&world, &[(mode, "GOVERNANCE"), (date, &until)]).await;
    let version = format!("/bucket/k?versionId={id}");
    assert_eq!(c.send(ask("GET", "/bucket/k?retention")).await.expect(200).element("RetainUntilDate"), until);
    c.send(ask("DELETE", "/bucket/k")).await.expect(204);
    c.send(ask("DELETE", &version)).await.expect_error(403, "AccessDenied");
    let other = writer(&world).await;
    other.send(delete_with_bypass(&id)).await.expect_error(403, "AccessDenied");

    let set = |mode: &str, secs| {
        ask("PUT", &format!("/bucket/k?retention&versionId={id}")).body(retention(mode, &soon(secs)))
    };
    other.send(set("GOVERNANCE", 900)).await.expect(200);
    other.send(set("GOVERNANCE", 600)).await.expect_error(403, "AccessDenied");
    other.send(set("COMPLIANCE", 1200)).await.expect_error(403, "AccessDenied");
    c.send(set("FOREVER", 1200)).await.expect_error(400, "MalformedXML");
    let past = retention("GOVERNANCE", "2020-01-01T00:00:00Z");
    c.send(ask("PUT", &format!("/bucket/k?retention&versionId={id}")).body(past))
        .await
        .expect_error(400, "InvalidArgument");
    let text = format!("<Delete><Object><Key>k</Key><VersionId>{id}</VersionId></Object></Delete>");
    let answer = c.send(ask("POST", "/bucket?delete").body(text)).await.expect(200);
    assert!(answer.text().contains("<Code>AccessDenied</Code>"), "{}", answer.text());
    c.send(delete_with_bypass(&id)).await.expect(204);

    let end = soon(2);
    let id = put(&world, &[(mode, "COMPLIANCE"), (date, &end)]).await;
    c.send(delete_with_bypass(&id)).await.expect_error(403, "AccessDenied");
    waiting::until("the lock has ended", async || c.send(delete_with_bypass(&id)).await.status == 204).await;
    assert!(soon(0) >= end, "the retention expired early");
}

#[tokio::test]
async fn only_the_owner_can_release_a_legal_hold() {
    let world = with_lock().await;
    let (c, other) = (&world.client, writer(&world).await);
    let id = put(&world, &[]).await;
    let hold = |status: &str| {
        ask("PUT", "/bucket/k?legal-hold").body(format!("<LegalHold><Status>{status}</Status></LegalHold>"))
    };
    c.send(ask("GET", "/bucket/k?legal-hold")).await.expect_error(404, "NoSuchObjectLockConfiguration");
    c.send(hold("MAYBE")).await.expect_error(400, "MalformedXML");
    other.send(hold("ON")).await.expect(200);
    assert_eq!(c.send(ask("GET", "/bucket/k?legal-hold")).await.expect(200).element("Status"), "ON");
    c.send(delete_with_bypass(&id)).await.expect_error(403, "AccessDenied");
    other.send(hold("OFF")).await.expect_error(403, "AccessDenied");

    // A copy does not inherit its source's lock.
    c.send(ask("PUT", "/bucket/copy").header("x-amz-copy-source", "bucket/k")).await.expect(200);
    assert_eq!(c.send(ask("HEAD", "/bucket/copy")).await.header("x-amz-object-lock-legal-hold"), "");
    c.send(hold("OFF")).await.expect(200);
    other.send(delete_with_bypass(&id)).await.expect(204);
}
