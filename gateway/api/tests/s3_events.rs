//! The change feed over S3: the listen call, the causes of events, and the notification and replication settings.

use crate::s3_support::{Client, MAX_POLLS, World, ask, world_with};
use hayloft_common::schema::feed::Event;
use hayloft_common::schema::setting::{Destination, RemoteStore, Target, Webhook};
use hayloft_common::schema::{KeyId, Permissions};
use hayloft_gateway_data::{NewBucket, Shard};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;

const CREATED: &str = "events=s3%3AObjectCreated%3A%2A";
const REMOVED: &str = "events=s3%3AObjectRemoved%3A%2A";

/// A gateway with the bucket `bucket`. It runs fewer requests at once than it admits polls.
async fn world() -> World {
    let world = world_with(|config| config.max_requests = MAX_POLLS - 1).await;
    world.gateway.feed.set_fence_delay(Duration::from_millis(20));
    world.client.send(ask("PUT", "/bucket")).await.expect(200);
    world
}

struct Listener {
    lines: Lines<BufReader<TcpStream>>,
    /// The cursor of the last line.
    cursor: String,
}

impl Listener {
    /// Returns when the first ping has arrived.
    async fn start(client: &Client, query: &str) -> Self {
        let mut stream = TcpStream::connect(&client.addr).await.unwrap();
        let head = client.head(&ask("GET", &format!("/bucket?{query}")));
        stream.write_all(head.text.as_bytes()).await.unwrap();
        let mut listener = Self { lines: BufReader::new(stream).lines(), cursor: String::new() };
        assert_eq!(listener.lines.next_line().await.unwrap().unwrap(), "HTTP/1.1 200 OK");
        assert_eq!(listener.line().await.unwrap()["Records"], serde_json::json!([]));
        listener
    }

    /// The next line of JSON, or `None` at a clean end. Chunks end with lines, so their sizes are lines of their own.
    async fn line(&mut self) -> Option<Value> {
        loop {
            let line = tokio::time::timeout(Duration::from_mins(1), self.lines.next_line()).await;
            match line.expect("a line in time").unwrap().expect("a last chunk").as_str() {
                "0" => return None,
                text if text.starts_with('{') => {
                    let line: Value = serde_json::from_str(text).unwrap();
                    line["Cursor"].as_str().unwrap().clone_into(&mut self.cursor);
                    return Some(line);
                }
                _ => {}
            }
        }
    }

    async fn record(&mut self) -> Value {
        for _ in 0..3 {
            if let Some(record) = self.line().await.expect("an open response")["Records"].get(0) {
                return record.clone();
            }
        }
        panic!("only pings arrived");
    }

    async fn key(&mut self) -> String {
        self.record().await["s3"]["object"]["key"].as_str().unwrap().to_owned()
    }
}

#[tokio::test]
async fn listeners_get_the_events_that_they_select() {
    let world = world().await;
    let c = &world.client;
    c.send(ask("PUT", "/bucket/in/before.jpg")).await.expect(200);
    let query = format!("{CREATED}&events=s3%3AObjectAccessed%3A%2A&prefix=in%2F&suffix=.jpg");
    let (mut images, mut removals) = (Listener::start(c, &query).await, Listener::start(c, REMOVED).await);
    for key in ["out/a.jpg", "in/a.png"] {
        c.send(ask("PUT", &format!("/bucket/{key}"))).await.expect(200);
    }
    let put = c.send(ask("PUT", "/bucket/in/a%20b.jpg").body("cat")).await.expect(200);
    c.send(ask("DELETE", "/bucket/in/a.png")).await.expect(204);

    let record = images.record().await;
    assert_eq!(record["eventName"], "s3:ObjectCreated:Put");
    assert_eq!(record["s3"]["object"]["key"], "in/a b.jpg");
    assert_eq!(record["s3"]["object"]["size"], 3);
    assert_eq!(record["userIdentity"]["principalId"], c.key.as_str());
    assert_eq!(record["requestParameters"]["sourceIPAddress"], "127.0.0.1");
    assert_eq!(record["responseElements"]["x-amz-request-id"], put.header("x-amz-request-id"));
    assert_eq!(removals.key().await, "in/a.png");
}

#[tokio::test]
async fn a_cursor_resumes_without_losing_events_and_then_follows_new_ones() {
    let world = world().await;
    let c = &world.client;
    let mut first = Listener::start(c, CREATED).await;
    let start = first.cursor.clone();
    let keys: BTreeSet<String> = (0..150).map(|n| format!("k{n}")).collect();
    for key in &keys {
        c.send(ask("PUT", &format!("/bucket/{key}"))).await.expect(200);
    }
    let mut seen = BTreeSet::from([first.key().await]);
    let after_one = first.cursor.clone();
    drop(first);
    world.polls(0).await;

    let mut second = Listener::start(c, &format!("{CREATED}&hayloft-after={after_one}")).await;
    while seen != keys {
        assert!(seen.insert(second.key().await), "an event was repeated");
    }
    c.send(ask("PUT", "/bucket/later")).await.expect(200);
    assert_eq!(second.key().await, "later");
    assert_eq!(Listener::start(c, &format!("{CREATED}&hayloft-after={start}")).await.key().await, "k0");
}

#[tokio::test]
async fn a_cursor_from_before_the_feed_was_closed_gets_a_gap() {
    let world = world().await;
    let c = &world.client;
    let cursor = Listener::start(c, CREATED).await.cursor;
    world.polls(0).await;
    let bucket = world.gateway.control.resolve("bucket").await.unwrap();
    world.gateway.feed.close(Shard { bucket: bucket.id(), index: 0 }).await.unwrap();
    c.send(ask("PUT", "/bucket/lost")).await.expect(200);

    let mut resumed = Listener::start(c, &format!("{CREATED}&hayloft-after={cursor}")).await;
    assert_eq!(resumed.record().await["eventName"], "hayloft:Gap");
    c.send(ask("PUT", "/bucket/next")).await.expect(200);
    assert_eq!(resumed.key().await, "next");
}

#[tokio::test]
async fn invalid_listen_calls_are_refused() {
    let world = world().await;
    let c = &world.client;
    let old = Listener::start(c, CREATED).await.cursor;
    c.send(ask("DELETE", "/bucket")).await.expect(204);
    c.send(ask("PUT", "/bucket")).await.expect(200);
    for (more, argument) in [
        ("events=put".to_owned(), "events"),
        ("ping=0".to_owned(), "ping"),
        ("hayloft-after=x".to_owned(), "hayloft-after"),
        (format!("hayloft-after={old}"), "hayloft-after"),
    ] {
        let refused = c
            .send(ask("GET", &format!("/bucket?{CREATED}&{more}")))
            .await
            .expect_error(400, "InvalidArgument");
        assert_eq!(refused.element("ArgumentName"), argument);
    }
    let root = c.send(ask("GET", &format!("/?{CREATED}"))).await.expect_error(501, "NotImplemented");
    assert!(root.text().contains("ListenNotification"));
}

#[tokio::test]
async fn listeners_count_as_polls_get_pings_and_end_cleanly_at_shutdown() {
    let world = world().await;
    let c = &world.client;
    let mut listeners = Vec::new();
    for _ in 0..MAX_POLLS {
        listeners.push(Listener::start(c, &format!("{CREATED}&ping=1")).await);
    }
    c.send(ask("GET", &format!("/bucket?{CREATED}"))).await.expect_error(503, "SlowDown");
    c.send(ask("GET", "/bucket")).await.expect(200);
    assert_eq!(listeners[0].line().await.unwrap()["Records"], serde_json::json!([]));
    world.stop.cancel();
    for listener in &mut listeners {
        while listener.line().await.is_some() {}
    }
}

#[tokio::test]
async fn a_policy_must_allow_both_listening_and_listing() {
    let world = world().await;
    let guest = world.with_rights(Permissions::default()).await;
    for action in ["s3:ListBucket", "s3:ListenBucketNotification"] {
        world.allow(&guest.key, &[action]).await;
        guest.send(ask("GET", &format!("/bucket?{CREATED}"))).await.expect_error(403, "AccessDenied");
    }
    world.allow(&guest.key, &["s3:ListBucket", "s3:ListenBucketNotification"]).await;
    Listener::start(&guest, CREATED).await;
}

#[tokio::test]
async fn only_a_listener_that_may_read_an_object_gets_its_metadata() {
    let world = world().await;
    let guest = world.with_rights(Permissions::default()).await;
    world.allow(&guest.key, &["s3:ListBucket", "s3:ListenBucketNotification"]).await;
    let listeners = [
        (Listener::start(&guest, CREATED).await, false),
        (Listener::start(&world.client, CREATED).await, true),
    ];
    world.client.send(ask("PUT", "/bucket/k").body("x")).await.expect(200);
    for (mut listener, may_read) in listeners {
        let line = loop {
            let line = listener.line().await.unwrap();
            if line["Key"] == "bucket/k" {
                break line;
            }
        };
        assert_eq!(line["Records"][0]["s3"]["object"].get("userMetadata").is_some(), may_read);
    }
}

#[tokio::test]
async fn a_listener_is_disconnected_when_its_key_or_its_bucket_is_deleted() {
    let world = world().await;
    let skip_to_next_check = async || {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(31)).await;
        tokio::time::resume();
    };
    let reader = world.with_rights(Permissions { read: true, ..Permissions::default() }).await;
    let query = format!("{CREATED}&ping=300");
    let (mut revoked, mut owner) =
        (Listener::start(&reader, &query).await, Listener::start(&world.client, &query).await);
    world.gateway.control.delete_key(&KeyId(reader.key)).await.unwrap();
    skip_to_next_check().await;
    assert_eq!(revoked.line().await, None);

    world.client.send(ask("PUT", "/bucket/k")).await.expect(200);
    assert_eq!(owner.key().await, "k");
    world.client.send(ask("DELETE", "/bucket/k")).await.expect(204);
    world.client.send(ask("DELETE", "/bucket")).await.expect(204);
    skip_to_next_check().await;
    assert_eq!(owner.line().await, None);
}

#[tokio::test]
async fn every_operation_that_changes_an_object_is_the_cause_of_its_event() {
    let world = world().await;
    let c = &world.client;
    let bucket = world.gateway.control.resolve("bucket").await.unwrap().id();
    let cursor = world.gateway.control.open_feed(bucket).await.unwrap()[0];
    let mut reader = world.gateway.feed.reader(Shard { bucket, index: 0 }, cursor);
    let upload = c.send(ask("POST", "/bucket/m?uploads")).await.expect(200).element("UploadId");
    let part =
        c.send(ask("PUT", &format!("/bucket/m?partNumber=1&uploadId={upload}")).body("x")).await.expect(200);
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part></CompleteMultipartUpload>",
        part.header("etag")
    );
    let tags = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";
    for (operation, request) in [
        ("CompleteMultipartUpload", ask("POST", &format!("/bucket/m?uploadId={upload}")).body(parts)),
        ("PutObject", ask("PUT", "/bucket/k").header("x-hayloft-replica", "true")),
        ("CopyObject", ask("PUT", "/bucket/c").header("x-amz-copy-source", "bucket/k")),
        ("PutObjectTagging", ask("PUT", "/bucket/k?tagging").body(tags)),
        ("DeleteObjectTagging", ask("DELETE", "/bucket/k?tagging")),
        ("PutObjectAcl", ask("PUT", "/bucket/k?acl").header("x-amz-acl", "public-read")),
        ("DeleteObject", ask("DELETE", "/bucket/k")),
        (
            "DeleteObjects",
            ask("POST", "/bucket?delete").body("<Delete><Object><Key>c</Key></Object></Delete>"),
        ),
    ] {
        let answer = c.send(request).await;
        assert!(answer.status < 300, "{operation}: {}", answer.text());
        let is_its_event = |event: &Event| event.cause.request_id == answer.header("x-amz-request-id");
        let cause = loop {
            let batch = tokio::time::timeout(Duration::from_secs(20), reader.next()).await.expect(operation);
            if let Some(event) = batch.unwrap().events.into_iter().find(is_its_event) {
                break event.cause;
            }
        };
        assert_eq!((cause.operation.as_str(), cause.is_replica), (operation, operation == "PutObject"));
    }
}

#[tokio::test]
async fn a_form_upload_is_a_post_event() {
    let world = world().await;
    world.allow("*", &["s3:PutObject"]).await;
    let mut listener = Listener::start(&world.client, CREATED).await;
    let form = "--x\r\ncontent-disposition: form-data; name=\"key\"\r\n\r\nk\r\n\
                --x\r\ncontent-disposition: form-data; name=\"file\"; filename=\"f\"\r\n\r\ndata\r\n--x--\r\n";
    let kind = "content-type: multipart/form-data; boundary=x\r\n";
    world.client.plain("POST", "/bucket", kind, form.as_bytes()).await.expect(204);
    assert_eq!(listener.record().await["eventName"], "s3:ObjectCreated:Post");
}

#[tokio::test]
async fn only_callers_who_may_replicate_can_mark_a_write_as_a_replica() {
    let world = world().await;
    let guest = world.with_rights(Permissions::default()).await;
    world.allow(&guest.key, &["s3:PutObject", "s3:DeleteObject"]).await;
    let marked = |method, target| ask(method, target).header("x-hayloft-replica", "true");
    guest.send(marked("PUT", "/bucket/k")).await.expect_error(403, "AccessDenied");
    guest.send(marked("DELETE", "/bucket/k")).await.expect_error(403, "AccessDenied");
    let batch = marked("POST", "/bucket?delete").body("<Delete><Object><Key>k</Key></Object></Delete>");
    assert!(guest.send(batch).await.text().contains("AccessDenied"));
    let url = world.client.presign("PUT", "/bucket/k", "", 60, 0);
    world
        .client
        .plain("PUT", &url, "x-hayloft-replica: true\r\n", b"")
        .await
        .expect_error(400, "InvalidArgument");
    world.allow(&guest.key, &["s3:PutObject", "s3:ReplicateObject"]).await;
    guest.send(marked("PUT", "/bucket/k")).await.expect(200);
}

async fn add_target(world: &World, destination: Destination) {
    let target = Target { destination, buckets: BTreeSet::new(), all_buckets: true, alerts: false };
    world.gateway.control.set_target("there", Some(target)).await.unwrap();
}

#[tokio::test]
async fn a_notification_configuration_needs_a_target_and_an_empty_one_removes_it() {
    let world = world().await;
    let c = &world.client;
    let put = |inner: &str| {
        ask("PUT", "/bucket?notification")
            .body(format!("<NotificationConfiguration>{inner}</NotificationConfiguration>"))
    };
    // As `mc event add` writes it.
    let queue = "<QueueConfiguration><Event>s3:ObjectCreated:*</Event><Filter><S3Key></S3Key></Filter>\
                 <Queue>arn:minio:sqs::there:webhook</Queue></QueueConfiguration>";
    c.send(put(queue)).await.expect_error(400, "InvalidArgument");
    add_target(
        &world,
        Destination::Webhook(Webhook { url: "http://127.0.0.1:9/".into(), ..Webhook::default() }),
    )
    .await;
    c.send(put(queue)).await.expect(200);
    assert_eq!(
        c.send(ask("GET", "/bucket?notification")).await.element("Queue"),
        "arn:minio:sqs::there:webhook"
    );
    c.send(put("<EventBridgeConfiguration/>")).await.expect_error(501, "NotImplemented");
    c.send(put("")).await.expect(200);
    assert!(!c.send(ask("GET", "/bucket?notification")).await.expect(200).text().contains("Queue"));
}

#[tokio::test]
async fn a_replication_configuration_needs_a_target_and_can_be_deleted() {
    let world = world().await;
    let c = &world.client;
    let put = ask("PUT", "/bucket?replication").body(
        "<ReplicationConfiguration><Role>arn:aws:iam:::role/there</Role><Rule><Status>Enabled</Status><Prefix></Prefix>\
         <Destination><Bucket>arn:aws:s3:::copy</Bucket></Destination></Rule></ReplicationConfiguration>",
    );
    c.send(put.clone()).await.expect_error(400, "InvalidArgument");
    let store = RemoteStore {
        endpoint: "http://127.0.0.1:9".into(),
        region: "r".into(),
        access_key_id: "k".into(),
        secret_access_key: "s".into(),
        ..RemoteStore::default()
    };
    add_target(&world, Destination::Store(store)).await;
    c.send(put).await.expect(200);
    assert_eq!(c.send(ask("GET", "/bucket?replication")).await.element("Bucket"), "arn:aws:s3:::copy");
    c.send(ask("DELETE", "/bucket?replication")).await.expect(204);
    c.send(ask("GET", "/bucket?replication"))
        .await
        .expect_error(404, "ReplicationConfigurationNotFoundError");
}

#[tokio::test]
async fn a_listener_gets_the_events_of_every_index_shard_and_can_resume() {
    let world = world_with(|_| {}).await;
    world.gateway.feed.set_fence_delay(Duration::from_millis(20));
    let new = NewBucket {
        global_alias: Some("bucket".into()),
        allow: Some((KeyId(world.client.key.clone()), Permissions::ALL)),
        index_shards: Some(2),
        ..NewBucket::default()
    };
    world.gateway.control.create_bucket(new).await.unwrap();
    let mut live = Listener::start(&world.client, CREATED).await;
    let resume = format!("{CREATED}&hayloft-after={}", live.cursor);
    let keys: BTreeSet<String> = (0..20).map(|n| format!("key{n}")).collect();
    for key in &keys {
        world.client.send(ask("PUT", &format!("/bucket/{key}"))).await.expect(200);
    }
    let mut resumed = Listener::start(&world.client, &resume).await;
    for listener in [&mut live, &mut resumed] {
        let mut seen = BTreeSet::new();
        while seen.len() < keys.len() {
            seen.insert(listener.key().await);
        }
        assert_eq!(seen, keys);
    }
}
