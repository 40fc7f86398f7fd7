//! The benchmark cases of the K2V (key-value) API: insert, read, batches and polls.
//!
//! Values are small, as is typical of an index or a mailbox.

use super::args::BenchArgs;
use super::measure::{Meter, scattered, timed};
use super::scope::Scope;
use crate::client::{Error, Item, K2v, S3, Settings, pair};
use crate::report::Case;
use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;

/// Bytes of a value.
const VALUE_SIZE: usize = 256;
/// The items in a batch, and the partition keys over which they are spread.
const BATCH: u64 = 1000;
const BATCH_KEYS: u64 = 10;
/// Items that reads choose from.
const ITEMS: u64 = 1000;
/// Sort keys per partition key in the single-item cases.
const PER_PARTITION: u64 = 100;

/// The partition key and sort key of an item.
struct ItemKey {
    key: String,
    sort_key: String,
    index: u64,
}

impl ItemKey {
    fn new(prefix: &str, index: u64) -> Self {
        let key = format!("{prefix}-{:06}", index / PER_PARTITION);
        Self { key, sort_key: format!("{index:08}"), index }
    }

    async fn insert(&self, k2v: &K2v, token: Option<&str>) -> Result<u64, Error> {
        k2v.insert(&self.key, &self.sort_key, token, value(self.index)).await.map(|()| VALUE_SIZE as u64)
    }

    async fn read(&self, k2v: &K2v) -> Result<Item, Error> {
        k2v.read(&self.key, &self.sort_key).await
    }
}

/// Bytes that differ from item to item.
fn value(index: u64) -> Vec<u8> {
    index.to_be_bytes().into_iter().cycle().take(VALUE_SIZE).collect()
}

/// URLs of the K2V ports of a cluster of `hayloft dev`.
pub(crate) fn endpoints_of(cluster: &Path) -> Result<Vec<String>> {
    let text = hayloft_common::text::read_file(cluster)
        .with_context(|| format!("cannot read {}", cluster.display()))?;
    let file: Value = serde_json::from_str(&text).context("the cluster file is not valid JSON")?;
    let urls = file["k2v"]["endpoints"].as_array().cloned().unwrap_or_default();
    Ok(urls.iter().filter_map(|url| url.as_str()).map(str::to_owned).collect())
}

/// Runs the cases that were asked for.
pub(super) async fn all(meter: &Meter, args: &BenchArgs, cases: &mut Vec<Case>) -> Result<()> {
    let names = ["insert", "read", "poll", "batch-insert", "batch-read"];
    let wanted = |name: &str, clients: usize| args.scope.wants(&format!("k2v/{name}/c{clients}"));
    if !args.scope.concurrency.iter().any(|clients| names.iter().any(|name| wanted(name, *clients))) {
        return Ok(());
    }
    let endpoints = match &args.cluster {
        Some(path) => endpoints_of(path)?,
        None => args.k2v_endpoint.clone(),
    };
    if endpoints.is_empty() {
        if args.scope.only.is_empty() {
            println!("no K2V endpoint is known: its cases are left out");
            return Ok(());
        }
        bail!("no K2V endpoint is known: give --k2v-endpoint");
    }
    let (settings, _) = args.settings()?;
    let k2v = K2v::new(meter.env.clone(), &Settings { endpoints, ..settings })?;
    run(meter, &k2v, &args.scope, cases).await
}

/// Runs the cases that `scope` selects, and appends their results to `cases`.
pub(crate) async fn run(meter: &Meter, k2v: &K2v, scope: &Scope, cases: &mut Vec<Case>) -> Result<()> {
    let base = format!("bench-{:x}", meter.env.random_u64());
    for &clients in &scope.concurrency {
        let runner = Cases { meter, scope, k2v: k2v.clone(), prefix: format!("{base}-c{clients}"), clients };
        runner.run(cases).await?;
    }
    Ok(())
}

/// Runs the K2V cases at one concurrency level.
struct Cases<'a> {
    meter: &'a Meter,
    scope: &'a Scope,
    k2v: K2v,
    prefix: String,
    clients: usize,
}

impl Cases<'_> {
    async fn measure<F, W>(&self, cases: &mut Vec<Case>, name: &str, operation: F) -> Result<u64>
    where
        F: Fn(K2v, String, u64) -> W + Clone + Send + 'static,
        W: Future<Output = Result<u64, Error>> + Send,
    {
        let (k2v, prefix) = (self.k2v.clone(), self.prefix.clone());
        let run = move |_: S3, index| operation(k2v.clone(), prefix.clone(), index);
        let name = format!("k2v/{name}/c{}", self.clients);
        let (case, begun) = self.meter.run(&name, self.clients, timed(self.scope), run).await?;
        cases.push(case);
        Ok(begun)
    }

    async fn run(&self, cases: &mut Vec<Case>) -> Result<()> {
        let wanted = |name: &str| self.scope.wants(&format!("k2v/{name}/c{}", self.clients));
        let mut partitions = 0;
        if wanted("insert") {
            let insert = |k2v: K2v, prefix: String, index| async move {
                ItemKey::new(&prefix, index).insert(&k2v, None).await
            };
            partitions = self.measure(cases, "insert", insert).await?.div_ceil(PER_PARTITION);
        }
        if wanted("read") {
            for index in 0..ITEMS {
                ItemKey::new(&format!("{}-r", self.prefix), index).insert(&self.k2v, None).await?;
            }
            let read = |k2v: K2v, prefix: String, index: u64| async move {
                let item_key = ItemKey::new(&format!("{prefix}-r"), scattered(index, ITEMS));
                item_key.read(&k2v).await.map(|_| VALUE_SIZE as u64)
            };
            self.measure(cases, "read", read).await?;
        }
        let mut polled = 0;
        if wanted("poll") {
            polled = self.clients as u64;
            let items = Polled::default();
            for index in 0..polled {
                let item_key = ItemKey::new(&format!("{}-p", self.prefix), index);
                item_key.insert(&self.k2v, None).await?;
                let token =
                    item_key.read(&self.k2v).await?.token.context("an item without a causality token")?;
                items.lock().push((item_key, token));
            }
            let poll_and_write = move |k2v, _, _| poll_and_write(k2v, items.clone());
            self.measure(cases, "poll", poll_and_write).await?;
        }
        let mut batches = 0;
        if wanted("batch-insert") {
            batches = self.measure(cases, "batch-insert", insert_batch).await?;
        }
        if wanted("batch-read") {
            if batches == 0 {
                insert_batch(self.k2v.clone(), self.prefix.clone(), 0).await?;
                batches = 1;
            }
            let read = move |k2v, prefix, index| read_batch(k2v, prefix, scattered(index, batches));
            self.measure(cases, "batch-read", read).await?;
        }
        if self.scope.keep {
            return Ok(());
        }
        let keys = |suffix: &str, count: u64| -> Vec<String> {
            (0..count).map(|n| format!("{}{suffix}-{n:06}", self.prefix)).collect()
        };
        self.clear(keys("", partitions)).await?;
        self.clear(keys("-r", if wanted("read") { ITEMS / PER_PARTITION } else { 0 })).await?;
        self.clear(keys("-p", polled.div_ceil(PER_PARTITION))).await?;
        let parts = (0..batches).flat_map(|batch| (0..BATCH_KEYS).map(move |part| (batch, part)));
        self.clear(parts.map(|(batch, part)| format!("{}-b{batch}-{part}", self.prefix)).collect()).await
    }

    /// Deletes all items of these partition keys, without measuring.
    async fn clear(&self, keys: Vec<String>) -> Result<()> {
        for chunk in keys.chunks(100) {
            let ranges: Vec<_> = chunk.iter().map(|key| json!({ "partitionKey": key })).collect();
            let body = serde_json::to_vec(&ranges)?;
            self.k2v.send("POST", None, &[pair("delete", "")], None, body).await?;
        }
        Ok(())
    }
}

/// Items that are polled, with the tokens of their latest values; one for each client.
type Polled = Arc<Mutex<Vec<(ItemKey, String)>>>;

/// Sends a poll and the write that wakes it concurrently. Returns when the poller has the value.
async fn poll_and_write(k2v: K2v, items: Polled) -> Result<u64, Error> {
    let free = { items.lock().pop() };
    let (item_key, token) = free.ok_or_else(|| Error::Request("more polls than clients".into()))?;
    let poll = k2v.poll(&item_key.key, &item_key.sort_key, &token);
    let next =
        futures::future::try_join(poll, item_key.insert(&k2v, Some(&token))).await.map(|(next, _)| next);
    items.lock().push((item_key, next.as_ref().map_or(token, Clone::clone)));
    next.map(|_| VALUE_SIZE as u64)
}

/// Inserts a batch of 1,000 items, spread over ten partition keys.
async fn insert_batch(k2v: K2v, prefix: String, index: u64) -> Result<u64, Error> {
    let item = |i: u64| {
        let pk = format!("{prefix}-b{index}-{}", i % BATCH_KEYS);
        json!({ "pk": pk, "sk": format!("{i:06}"), "ct": null, "v": STANDARD.encode(value(i)) })
    };
    let items: Vec<Value> = (0..BATCH).map(item).collect();
    let body = serde_json::to_vec(&items).map_err(|error| Error::Request(error.to_string()))?;
    k2v.send("POST", None, &[], None, body).await?;
    Ok(BATCH * VALUE_SIZE as u64)
}

/// Reads a batch written by `insert_batch`, with one search per partition key.
async fn read_batch(k2v: K2v, prefix: String, index: u64) -> Result<u64, Error> {
    let search = |part| json!({ "partitionKey": format!("{prefix}-b{index}-{part}") });
    let searches: Vec<Value> = (0..BATCH_KEYS).map(search).collect();
    let body = serde_json::to_vec(&searches).map_err(|error| Error::Request(error.to_string()))?;
    let response = k2v.send("POST", None, &[pair("search", "")], None, body).await?;
    let found: Value =
        serde_json::from_slice(&response.body).map_err(|error| Error::Malformed(error.to_string()))?;
    let pages = found.as_array().map_or(&[][..], Vec::as_slice);
    let items: usize = pages.iter().map(|page| page["items"].as_array().map_or(0, Vec::len)).sum();
    if items as u64 == BATCH {
        return Ok(BATCH * VALUE_SIZE as u64);
    }
    Err(Error::WrongContent(format!("{items} of {BATCH} items were found")))
}
