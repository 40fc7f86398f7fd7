//! Versions, delete markers and tags of objects over S3.

use crate::s3_support::{Answer, World, ask, with_bucket_named};

async fn status(world: &World, status: &str) {
    let body = format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
    world.client.send(ask("PUT", "/box?versioning").body(body)).await.expect(200);
}

async fn put(world: &World, key: &str, body: &str) -> Answer {
    world.client.send(ask("PUT", &format!("/box/{key}")).body(body)).await.expect(200)
}

async fn get(world: &World, target: &str) -> Answer {
    world.client.send(ask("GET", &format!("/box/{target}"))).await
}

#[tokio::test]
async fn versions_are_kept_read_and_deleted() {
    let world = with_bucket_named("box").await;
    let c = &world.client;
    assert!(!c.send(ask("GET", "/box?versioning")).await.expect(200).text().contains("Status"));
    put(&world, "k", "null").await;
    status(&world, "Enabled").await;
    assert_eq!(c.send(ask("GET", "/box?versioning")).await.element("Status"), "Enabled");
    let one = put(&world, "k", "one").await.header("x-amz-version-id").to_owned();
    let two = put(&world, "k", "two").await.header("x-amz-version-id").to_owned();
    assert!(one.len() == 32 && one != two);
    let now = get(&world, "k").await.expect(200);
    assert_eq!((now.text().as_str(), now.header("x-amz-version-id")), ("two", two.as_str()));
    assert_eq!(get(&world, &format!("k?versionId={one}")).await.expect(200).text(), "one");
    assert_eq!(get(&world, "k?versionId=null").await.expect(200).text(), "null");
    get(&world, "k?versionId=abc").await.expect_error(400, "InvalidArgument");
    let unknown = format!("k?versionId={}", one.replace(&one[20..], &"0".repeat(12)));
    get(&world, &unknown).await.expect_error(404, "NoSuchVersion");

    let gone = c.send(ask("DELETE", "/box/k")).await.expect(204);
    let marker = gone.header("x-amz-version-id").to_owned();
    assert_eq!(gone.header("x-amz-delete-marker"), "true");
    let missing = get(&world, "k").await.expect_error(404, "NoSuchKey");
    assert_eq!(missing.header("x-amz-delete-marker"), "true");
    assert_eq!(missing.header("x-amz-version-id"), marker);
    let refused = get(&world, &format!("k?versionId={marker}")).await.expect_error(405, "MethodNotAllowed");
    assert!(!refused.header("last-modified").is_empty());
    let text = c.send(ask("GET", "/box?versions")).await.expect(200).text();
    let order: Vec<usize> = [&marker, &two, &one, "null"]
        .iter()
        .map(|id| text.find(&format!("<VersionId>{id}<")).unwrap())
        .collect();
    assert!(order.is_sorted(), "{text}");
    assert_eq!(text.matches("<IsLatest>true</IsLatest>").count(), 1);
    assert!(!c.send(ask("GET", "/box?list-type=2")).await.text().contains("<Key>"));
    c.send(ask("DELETE", "/box")).await.expect_error(409, "BucketNotEmpty");

    let back = c.send(ask("DELETE", &format!("/box/k?versionId={marker}"))).await.expect(204);
    assert_eq!(back.header("x-amz-delete-marker"), "true");
    assert_eq!(get(&world, "k").await.expect(200).text(), "two");
    c.send(ask("DELETE", &format!("/box/k?versionId={two}"))).await.expect(204);
    assert_eq!(get(&world, "k").await.expect(200).text(), "one");
    let rest = format!(
        "<Delete><Object><Key>k</Key><VersionId>{one}</VersionId></Object><Object><Key>k</Key><VersionId>null</VersionId></Object></Delete>"
    );
    let md5 = base64::Engine::encode(
        &base64::engine::general_purpose::STANDARD,
        <md5::Md5 as md5::Digest>::digest(&rest),
    );
    let all = c.send(ask("POST", "/box?delete").header("content-md5", &md5).body(rest)).await.expect(200);
    assert_eq!(all.text().matches("<Deleted>").count(), 2, "{}", all.text());
    c.send(ask("DELETE", "/box")).await.expect(204);
}

#[tokio::test]
async fn suspended_buckets_replace_null_only() {
    let world = with_bucket_named("box").await;
    status(&world, "Enabled").await;
    let one = put(&world, "k", "one").await.header("x-amz-version-id").to_owned();
    status(&world, "Suspended").await;
    for body in ["two", "three"] {
        assert_eq!(put(&world, "k", body).await.header("x-amz-version-id"), "");
    }
    let now = get(&world, "k").await;
    assert_eq!((now.text().as_str(), now.header("x-amz-version-id")), ("three", "null"));
    let text = world.client.send(ask("GET", "/box?versions")).await.text();
    assert_eq!(text.matches("<Version>").count(), 2, "{text}");
    world.client.send(ask("DELETE", "/box/k")).await.expect(204);
    assert_eq!(get(&world, &format!("k?versionId={one}")).await.text(), "one");
    get(&world, "k?versionId=null").await.expect_error(405, "MethodNotAllowed");
    world.client.send(ask("DELETE", "/box/k?versionId=null")).await.expect(204);
    assert_eq!(get(&world, "k").await.expect(200).text(), "one");
}

#[tokio::test]
async fn tags_change_and_the_object_stays() {
    let world = with_bucket_named("box").await;
    let c = &world.client;
    c.send(ask("PUT", "/box/k").header("x-amz-tagging", "a=1&b=x%20y").body("data")).await.expect(200);
    let before = get(&world, "k").await.expect(200);
    assert_eq!((before.header("x-amz-tagging-count"), before.header("x-amz-tagging")), ("2", ""));
    let tags = || c.send(ask("GET", "/box/k?tagging"));
    assert!(tags().await.expect(200).text().contains("<Key>b</Key><Value>x y</Value>"));
    let set = |n: usize| {
        let tags: Vec<String> =
            (0..n).map(|n| format!("<Tag><Key>k{n}</Key><Value>v</Value></Tag>")).collect();
        format!("<Tagging><TagSet>{}</TagSet></Tagging>", tags.concat())
    };
    c.send(ask("PUT", "/box/k?tagging").body(set(11))).await.expect_error(400, "InvalidTag");
    c.send(ask("PUT", "/box/k?tagging").body(set(3))).await.expect(200);
    let after = get(&world, "k").await.expect(200);
    assert_eq!(after.header("x-amz-tagging-count"), "3");
    assert_eq!(after.header("last-modified"), before.header("last-modified"));
    c.send(ask("PUT", "/box/copy").header("x-amz-copy-source", "box/k")).await.expect(200);
    assert_eq!(get(&world, "copy").await.header("x-amz-tagging-count"), "3");
    c.send(ask("DELETE", "/box/k?tagging")).await.expect(204);
    assert!(!tags().await.expect(200).text().contains("<Tag>"));
    c.send(ask("PUT", "/box/none?tagging").body(set(1))).await.expect_error(404, "NoSuchKey");

    status(&world, "Enabled").await;
    let old = put(&world, "k", "new").await;
    put(&world, "k", "newest").await;
    let old = old.header("x-amz-version-id");
    c.send(ask("PUT", &format!("/box/k?tagging&versionId={old}")).body(set(2))).await.expect(200);
    assert_eq!(get(&world, &format!("k?versionId={old}")).await.header("x-amz-tagging-count"), "2");
    let now = get(&world, "k").await.expect(200);
    assert_eq!((now.text().as_str(), now.header("x-amz-tagging-count")), ("newest", ""));
}

#[tokio::test]
async fn a_snapshot_is_a_bucket_that_can_only_be_read() {
    let world = with_bucket_named("box").await;
    let c = &world.client;
    status(&world, "Enabled").await;
    put(&world, "a/1", "old").await;
    put(&world, "b", "old").await;
    let bucket = world.gateway.control.resolve("box").await.unwrap();
    world.gateway.control.take_snapshot(bucket.id(), Some("monday".into()), None).await.unwrap();
    put(&world, "b", "new").await;
    c.send(ask("DELETE", "/box/a/1")).await.expect(204);
    put(&world, "later", "x").await;
    for (key, text) in [("a/1", "old"), ("b", "old")] {
        assert_eq!(c.send(ask("GET", &format!("/box@monday/{key}"))).await.expect(200).text(), text);
        c.send(ask("HEAD", &format!("/box@monday/{key}"))).await.expect(200);
    }
    c.send(ask("GET", "/box@monday/later")).await.expect_error(404, "NoSuchKey");
    let list = c.send(ask("GET", "/box@monday?list-type=2&delimiter=%2F")).await.expect(200).text();
    assert!(list.contains("<Prefix>a/</Prefix>") && list.contains("<Key>b</Key>"), "{list}");
    assert!(!list.contains("later"), "{list}");
    for (method, target) in [("PUT", "b"), ("DELETE", "b"), ("PUT", "missing"), ("POST", "b?uploads")] {
        let refused = c.send(ask(method, &format!("/box@monday/{target}"))).await;
        refused.expect_error(405, "MethodNotAllowed");
    }
    c.send(ask("DELETE", "/box@monday")).await.expect_error(405, "MethodNotAllowed");
    assert_eq!(c.send(ask("GET", "/box_monday/b")).await.expect(200).text(), "old");
    c.send(ask("GET", "/box@friday/b")).await.expect_error(404, "NoSuchBucket");
    c.send(ask("PUT", "/box/b").header("x-amz-copy-source", "box@monday/b")).await.expect(200);
    assert_eq!(get(&world, "b").await.expect(200).text(), "old");
}
