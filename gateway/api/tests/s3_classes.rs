//! Storage classes over S3: where a request can name one, and where responses report it.

use crate::s3_support::{Answer, TestRequest, World, ask, with_bucket};
use hayloft_gateway_testing::fixtures::noise;

const CLASS: &str = "x-amz-storage-class";
const CODED: &str = "STANDARD_IA";

async fn with_coding() -> World {
    let world = with_bucket().await;
    world.store.set_coding(true);
    world
}

async fn ok(world: &World, ask: TestRequest) -> Answer {
    world.client.send(ask).await.expect(200)
}

/// The class of the bucket's only object, on which all operations must agree.
async fn class_of(world: &World) -> String {
    let attributes = ask("GET", "/bucket/k?attributes").header("x-amz-object-attributes", "StorageClass");
    let class = ok(world, attributes).await.element("StorageClass");
    for listing in ["/bucket", "/bucket?list-type=2", "/bucket?versions"] {
        assert_eq!(ok(world, ask("GET", listing)).await.element("StorageClass"), class, "{listing}");
    }
    for method in ["HEAD", "GET"] {
        let answer = ok(world, ask(method, "/bucket/k")).await;
        assert_eq!(answer.headers.get(CLASS), Some(&class).filter(|class| *class != "STANDARD"), "{method}");
    }
    class
}

#[tokio::test]
async fn a_copy_onto_itself_changes_the_class() {
    let (world, data) = (with_coding().await, noise(200_000, 1));
    ok(&world, ask("PUT", "/bucket/k").header(CLASS, CODED).body(&data)).await;
    assert_eq!(class_of(&world).await, CODED);
    for class in ["STANDARD", CODED] {
        ok(&world, ask("PUT", "/bucket/k").header("x-amz-copy-source", "/bucket/k").header(CLASS, class))
            .await;
        assert_eq!(class_of(&world).await, class);
    }
    assert!(ok(&world, ask("GET", "/bucket/k")).await.body == data);
}

#[tokio::test]
async fn an_upload_reports_its_class_and_passes_it_on() {
    let world = with_coding().await;
    let id = ok(&world, ask("POST", "/bucket/k?uploads").header(CLASS, CODED)).await.element("UploadId");
    let upload = format!("/bucket/k?uploadId={id}");
    let part = ok(&world, ask("PUT", &format!("{upload}&partNumber=1")).body("part")).await;
    for listing in [upload.as_str(), "/bucket?uploads"] {
        assert_eq!(ok(&world, ask("GET", listing)).await.element("StorageClass"), CODED, "{listing}");
    }
    let parts = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.header("etag"));
    let complete = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    ok(&world, ask("POST", &upload).body(complete)).await;
    assert_eq!(class_of(&world).await, CODED);
}

#[tokio::test]
async fn a_form_names_the_class_and_a_policy_can_require_it() {
    let world = with_coding().await;
    let policy = serde_json::json!({"Version": "2012-10-17", "Statement": [{
        "Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bucket/*",
        "Condition": {"StringEquals": {"s3:x-amz-storage-class": CODED}},
    }]});
    assert!(world.client.send(ask("PUT", "/bucket?policy").body(policy.to_string())).await.status < 300);
    let field = |name: &str, value: &str| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    for (class, status) in [("STANDARD", 403), (CODED, 204)] {
        let form =
            [field("key", "k"), field(CLASS, class), field("file", "data"), "--b--\r\n".into()].concat();
        let headers = "content-type: multipart/form-data; boundary=b\r\n";
        world.client.plain("POST", "/bucket", headers, form.as_bytes()).await.expect(status);
    }
    assert_eq!(class_of(&world).await, CODED);
}

fn lifecycle(actions: &str) -> TestRequest {
    let rule = format!("<Rule><ID>r</ID><Filter></Filter><Status>Enabled</Status>{actions}</Rule>");
    ask("PUT", "/bucket?lifecycle").body(format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>"))
}

const TRANSITIONS: &str = "<Transition><Days>0</Days><StorageClass>STANDARD_IA</StorageClass></Transition>\
    <NoncurrentVersionTransition><NoncurrentDays>3</NoncurrentDays><NewerNoncurrentVersions>2</NewerNoncurrentVersions>\
    <StorageClass>STANDARD_IA</StorageClass></NoncurrentVersionTransition>";

#[tokio::test]
async fn transitions_are_returned_as_they_were_put() {
    let world = with_coding().await;
    ok(&world, lifecycle(TRANSITIONS)).await;
    let stored = ok(&world, ask("GET", "/bucket?lifecycle")).await.text();
    for transition in [
        "<Transition><Days>0</Days><StorageClass>STANDARD_IA</StorageClass></Transition>",
        "<NoncurrentVersionTransition><NewerNoncurrentVersions>2</NewerNoncurrentVersions><NoncurrentDays>3</NoncurrentDays>\
         <StorageClass>STANDARD_IA</StorageClass></NoncurrentVersionTransition>",
    ] {
        assert!(stored.contains(transition), "{stored}");
    }
    let to_glacier = lifecycle(&TRANSITIONS.replace(CODED, "GLACIER"));
    world.client.send(to_glacier).await.expect_error(501, "NotImplemented");
}

#[tokio::test]
async fn rules_with_transitions_can_be_changed_after_coding_is_switched_off() {
    let world = with_coding().await;
    ok(&world, lifecycle(TRANSITIONS)).await;
    world.store.set_coding(false);
    ok(&world, lifecycle(&format!("{TRANSITIONS}<Expiration><Days>3650</Days></Expiration>"))).await;
}

#[tokio::test]
async fn without_coding_objects_are_standard_and_transitions_are_refused() {
    let world = with_coding().await;
    ok(&world, ask("PUT", "/bucket/k").body("x")).await;
    world.store.set_coding(false);
    for request in [
        ask("PUT", "/bucket/k").header(CLASS, CODED).body("y"),
        ask("PUT", "/bucket/k").header(CLASS, CODED).header("x-amz-copy-source", "/bucket/k"),
        ask("POST", "/bucket/k?uploads").header(CLASS, CODED),
    ] {
        ok(&world, request).await;
        assert_eq!(class_of(&world).await, "STANDARD");
    }
    let text = world.client.send(lifecycle(TRANSITIONS)).await.expect_error(501, "NotImplemented").text();
    assert!(text.contains("--coding on") && text.contains("one loss, not two"), "{text}");
}
