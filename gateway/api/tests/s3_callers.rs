//! Callers with temporary credentials, with signatures of version 2, and behind proxies.

use crate::s3_support::{
    Answer, Client, TestRequest, World, ask, encode_path, with_bucket_named, world_with,
};
use hayloft_common::network::Network;

/// Asks for credentials with a form, as SDKs do.
async fn sts(world: &World, form: &str) -> Answer {
    let client = Client { service: "sts", ..world.client.clone() };
    let kind = "application/x-www-form-urlencoded; charset=utf-8";
    client.send(ask("POST", "/").header("content-type", kind).body(form)).await
}

struct Session {
    client: Client,
    token: String,
}

impl Session {
    async fn send(&self, ask: TestRequest) -> Answer {
        self.client.send(ask.header("x-amz-security-token", &self.token)).await
    }
}

async fn session(world: &World, form: &str) -> Session {
    let issued = sts(world, form).await.expect(200);
    let client = Client {
        key: issued.element("AccessKeyId"),
        secret: issued.element("SecretAccessKey"),
        ..world.client.clone()
    };
    Session { client, token: issued.element("SessionToken") }
}

#[tokio::test]
async fn temporary_credentials_are_limited_by_their_policy() {
    let world = with_bucket_named("lake").await;
    let c = &world.client;
    for key in ["t1/a", "t2/a"] {
        c.send(ask("PUT", &format!("/lake/{key}")).body(key)).await.expect(200);
    }
    let policy = r#"{"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Action": "s3:*Object", "Resource": "arn:aws:s3:::lake/t1/*"}]}"#;
    let form =
        "Action=AssumeRole&Version=2011-06-15&RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fr&RoleSessionName=s";
    let narrow = session(&world, &format!("{form}&Policy={}", encode_path(policy))).await;
    assert_eq!(narrow.send(ask("GET", "/lake/t1/a")).await.expect(200).text(), "t1/a");
    narrow.send(ask("PUT", "/lake/t1/b").body("new")).await.expect(200);
    for refused in [ask("GET", "/lake/t2/a"), ask("GET", "/lake"), ask("PUT", "/pond"), ask("GET", "/")] {
        narrow.send(refused).await.expect_error(403, "AccessDenied");
    }
    let all = session(&world, "Action=GetSessionToken&DurationSeconds=900").await;
    assert_eq!(all.send(ask("GET", "/lake/t2/a")).await.expect(200).text(), "t2/a");
    // A temporary key is valid only with its own session token.
    all.client.send(ask("GET", "/lake")).await.expect_error(403, "InvalidAccessKeyId");
    let mixed = Session { client: all.client.clone(), token: narrow.token.clone() };
    mixed.send(ask("GET", "/lake/t1/a")).await.expect_error(400, "InvalidToken");
    assert!(sts(&world, "Action=GetCallerIdentity").await.expect(200).element("Arn").ends_with(&c.key));
    for (form, code) in [
        ("Action=AssumeRole&DurationSeconds=5", "InvalidArgument"),
        ("Action=AssumeRole&Policy=%7B%7D", "MalformedPolicy"),
        ("Action=DecodeAuthorizationMessage", "NotImplemented"),
    ] {
        assert_eq!(sts(&world, form).await.code(), code, "{form}");
    }
    world.gateway.control.delete_key(&hayloft_common::schema::KeyId(c.key.clone())).await.unwrap();
    all.send(ask("GET", "/lake/t2/a")).await.expect_error(403, "InvalidAccessKeyId");
}

#[tokio::test]
async fn a_trusted_proxy_forwards_the_original_host() {
    let local = || vec![Network::parse("127.0.0.0/8").unwrap()];
    for (is_trusted, status) in [(true, 200), (false, 403)] {
        let world = world_with(|config| config.proxies = if is_trusted { local() } else { Vec::new() }).await;
        // Signed for the public host name, and forwarded with another.
        let put = world.client.head(&ask("PUT", "/photos").header("host", "s3.example.org")).text;
        let sent_on =
            put.replace("host: s3.example.org", "host: inside:3900\r\nx-forwarded-host: s3.example.org");
        let answer = crate::s3_support::raw(&world.addr, sent_on.as_bytes(), false).await;
        assert_eq!(answer.status, status, "{}", answer.text());
    }
}
