//! A bucket that is being filled from another store: whatever arrives in the middle of a request, it is found; no gateway
//! that dies holds it up for good.

use crate::domain_support::stopping::Watch;
use crate::domain_support::*;
use crate::replicas::Replicas;
use crate::waiting::until;
use async_trait::async_trait;
use hayloft_common::id::VersionId;
use hayloft_common::schema::ObjectVersion;
use hayloft_common::schema::setting::{self, Setting as _, Versioning};
use hayloft_gateway::domain::NewBucket;
use hayloft_gateway::domain::{
    Arrival, Bucket, Departure, DomainError, Earlier, Gateway, ListStart, Listed, Listing, ObjectEntry,
    ObjectHead, Origin, Origins, VersionMarker,
};
use hayloft_gateway::origin::fill;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

/// A store that is reached just when its last object has come over, and that has been emptied since.
struct Emptied {
    gateway: Weak<Gateway>,
    bucket: Arc<Bucket>,
}

impl Origins for Emptied {
    fn connect(&self, to: &setting::Origin) -> Result<Arc<dyn Origin>, DomainError> {
        let gateway = self.gateway.upgrade().unwrap();
        block_in_place(|| Handle::current().block_on(put(&gateway, &self.bucket, &to.bucket, b"arrived")))?;
        Ok(Arc::new(Hollow::default()))
    }
}

/// A store without objects. It may list some until they are requested, as if they had just been deleted.
#[derive(Clone, Default)]
struct Hollow {
    listed: Vec<String>,
    asked: Arc<Mutex<BTreeSet<String>>>,
    /// It never answers with its list.
    hangs: bool,
}

impl Origins for Hollow {
    fn connect(&self, _: &setting::Origin) -> Result<Arc<dyn Origin>, DomainError> {
        Ok(Arc::new(self.clone()))
    }
}

/// The bucket there is called `key`.
const ORIGIN: &[u8] =
    br#"{"Endpoint":"http://old","Region":"","Bucket":"key","AccessKeyId":"a","SecretAccessKey":"b"}"#;

#[async_trait]
impl Origin for Hollow {
    async fn open(&self, key: &str, _: Option<Range<u64>>) -> Result<Option<Arrival>, DomainError> {
        self.asked.lock().insert(key.to_owned());
        Ok(None)
    }

    async fn head(&self, _: &str) -> Result<Option<ObjectHead>, DomainError> {
        Ok(None)
    }

    async fn tags(&self, _: &str, _: Option<&str>) -> Result<Option<String>, DomainError> {
        Ok(None)
    }

    async fn keeps_versions(&self) -> Result<bool, DomainError> {
        Ok(false)
    }

    async fn versions(
        &self,
        _: Option<&VersionMarker>,
        _: usize,
    ) -> Result<(Vec<Earlier>, Option<VersionMarker>), DomainError> {
        Ok((Vec::new(), None))
    }

    async fn open_version(&self, _: &str, _: &str) -> Result<Option<Arrival>, DomainError> {
        Ok(None)
    }

    async fn list(
        &self,
        _: &str,
        _: Option<&str>,
        _: &str,
        _: usize,
    ) -> Result<(Vec<Listed<ObjectEntry>>, bool), DomainError> {
        Ok((Vec::new(), false))
    }

    async fn page(&self, _: &str, _: &ListStart, _: usize) -> Result<Listing<ObjectEntry>, DomainError> {
        if self.hangs {
            std::future::pending::<()>().await;
        }
        let version = ObjectVersion {
            id: VersionId([1; 16]),
            modified_ms: 0,
            size: 0,
            etag: "e".into(),
            checksum: None,
            detail: None,
        };
        let entry = |key: &String| Listed::Entry(ObjectEntry { key: key.clone(), version: version.clone() });
        let asked = self.asked.lock();
        Ok(Listing {
            entries: self.listed.iter().filter(|key| !asked.contains(*key)).map(entry).collect(),
            next: None,
        })
    }

    async fn put(&self, _: &str, _: Departure<'_>) -> Result<(), DomainError> {
        Ok(())
    }

    async fn is_copy_of(&self, _: &str, _: &str) -> Result<bool, DomainError> {
        Ok(false)
    }

    async fn delete(&self, _: &str) -> Result<(), DomainError> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_arrives_while_it_is_looked_for_is_found() {
    for versioning in [None, Some(r#"{"Status":"Enabled"}"#)] {
        for call in ["get", "part", "head"] {
            let store = Arc::new(Replicas::new(3, 1));
            let (gateway, bucket) = (gateway(&store), bucket(1));
            let document = versioning.map(|text| text.as_bytes().to_vec());
            gateway.control.set_setting(bucket.id(), Versioning::NUMBER, document).await.unwrap();
            // The name there is the key that arrives.
            gateway
                .control
                .set_setting(bucket.id(), setting::Origin::NUMBER, Some(ORIGIN.to_vec()))
                .await
                .unwrap();
            let origins = Emptied { gateway: Arc::downgrade(&gateway), bucket: bucket.clone() };
            gateway.objects.connect_origins(Arc::new(origins));
            let size = if call == "head" {
                gateway.objects.head(&bucket, "key", None).await.unwrap().version.size
            } else {
                let part = (call == "part").then_some(1);
                let object = gateway.objects.open(&bucket, "key", part).await.unwrap();
                read(object.read(0..u64::MAX)).await.unwrap().len() as u64
            };
            assert_eq!(size, 7, "{call}, {versioning:?}");
            let missing = gateway.objects.head(&bucket, "other", None).await;
            assert!(matches!(missing, Err(DomainError::NoSuchKey { .. })));
        }
    }
}

/// A gateway at the place "here" dies in its first round. Seconds until one at `place` has filled the bucket.
async fn seconds_to_fill_from(place: &str) -> u64 {
    let (store, env) = (Arc::new(Replicas::new(3, 1)), Watch::new().env());
    let [first, next] = [(); 2].map(|()| Gateway::new(env.clone(), store.clone(), config()));
    let old = Hollow { listed: (10..60).map(|n| n.to_string()).collect(), ..Hollow::default() };
    first.objects.connect_origins(Arc::new(Hollow { hangs: true, ..old.clone() }));
    next.objects.connect_origins(Arc::new(old.clone()));
    let bucket = first.control.create_bucket(NewBucket::default()).await.unwrap().id;
    first.control.set_setting(bucket, setting::Origin::NUMBER, Some(ORIGIN.to_vec())).await.unwrap();
    let settings = async || {
        let all = next.control.all_settings().await.unwrap();
        all.into_iter().find(|settings| settings.bucket == bucket).unwrap()
    };

    let dying = env.spawn("fill", fill::watch(Arc::downgrade(&first), env.clone(), "here".into()));
    until("the first is at it", async || !fill::notes(&settings().await).is_empty()).await;
    dying.abort();
    env.spawn("fill", fill::watch(Arc::downgrade(&next), env.clone(), place.into()));
    for seconds in 0..120 {
        let origin: setting::Origin =
            serde_json::from_slice(settings().await.document(setting::Origin::NUMBER).unwrap()).unwrap();
        if origin.is_filled {
            assert!(old.asked.lock().iter().eq(&old.listed), "every key was in somebody's part");
            return seconds;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("the bucket is never filled");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_gateway_goes_on_with_its_part_and_others_take_it_over_after_a_minute() {
    assert!(seconds_to_fill_from("here").await < 30);
    assert!((55..90).contains(&seconds_to_fill_from("there").await));
}
