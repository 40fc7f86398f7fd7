//! Checks at compile time that every operation's future is `Send`, whatever the lifetimes of its arguments. Closures over borrowed values in
//! streams can break this, which otherwise shows only where the future is boxed.

use super::*;
use hayloft_common::k2v::Context;
use hayloft_common::schema::{KeyId, KeyRow, Permissions, Quotas};
use std::ops::Range;

fn check<T>(_: impl Future<Output = T> + Send) {}

#[expect(clippy::too_many_arguments, reason = "one of each kind of argument")]
#[allow(dead_code, reason = "it has to compile, not to run")]
fn every_operation_is_send<'a>(
    gateway: &'a Arc<Gateway>,
    bucket: &'a Bucket,
    key: &'a KeyId,
    name: &'a str,
    head: &'a ObjectHead,
    upload: &'a UploadRef,
    put: PutObject,
    copy: CopyObject,
    complete: CompleteUpload,
    create: CreateUpload,
    row: &'a KeyRow,
    bodies: (Body, Body),
) {
    let id = bucket.id();
    check(gateway.objects.put(put, bodies.0));
    check(gateway.objects.open(bucket, name, None));
    check(gateway.objects.head(bucket, name, None));
    check(gateway.objects.delete(bucket, name));
    check(gateway.objects.delete_many(bucket, Vec::new()));
    check(gateway.objects.copy(head, copy));
    check(gateway.objects.transition(bucket, name, head.version.id));
    check(gateway.objects.list(bucket, ListRequest::default()));
    check(gateway.objects.list_uploads(bucket, ListUploads::default()));
    check(gateway.objects.create_upload(create));
    check(gateway.objects.put_part(upload.clone(), 1, BodyChecks::default(), bodies.1));
    check(gateway.objects.copy_part(upload.clone(), 1, head, None::<Range<u64>>, None));
    check(gateway.objects.list_parts(upload, 0, 1));
    check(gateway.objects.complete_upload(complete));
    check(gateway.objects.abort_upload(upload));
    check(gateway.control.resolve(name));
    check(gateway.control.list_buckets_of(row));
    check(gateway.control.create_bucket_as(key, name));
    check(gateway.objects.delete_bucket(bucket));
    check(gateway.control.create_bucket(NewBucket::default()));
    check(gateway.control.list_buckets());
    check(gateway.control.bucket_info(id));
    check(gateway.control.set_quotas(id, Quotas::default()));
    check(gateway.control.allow(id, key, Permissions::ALL));
    check(gateway.control.add_global_alias(id, name));
    check(gateway.control.remove_global_alias(id, name));
    check(gateway.control.add_local_alias(id, key, name));
    check(gateway.control.remove_local_alias(id, key, name));
    check(gateway.control.key(key));
    check(gateway.control.list_keys());
    check(gateway.control.create_key(NewKey::default()));
    check(gateway.control.update_key(key, KeyChange::default()));
    check(gateway.control.delete_key(key));
    items_are_send(gateway, bucket, name);
}

fn items_are_send<'a>(gateway: &'a Arc<Gateway>, bucket: &'a Bucket, name: &'a str) {
    let (searches, deletes): (&'a [K2vSearch], &'a [K2vDelete]) = (&[], &[]);
    check(gateway.items.read(bucket, name, name));
    check(gateway.items.insert(bucket, name, name, Context::new(), None));
    check(gateway.items.insert_batch(bucket, Vec::new()));
    check(gateway.items.read_batch(bucket, searches));
    check(gateway.items.delete_batch(bucket, deletes));
    check(gateway.items.index(bucket, None, (None, None), 1, false));
    check(gateway.items.poll_item(bucket, name, name, Context::new(), std::time::Duration::ZERO));
    let poll = RangePoll::default();
    check(gateway.items.poll_range(bucket, &poll, std::time::Duration::ZERO));
}
