//! What the soak test does beside its load. Each round removes what it has written, so that the stored data stays the same.

use crate::client::scratch::Scratch;
use crate::client::{Content, If, K2v, Payload, S3, Settings, pair};
use crate::feed::receiver::Receiver;
use crate::load::{Op, Target};
use crate::peer::{BUCKET, write_private};
use crate::wan::hayloft::RECOVERY_KEY;
use crate::wan::store::Store;
use crate::wan::topology::Topology;
use anyhow::{Context as _, Result, ensure};
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;

pub(super) const DESCRIPTION: &str = "The load's bucket is encrypted, has a quota, notifies a webhook and is replicated. Every round also opens new connections for \
    multipart uploads, copies, conditional writes and K2V polls in a versioned, erasure-coded bucket. The rounds take turns with a snapshot, a restore from a \
    recovery point, a scrub and a block scan. Keys are rotated once, and a site is cut off now and then. Points and deleted data expire within minutes.";
const VERSIONED: &str = "versioned";
const REPLICA: &str = "replica";
const PART_SIZE: u64 = 5 << 20;

pub(super) struct Features<'a> {
    env: &'a Env,
    store: &'a Store,
    webhook: Receiver,
    events: usize,
    /// The option that names the recovery key.
    key_option: String,
}

impl<'a> Features<'a> {
    pub(super) async fn enable(env: &'a Env, store: &'a Store, topology: &Topology) -> Result<Self> {
        let webhook = Receiver::listen(env, &format!("{}:0", Topology::address(topology.client()))).await?;
        let (file, Settings { endpoints, access_key, secret_key, region, .. }) =
            (&store.operator()?.token, &store.settings);
        let (secret, key_option) = (
            file.with_file_name("secret_key"),
            format!("--recovery-key-file={}", file.with_file_name(RECOVERY_KEY).display()),
        );
        write_private(&secret, secret_key)?;
        let features = Self { env, store, webhook, events: 0, key_option };
        for bucket in [VERSIONED, REPLICA] {
            features.run(&format!("bucket create {bucket}"), &[]).await?;
            features
                .run(&format!("bucket allow {bucket} --read --write --owner --key {access_key}"), &[])
                .await?;
        }
        let target = format!(
            "target add offsite --bucket {BUCKET} --url {} --region {region} --key {access_key} --secret-file",
            endpoints[0]
        );
        features.run(&target, &[&secret.to_string_lossy()]).await?;
        for command in [
            format!("bucket versioning {VERSIONED} on"),
            format!("bucket set-class {VERSIONED} coded"),
            format!("bucket set-quotas {BUCKET} --max-size 10G"),
            format!("bucket replicate {BUCKET} --to offsite/{REPLICA} --deletes"),
            format!("target add hook --webhook {} --bucket {BUCKET}", features.webhook.url),
            format!("bucket notify {BUCKET} --to hook --event put,delete"),
        ] {
            features.run(&command, &[]).await?;
        }
        Ok(features)
    }

    /// Only the words in `more` may contain spaces.
    async fn run(&self, command: &str, more: &[&str]) -> Result<()> {
        self.store
            .operator()?
            .run(&command.split(' ').chain(more.iter().copied()).collect::<Vec<_>>())
            .await
            .map(drop)
    }

    pub(super) async fn rotate_keys(&self) -> Result<()> {
        self.run("rotate --yes", &[&self.key_option]).await
    }

    pub(super) async fn round(&mut self, number: u64) -> Result<()> {
        let settings = Settings { bucket: VERSIONED.to_owned(), ..self.store.settings.clone() };
        let scratch = Scratch::open(S3::new(self.env.clone(), &settings)?).await?;
        let (s3, prefix) = (&scratch.s3, scratch.s3.new_prefix("round"));
        let [parts, copy, lock] = ["parts", "copy", "lock"].map(|name| format!("{prefix}{name}"));
        let content = Content::of(&parts, 1, PART_SIZE + 1000);
        s3.put_multipart(&parts, content, PART_SIZE, &[]).await?;
        s3.copy(&parts, &copy).await?;
        s3.create_upload(&parts, &[]).await?;
        let etag = s3.put_new(&lock, Payload::Bytes("first".into())).await?;
        s3.put_if(&lock, "second".into(), If::Etag(&etag)).await?;
        let k2v = K2v::new(self.env.clone(), &Settings { endpoints: self.store.k2v.clone(), ..settings })?;
        k2v.insert("soak", "item", None, prefix.clone().into_bytes()).await?;
        Op::ItemPoll { partition: "soak".into(), sort: "item".into() }
            .run(&Target { env: self.env.clone(), s3: s3.clone(), k2v: Some(k2v.clone()) })
            .await?;
        k2v.send("POST", None, &[pair("delete", "")], None, br#"[{"partitionKey":"soak"}]"#.to_vec()).await?;
        match number % 4 {
            0 => {
                self.run("recovery-points take", &[]).await?;
                let at = write_iso(self.env.wall_millis());
                scratch.clear().await?;
                self.run(
                    &format!("bucket restore {VERSIONED} --at {at} --key {copy} --from-points --yes"),
                    &[&self.key_option],
                )
                .await?;
            }
            1 => self.run("repair scrub start", &[]).await?,
            2 => {
                self.run(&format!("bucket snapshot {VERSIONED} soak"), &[]).await?;
                self.run(&format!("bucket snapshot drop {VERSIONED} soak --yes"), &[]).await?;
            }
            _ => self.run("repair blocks", &[]).await?,
        }
        s3.get(&copy, |_| Ok(Some(content))).await.context("cannot read a copy")?;
        self.run("status --details", &[]).await?;
        self.events += self.webhook.take()?.len();
        scratch.close().await
    }

    /// Fails unless the background work has kept up.
    pub(super) async fn check(&self) -> Result<()> {
        ensure!(self.events + self.webhook.take()?.len() > 0, "the webhook got no event");
        crate::peer::wait(&mut [], "a complete replica and a clean verification", async || {
            self.run(&format!("bucket verify {BUCKET}"), &[]).await?;
            self.run("verify", &[]).await
        })
        .await
    }
}
