//! Access keys and buckets: permissions, aliases, and how stale the cache may be.
use hayloft_common::schema::{KeyId, Permissions};
use hayloft_gateway_api::auth::{AuthSource, Caller, Payload};
use hayloft_gateway_api::authorize::{AccessRequest, Action, Requester};
use hayloft_gateway_data::{Bucket, DomainError, Gateway, KeyChange, ListUploads, NewKey, Right};
use hayloft_gateway_testing::fixtures::stopping::Watch;
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use std::sync::Arc;

#[tokio::test]
async fn a_bucket_is_made_once_used_and_deleted_when_empty() {
    let store = Arc::new(Replicas::new(3, 1));
    store.set_stale(2, 128);
    let gateway = gateway(&store);
    let (mine, other) = (create_key(&gateway, true).await, create_key(&gateway, true).await);
    let created = gateway.control.create_bucket_as(&mine, "photos").await.unwrap();
    let again = gateway.control.create_bucket_as(&mine, "photos").await;
    assert!(matches!(again, Err(DomainError::BucketAlreadyOwnedByYou { .. })));
    let taken = gateway.control.create_bucket_as(&other, "photos").await;
    assert!(matches!(taken, Err(DomainError::BucketAlreadyExists { .. })));
    let bad = gateway.control.create_bucket_as(&mine, "Photos").await;
    assert!(matches!(bad, Err(DomainError::InvalidBucketName { .. })));
    let unprivileged = create_key(&gateway, false).await;
    let refused = gateway.control.create_bucket_as(&unprivileged, "poor").await;
    assert!(matches!(refused, Err(DomainError::CreateBucketDenied)));

    let bucket = authorize(&gateway, &mine, "photos", Right::Write).await.unwrap();
    assert_eq!(bucket.id(), created.id());
    put(&gateway, &bucket, "a", b"x").await.unwrap();
    assert!(matches!(gateway.objects.delete_bucket(&bucket).await, Err(DomainError::BucketNotEmpty { .. })));
    gateway.objects.delete(&bucket, "a").await.unwrap();
    gateway.objects.delete_bucket(&bucket).await.unwrap();
    assert!(matches!(gateway.control.resolve("photos").await, Err(DomainError::NoSuchBucket { .. })));
    let gone = authorize(&gateway, &mine, "photos", Right::Read).await;
    assert!(matches!(gone, Err(DomainError::NoSuchBucket { .. })));
    let new = gateway.control.create_bucket_as(&other, "photos").await.unwrap();
    assert_ne!(new.id(), created.id());
}

#[tokio::test]
async fn deleting_a_bucket_aborts_its_open_uploads() {
    let gateway = gateway(&Arc::new(Replicas::new(3, 4)));
    let mine = create_key(&gateway, true).await;
    let bucket = gateway.control.create_bucket_as(&mine, "photos").await.unwrap();
    for n in 0..40 {
        begin_upload(&gateway, upload_of(&bucket, &(n % 30).to_string())).await;
    }
    let open = async || {
        let list = ListUploads { max: 50, ..ListUploads::default() };
        gateway.objects.list_uploads(&bucket, list).await.unwrap().entries.len()
    };
    assert_eq!(open().await, 40);
    gateway.objects.delete_bucket(&bucket).await.unwrap();
    assert_eq!(open().await, 0);
}

#[tokio::test]
async fn permissions_are_granted_and_revoked_and_denials_bypass_the_cache() {
    let store = Arc::new(Replicas::new(3, 2));
    let (here, there) = (gateway(&store), gateway_with(&store, -YEARS_10_MS, config()));
    let (owner, guest) = (create_key(&here, true).await, create_key(&here, false).await);
    let bucket = here.control.create_bucket_as(&owner, "shared").await.unwrap();
    let denied = authorize(&here, &guest, "shared", Right::Read).await;
    assert!(matches!(denied, Err(DomainError::AccessDenied { .. })));
    // A grant at another gateway applies here immediately, although this gateway has cached the key.
    let read = Permissions { read: true, ..Permissions::default() };
    there.control.allow(bucket.id(), &guest, read).await.unwrap();
    authorize(&here, &guest, "shared", Right::Read).await.unwrap();
    let denied = authorize(&here, &guest, "shared", Right::Write).await;
    assert!(matches!(denied, Err(DomainError::AccessDenied { .. })));
    // The gateway with the slow clock revokes the permission. The later change still wins.
    there.control.deny(bucket.id(), &guest, read).await.unwrap();
    let denied = authorize(&there, &guest, "shared", Right::Read).await;
    assert!(matches!(denied, Err(DomainError::AccessDenied { .. })));
    let info = here.control.bucket_info(bucket.id()).await.unwrap();
    assert_eq!(info.keys.iter().filter(|k| k.permissions.any()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_revocation_at_another_gateway_applies_soon() {
    let store = Arc::new(Replicas::new(3, 3));
    let env = Watch::new().env();
    let [here, there] = [(); 2].map(|()| Gateway::new(env.clone(), store.clone(), config()));
    let owner = create_key(&here, true).await;
    let bucket = here.control.create_bucket_as(&owner, "shared").await.unwrap();
    authorize(&here, &owner, "shared", Right::Read).await.unwrap();
    there.control.deny(bucket.id(), &owner, Permissions::ALL).await.unwrap();
    let mut seconds = 0;
    while authorize(&here, &owner, "shared", Right::Read).await.is_ok() {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        seconds += 1;
        assert!(seconds <= 6, "the revoked permission still grants access");
    }
}

#[tokio::test]
async fn cached_rights_need_no_round_trip() {
    let store = Arc::new(Replicas::new(3, 4));
    let gateway = gateway(&store);
    let owner = create_key(&gateway, true).await;
    gateway.control.create_bucket_as(&owner, "mine").await.unwrap();
    authorize(&gateway, &owner, "mine", Right::Owner).await.unwrap();
    let before = store.calls();
    authorize(&gateway, &owner, "mine", Right::Write).await.unwrap();
    assert_eq!(store.calls(), before);
}

#[tokio::test]
async fn keys_expire_and_their_deletion_is_permanent() {
    let store = Arc::new(Replicas::new(3, 5));
    let gateway = gateway(&store);
    let id = create_key(&gateway, false).await;
    let row = gateway.control.key(&id).await.unwrap();
    assert_eq!((row.name.value.as_str(), row.secret.len()), ("test", 64));
    let change = KeyChange { name: Some("other".into()), expires_ms: Some(Some(1)), create_bucket: None };
    gateway.control.update_key(&id, change).await.unwrap();
    assert!(matches!(gateway.control.key(&id).await, Err(DomainError::NoSuchKeyId { .. })));
    assert_eq!(gateway.control.key_info(&id).await.unwrap().name.value, "other");
    assert_eq!(gateway.control.list_keys().await.unwrap().len(), 1);
    gateway.control.delete_key(&id).await.unwrap();
    assert!(gateway.control.list_keys().await.unwrap().is_empty());
    assert!(matches!(gateway.control.key_info(&id).await, Err(DomainError::NoSuchKeyId { .. })));
    let import = gateway.control.import_key(id, "secret".into(), NewKey::default()).await;
    assert!(matches!(import, Err(DomainError::KeyExists { .. })));
    gateway.control.import_key(KeyId("GK1".into()), "secret".into(), NewKey::default()).await.unwrap();
    assert_eq!(gateway.control.key(&KeyId("GK1".into())).await.unwrap().secret, "secret");
}

#[tokio::test]
async fn aliases_can_be_added_moved_and_local_to_a_key() {
    let store = Arc::new(Replicas::new(3, 6));
    store.set_stale(0, 128);
    let gateway = gateway(&store);
    let owner = create_key(&gateway, true).await;
    let one = gateway.control.create_bucket_as(&owner, "one").await.unwrap();
    let two = create_bucket(&gateway, "two", None).await;
    let last = gateway.control.remove_global_alias(one.id(), "one").await;
    assert!(matches!(last, Err(DomainError::LastAlias { .. })));
    gateway.control.add_global_alias(one.id(), "uno").await.unwrap();
    gateway.control.remove_global_alias(one.id(), "one").await.unwrap();
    assert!(matches!(gateway.control.resolve("one").await, Err(DomainError::NoSuchBucket { .. })));
    gateway.control.add_global_alias(two.id(), "one").await.unwrap();
    assert_eq!(gateway.control.resolve("one").await.unwrap().id(), two.id());
    let taken = gateway.control.add_global_alias(one.id(), "two").await;
    assert!(matches!(taken, Err(DomainError::BucketAlreadyExists { .. })));

    // The key's local alias takes precedence over the global one.
    gateway.control.add_local_alias(one.id(), &owner, "two").await.unwrap();
    assert_eq!(authorize(&gateway, &owner, "two", Right::Read).await.unwrap().id(), one.id());
    let row = gateway.control.key(&owner).await.unwrap();
    let names: Vec<_> =
        gateway.control.list_buckets_of(&row).await.unwrap().into_iter().map(|b| b.name).collect();
    assert_eq!(names, ["two", "uno"]);
    gateway.control.remove_local_alias(one.id(), &owner, "two").await.unwrap();
    let denied = authorize(&gateway, &owner, "two", Right::Read).await;
    assert!(matches!(denied, Err(DomainError::AccessDenied { .. })));
    assert_eq!(gateway.control.list_buckets().await.unwrap().len(), 2);
}

#[tokio::test]
async fn counters_sum_the_shards() {
    let (_, gateway, bucket) = setup(7, 8);
    for n in 0..20 {
        put(&gateway, &bucket, &format!("k{n}"), &[1; 10]).await.unwrap();
    }
    let counters = gateway.control.counters(&bucket.row).await.unwrap();
    assert_eq!((counters.objects, counters.bytes), (20, 200));
}

#[tokio::test]
async fn a_bucket_created_at_another_gateway_is_reported_as_already_owned() {
    let store = Arc::new(Replicas::new(3, 12));
    let (here, there) = (gateway(&store), gateway(&store));
    let mine = create_key(&here, true).await;
    // This gateway now caches the key, without its permissions on the second bucket.
    here.control.create_bucket_as(&mine, "first").await.unwrap();
    there.control.create_bucket_as(&mine, "second").await.unwrap();
    let again = here.control.create_bucket_as(&mine, "second").await;
    assert!(matches!(again, Err(DomainError::BucketAlreadyOwnedByYou { .. })), "{again:?}");
}

/// Returns the bucket if the key has the permission, using the same check as a real operation.
pub(crate) async fn authorize(
    gateway: &Gateway,
    key: &KeyId,
    name: &str,
    right: Right,
) -> Result<Arc<Bucket>, DomainError> {
    let key = Some(gateway.control.key(key).await?);
    let caller = Caller {
        key,
        session: None,
        payload: Payload::Unsigned,
        auth_source: AuthSource::Header,
        signature: None,
    };
    let requester = Requester::new(caller, &http::HeaderMap::new(), &request_info(""), 0);
    let wanted = AccessRequest::new(requester, name, Action { name: "s3:DeleteBucket", right });
    Ok(hayloft_gateway_api::authorize::authorize(gateway, wanted).await?.bucket().clone())
}
