//! A client that fills a bucket with every kind of data, and remembers what was acknowledged.

use crate::archive::BucketClient;
use crate::clients::{Failure, SimContext};
use crate::content::{ContentSpec, body, read};
use crate::journal::{Intent, Response};
use crate::world::RunningGateway;
use anyhow::{Context as _, ensure};
use hayloft_common::k2v::{Context, Item};
use hayloft_common::schema::feed::ChangeKind;
use hayloft_common::schema::setting::{ObjectLock, Setting as _, Versioning};
use hayloft_common::schema::{Lock, ObjectMetadata};
use hayloft_gateway::data::{
    BodyChecks, Bucket, CreateUpload, Deletion, DomainError, PutObject, UploadRef, VersionName,
};
use hayloft_proto::quorum::k2v::insert_of;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

pub(super) const LARGE: u64 = 32 << 10;
/// Attempts of a request that meets a restarted node or the run's small RPC limits.
const ATTEMPTS: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Large,
    Small,
    Part,
    Item,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protection {
    None,
    Versions,
    Locks,
}

pub(super) struct Client {
    ctx: SimContext,
    bucket: Arc<Bucket>,
    protection: Protection,
    objects: Vec<(ContentSpec, VersionName)>,
    items: Vec<ContentSpec>,
    /// The keys of items whose write had an unknown outcome. A node may have stored one, and repair then copies it to the others.
    doubtful_items: Vec<String>,
    /// The writes of which every attempt was refused for lack of space.
    refused: Vec<(Kind, String)>,
    /// The number of attempts that were repeated, and may have taken effect.
    repeats: AtomicUsize,
    uploads: Vec<UploadRef>,
}

impl Client {
    pub(super) async fn create(ctx: &SimContext, protection: Protection) -> anyhow::Result<Self> {
        let owner = BucketClient::create(ctx, 0, "filled".into()).await?;
        if protection != Protection::None {
            owner.set(Versioning::NUMBER, Some(json!({"Status": "Enabled"}))).await?;
        }
        if protection == Protection::Locks {
            owner.set(ObjectLock::NUMBER, Some(json!({"ObjectLockEnabled": "Enabled"}))).await?;
        }
        let (objects, items, doubtful_items, refused, repeats, uploads) = Default::default();
        Ok(Self {
            ctx: ctx.clone(),
            bucket: owner.bucket,
            protection,
            objects,
            items,
            doubtful_items,
            refused,
            repeats,
            uploads,
        })
    }

    /// Sends a request about `subject` through the gateways in turn.
    async fn call<
        S: Clone,
        T: Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        subject: &S,
        work: impl Fn(RunningGateway, Arc<Bucket>, S) -> F,
    ) -> Result<T, Failure> {
        self.retry(|gateway| {
            self.ctx.call(gateway, |daemon| work(daemon, self.bucket.clone(), subject.clone()))
        })
        .await
    }

    /// As [`Self::call`], for a write of the object `key`. Each attempt enters the journal, because a failed one can leave a version.
    async fn write_object<
        S: Clone,
        T: Response + Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        (key, intent): (&str, Intent),
        subject: &S,
        work: impl Fn(RunningGateway, Arc<Bucket>, S) -> F,
    ) -> Result<T, Failure> {
        let journal = &self.ctx.other_journal;
        self.retry(|gateway| {
            let result = self.ctx.call(gateway, |daemon| work(daemon, self.bucket.clone(), subject.clone()));
            journal.record(journal.begin(key, intent), result)
        })
        .await
    }

    async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        send_through: impl Fn(usize) -> F,
    ) -> Result<T, Failure> {
        let mut attempt = 1;
        loop {
            let gateway = self.ctx.history.generation() as usize % self.ctx.world.knobs.gateways.len();
            match send_through(gateway).await {
                Err(Failure::Domain(DomainError::Unavailable { .. } | DomainError::Overloaded { .. }))
                    if attempt < ATTEMPTS =>
                {
                    attempt += 1;
                    self.repeats.fetch_add(1, Relaxed);
                }
                result => return result,
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }

    /// Returns whether there was space. Any other failure is an error.
    pub(super) async fn write(&mut self, kind: Kind) -> anyhow::Result<bool> {
        // Contents whose generation is a multiple of 3 are compressible.
        let generation = 3 * self.ctx.history.generation() + 1;
        let len = if kind == Kind::Small { 3 << 10 } else { LARGE };
        let content = ContentSpec::fresh(&format!("filler{generation}"), generation, len);
        let (key, earlier_repeats) = (content.origin.0.clone(), self.repeats.load(Relaxed));
        let result = match kind {
            Kind::Large | Kind::Small => self.put(content).await,
            Kind::Part => self.put_part(&content).await,
            Kind::Item => self.put_item(content).await,
        };
        let repeats = self.repeats.load(Relaxed) - earlier_repeats;
        self.ctx.world.log.event("t", format!("fill [{key}] with {kind:?}, {repeats} repeats: {result:?}"));
        match result {
            Err(Failure::Domain(DomainError::NoSpace { .. } | DomainError::SpoolFull { .. })) => {
                if repeats == 0 {
                    self.refused.push((kind, key));
                } else if kind == Kind::Item {
                    self.doubtful_items.push(key);
                }
                Ok(false)
            }
            result => result
                .map(|()| true)
                .with_context(|| format!("a write of {kind:?} was refused, but not for space")),
        }
    }

    async fn put(&mut self, content: ContentSpec) -> Result<(), Failure> {
        let legal_hold = (self.protection == Protection::Locks).then_some(true);
        let write = (content.origin.0.as_str(), Intent::Create(ChangeKind::Put, content.len));
        let done = self.write_object(write, &content, |daemon, bucket, content| async move {
            let (key, mut metadata) = (content.origin.0.clone(), content.metadata());
            metadata.set_lock(Lock { retention: None, legal_hold });
            let put = PutObject { bucket, key, metadata, checks: BodyChecks::default(), class: None };
            daemon.gateway.objects.put(put, body(&content, 0..content.len, 0)).await
        });
        let version = done.await?.version;
        self.objects.push((content, version));
        Ok(())
    }

    async fn put_part(&mut self, content: &ContentSpec) -> Result<(), Failure> {
        let created = self.call(&content.origin.0, |daemon, bucket, key| async move {
            let create = CreateUpload {
                bucket: bucket.clone(),
                key: key.clone(),
                metadata: ObjectMetadata::default(),
                checksum: None,
                class: None,
            };
            Ok(UploadRef { upload: daemon.gateway.objects.create_upload(create).await?, bucket, key })
        });
        let upload = created.await?;
        self.uploads.push(upload.clone());
        self.call(&(upload, content.clone()), |daemon, _, (upload, content)| async move {
            daemon
                .gateway
                .objects
                .put_part(upload, 1, BodyChecks::default(), body(&content, 0..content.len, 0))
                .await
                .map(drop)
        })
        .await
    }

    async fn put_item(&mut self, content: ContentSpec) -> Result<(), Failure> {
        let item = insert_of(&content.origin.0, "", Context::default(), Some(content.bytes(0..content.len)));
        self.call(&item, |daemon, bucket, item| async move {
            Ok(daemon.k2v.insert(bucket.id(), vec![item]).await?)
        })
        .await?;
        self.items.push(content);
        Ok(())
    }

    pub(super) fn locked_bytes(&self) -> u64 {
        self.objects
            .iter()
            .filter(|_| self.protection == Protection::Locks)
            .map(|(content, _)| content.len)
            .sum()
    }

    /// Converts the objects to the coded class, as far as there is space.
    pub(super) async fn convert(&self) -> anyhow::Result<()> {
        for (content, _) in &self.objects {
            let converted = self.call(&content.origin.0, |daemon, bucket, key| async move {
                let objects = &daemon.gateway.objects;
                objects.transition(&bucket, &key, objects.head(&bucket, &key, None).await?.version.id).await
            });
            match converted.await {
                Ok(_) | Err(Failure::Domain(DomainError::NoSpace { .. })) => {}
                Err(failure) => return Err(failure).context("a conversion failed"),
            }
        }
        Ok(())
    }

    /// Reads back everything that was acknowledged, and deletes what is not locked.
    pub(super) async fn check_and_delete(&self) -> anyhow::Result<()> {
        for (content, version) in &self.objects {
            let key = &content.origin.0;
            let mismatch = self.call(content, |daemon, bucket, content| async move {
                read(
                    daemon.gateway.objects.open(&bucket, &content.origin.0, None).await?,
                    &content,
                    0..u64::MAX,
                )
                .await
            });
            let mismatch = mismatch.await;
            ensure!(matches!(mismatch, Ok(None)), "[{key}] is not intact: {mismatch:?}");
            let versions = match self.protection {
                Protection::None => vec![None],
                Protection::Versions => vec![None, Some(*version)],
                Protection::Locks => Vec::new(),
            };
            for version in versions {
                let intent = version.map_or(Intent::Delete, Intent::RemoveVersion);
                let deleted = self.write_object((key, intent), key, |daemon, bucket, key| async move {
                    daemon
                        .gateway
                        .objects
                        .remove(&bucket, Deletion { key, version, ..Deletion::default() })
                        .await
                });
                deleted.await.with_context(|| format!("a full cluster cannot delete [{key}] {version:?}"))?;
            }
        }
        for upload in &self.uploads {
            let aborted = self.call(upload, |daemon, _, upload| async move {
                daemon.gateway.objects.abort_upload(&upload).await
            });
            aborted.await.context("a full cluster cannot delete an upload")?;
        }
        for content in &self.items {
            let key = &content.origin.0;
            let item = self.read_item(key).await?;
            ensure!(
                item.values().contains(&Some(&content.bytes(0..content.len))),
                "the item [{key}] is lost"
            );
            self.delete_item(key, item.context()).await.context("a full cluster cannot delete an item")?;
        }
        Ok(())
    }

    /// Checks that no write that was refused for lack of space can be read.
    pub(super) async fn check_refused(&self) -> anyhow::Result<()> {
        for (kind, key) in &self.refused {
            let is_visible = match kind {
                Kind::Item => self.read_item(key).await?.values().iter().any(Option::is_some),
                Kind::Large | Kind::Small => {
                    let found = self.call(key, |daemon, bucket, key| async move {
                        match daemon.gateway.objects.head(&bucket, &key, None).await {
                            Err(DomainError::NoSuchKey { .. }) => Ok(false),
                            result => result.map(|_| true),
                        }
                    });
                    found.await?
                }
                Kind::Part => {
                    let upload = self.uploads.iter().find(|upload| upload.key == *key);
                    let Some(upload) = upload else { continue };
                    let found = self.call(upload, |daemon, _, upload| async move {
                        match daemon.gateway.objects.list_parts(&upload, 0, 1).await {
                            Err(DomainError::NoSuchUpload { .. }) => Ok(false),
                            result => result.map(|page| !page.parts.is_empty()),
                        }
                    });
                    found.await?
                }
            };
            ensure!(!is_visible, "the {kind:?} [{key}] was refused for lack of space, but can be read");
            self.ctx.tally("space: refusal checked");
        }
        Ok(())
    }

    /// Deletes the items with an unknown outcome that were stored, and can be read by now. A full replica that lacks such an item
    /// refuses its deletion, so that is left to a later call.
    pub(super) async fn delete_doubtful_items(&self) -> anyhow::Result<()> {
        for key in &self.doubtful_items {
            let item = self.read_item(key).await?;
            if item.values().iter().any(Option::is_some) {
                match self.delete_item(key, item.context()).await {
                    Err(Failure::Domain(DomainError::NoSpace { .. })) => {}
                    deleted => deleted?,
                }
            }
        }
        Ok(())
    }

    async fn read_item(&self, key: &String) -> Result<Item, Failure> {
        let found = self.call(key, |daemon, bucket, key| async move {
            Ok(daemon.k2v.read(bucket.id(), &key, &[String::new()], false).await?)
        });
        Ok(found.await?.pop().flatten().unwrap_or_default())
    }

    async fn delete_item(&self, key: &str, context: Context) -> Result<(), Failure> {
        let deletion = insert_of(key, "", context, None);
        let deleted = self.call(&deletion, |daemon, bucket, item| async move {
            Ok(daemon.k2v.insert(bucket.id(), vec![item]).await?)
        });
        deleted.await.map(drop)
    }
}
