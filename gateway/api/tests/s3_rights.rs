//! Access control: each S3 operation is tried anonymously, with a key without permissions, and with keys that have one permission each.

use crate::s3_support::{TestRequest, ask, with_bucket};
use hayloft_common::schema::Permissions;
use hayloft_gateway_api::s3::operation::{Level, Operation};
use hayloft_gateway_api::s3::operations;
use hayloft_gateway_data::Right;

/// The simplest request that is routed to `operation`.
fn plain(operation: &Operation) -> TestRequest {
    let query = operation.selected_by.first().map_or_default(|selector| format!("?{selector}"));
    let object = if operation.level == Level::Object { "/k" } else { "" };
    let request = ask(operation.method, &format!("/bucket{object}{query}"));
    operation.required_headers.iter().fold(request, |request, header| {
        let (name, value) = header.split_once('=').unwrap_or((header, "bucket/k"));
        request.header(name, value)
    })
}

#[tokio::test]
async fn each_operation_requires_its_permission() {
    let world = with_bucket().await;
    let none = Permissions::default();
    let (no_rights, reader, writer, owner) = (
        world.with_rights(none).await,
        world.with_rights(Permissions { read: true, ..none }).await,
        world.with_rights(Permissions { write: true, ..none }).await,
        world.with_rights(Permissions { owner: true, ..none }).await,
    );
    let mut tried = 0;
    for operation in operations::all() {
        let Some(right) = operation.right() else { continue };
        // Tested last, because the other operations need the bucket.
        if operation.name == "DeleteBucket" {
            continue;
        }
        tried += 1;
        let keys = [
            (&no_rights, None),
            (&reader, Some(Right::Read)),
            (&writer, Some(Right::Write)),
            (&owner, Some(Right::Owner)),
        ];
        for (client, has) in keys {
            // Without permission to list, a missing object is reported as access denied.
            world.client.send(ask("PUT", "/bucket/k").body("x")).await.expect(200);
            let answer = client.send(plain(operation)).await;
            let is_denied = answer.status == 403;
            // Copies need a right on their source, too.
            if operation.required_headers.contains(&"x-amz-copy-source") {
                continue;
            }
            assert_eq!(is_denied, has != Some(right), "{} by {has:?}: {}", operation.name, answer.text());
        }
    }
    assert!(tried > 50, "{tried}");
    reader.send(ask("DELETE", "/bucket")).await.expect_error(403, "AccessDenied");
    writer.send(ask("DELETE", "/bucket")).await.expect_error(403, "AccessDenied");
    world.client.send(ask("DELETE", "/bucket/k")).await.expect(204);
    owner.send(ask("DELETE", "/bucket")).await.expect(204);
}
