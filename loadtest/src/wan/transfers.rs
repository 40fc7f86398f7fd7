//! The workload `transfers`: a backup, a restore and the resync ("refill") of a node that was down, on links of limited rate.

use super::emulator::Emulator;
use super::session::Session;
use super::store::Store;
use super::topology::{HostRole, Topology};
use crate::client::{Content, Error, Payload, S3};
use crate::cluster::block_usage;
use crate::report::document::Transfer;
use anyhow::{Context as _, Result, ensure};
use futures::stream::{self, StreamExt as _};
use hayloft_common::env::Env;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The defaults of boto3 and the AWS CLI.
const PART_SIZE: u64 = 8 << 20;
const CONCURRENCY: usize = 10;
/// The timeout of one request, and of a refill.
const TIMEOUT: Duration = Duration::from_mins(30);
/// The links count as idle when they carry at most `IDLE_BYTES` in `IDLE_PERIOD`.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
const IDLE_BYTES: u64 = 100_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The hosts that send the payload of a transfer.
#[derive(Debug, PartialEq)]
struct Senders {
    hosts: Vec<usize>,
    /// The lower of the senders' total uplink rate and the receiver's downlink rate.
    bytes_per_second: f64,
}

impl Senders {
    fn new(topology: &Topology, hosts: Vec<usize>, down_mbit: Option<f64>) -> Result<Self> {
        let up_mbit: Option<f64> =
            hosts.iter().map(|host| topology.hosts[topology.link_of(*host)].up_mbit).sum();
        let up_mbit = up_mbit.filter(|mbit| *mbit > 0.0).with_context(|| {
            format!(
                "the workload transfers needs zones with limited uplinks, which {} lacks: use --topology homes-dsl, or --uplink",
                topology.name
            )
        })?;
        Ok(Self { hosts, bytes_per_second: down_mbit.map_or(up_mbit, |down| down.min(up_mbit)) * 125_000.0 })
    }

    /// The storage hosts outside the zone of `receiver`.
    fn towards(topology: &Topology, receiver: usize) -> Result<Self> {
        let receiver = &topology.hosts[receiver];
        let mut hosts = topology.with_role(HostRole::Storage);
        hosts.retain(|host| topology.hosts[*host].zone != receiver.zone);
        Self::new(topology, hosts, receiver.down_mbit)
    }

    /// The bytes that these hosts have sent to other zones so far.
    fn sent(&self, emulator: &Emulator) -> u64 {
        emulator.sent_to_other_zones(|host| self.hosts.contains(&host))
    }
}

/// The hosts that send, and those that are stopped, in each transfer.
#[derive(Debug)]
pub(super) struct Plan {
    upload: Senders,
    restore: Senders,
    refill: Senders,
    /// The storage hosts in the gateway's zone.
    local: Vec<usize>,
    /// The storage host that is down during an upload, then restarts and resyncs.
    returning: usize,
}

impl Plan {
    pub(super) fn new(topology: &Topology) -> Result<Self> {
        let gateways = topology.nearest_first(HostRole::Gateway);
        let gateway = *gateways.first().context("no host has the role \"gateway\"")?;
        let restore = Senders::towards(topology, gateway)?;
        let (returning, mut local) =
            (*restore.hosts.last().context("no other zone")?, topology.with_role(HostRole::Storage));
        ensure!(
            local.len() == topology.replication,
            "the workload transfers needs a copy on every storage node, but {} has {} nodes for {} copies: use --topology homes-dsl",
            topology.name,
            local.len(),
            topology.replication
        );
        local.retain(|host| !restore.hosts.contains(host));
        let (upload, refill) =
            (Senders::new(topology, vec![gateway], None)?, Senders::towards(topology, returning)?);
        Ok(Self { upload, restore, refill, local, returning })
    }
}

/// A client that does not retry, and counts its requests.
struct Client {
    s3: S3,
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    sent: u64,
    failures: BTreeMap<String, u64>,
}

fn parts(len: u64) -> impl Iterator<Item = Range<u64>> {
    (0..len.div_ceil(PART_SIZE)).map(move |index| index * PART_SIZE..len.min((index + 1) * PART_SIZE))
}

impl Client {
    fn count<T>(&self, result: Result<T, Error>) -> Option<T> {
        let mut requests = self.requests.lock();
        requests.sent += 1;
        result.inspect_err(|error| *requests.failures.entry(error.to_string()).or_default() += 1).ok()
    }

    /// Performs a multipart upload. Returns `None` if a request failed.
    async fn upload(&self, key: &str, content: Content) -> Option<()> {
        let upload = self.count(self.s3.create_upload(key, &[]).await)?;
        let put = async |(number, range): (u16, Range<u64>)| {
            let payload = Payload::Content { content, offset: range.start, end: range.end };
            Some((number, self.count(self.s3.upload_part(key, &upload, number, payload).await)?))
        };
        let puts = stream::iter((1..).zip(parts(content.len()))).map(put).buffer_unordered(CONCURRENCY);
        let mut parts = puts.collect::<Vec<_>>().await.into_iter().collect::<Option<Vec<_>>>()?;
        parts.sort();
        self.count(self.s3.complete_upload(key, &upload, &parts).await)
    }

    async fn download(&self, key: &str, content: Content) {
        let get = async |range| {
            self.count(self.s3.get_range(key, range, Some(content)).await);
        };
        stream::iter(parts(content.len())).for_each_concurrent(CONCURRENCY, get).await;
    }
}

/// Measures the transfers of one store.
struct Meter<'a> {
    env: &'a Env,
    emulator: &'a Emulator,
    client: Client,
    store: String,
    payload: u64,
    results: &'a mut Vec<Transfer>,
}

impl Meter<'_> {
    /// Runs one transfer and records its result. Traffic is counted until the links are idle again, because copies may be sent after the response.
    /// Returns whether all requests succeeded.
    async fn measure(
        &mut self,
        name: &str,
        senders: &Senders,
        transfer: impl AsyncFnOnce(&Client) -> Result<()>,
    ) -> Result<bool> {
        self.emulator.wait_until_idle(IDLE_PERIOD, IDLE_BYTES).await?;
        println!("{}: {name} of {} MiB", self.store, self.payload >> 20);
        let (before, start) = (senders.sent(self.emulator), self.env.now());
        transfer(&self.client).await?;
        let seconds = self.env.now().saturating_sub(start).as_secs_f64();
        self.emulator.wait_until_idle(IDLE_PERIOD, IDLE_BYTES).await?;
        let Requests { sent: requests, failures } = std::mem::take(&mut *self.client.requests.lock());
        for (error, count) in &failures {
            println!("{}: {name}: FAIL, {count} times: {error}", self.store);
        }
        let succeeded = failures.is_empty();
        self.results.push(Transfer {
            store: self.store.clone(),
            name: name.to_owned(),
            payload: self.payload,
            seconds,
            capacity: senders.bytes_per_second,
            sent: senders.sent(self.emulator) - before,
            requests,
            failures,
        });
        Ok(succeeded)
    }

    async fn upload(&mut self, name: &str, plan: &Plan, key: &str) -> Result<bool> {
        let content = Content::of(key, 1, self.payload);
        let upload = async |client: &Client| {
            client.upload(key, content).await;
            Ok(())
        };
        self.measure(name, &plan.upload, upload).await
    }

    /// Measures the upload, the restore and the refill. A failed upload ends the run, because later steps need its data. Stores other than Hayloft
    /// only run the upload.
    async fn run_all(&mut self, store: &mut Store, plan: &Plan) -> Result<bool> {
        let uploaded = self.upload("upload", plan, "backup").await?;
        let returning = store.operator.as_ref().and_then(|operator| operator.nodes.get(&plan.returning));
        let Some(data) = returning.filter(|_| uploaded).map(|node| node.data.clone()) else {
            return Ok(uploaded);
        };

        plan.local.iter().try_for_each(|host| store.kill_storage(*host))?;
        let content = Content::of("backup", 1, self.payload);
        let restore = async |client: &Client| {
            client.download("backup", content).await;
            Ok(())
        };
        let restored = self.measure("restore", &plan.restore, restore).await?;
        plan.local.iter().try_for_each(|host| store.start_host(*host))?;
        if let Some(operator) = &store.operator {
            operator.wait_until_all_up().await?;
        }

        store.kill_storage(plan.returning)?;
        if !self.upload("upload, one node down", plan, "missed").await? {
            return Ok(false);
        }
        let expected_bytes = block_usage(&data) + self.payload;
        let refill = async |_: &Client| {
            store.start_host(plan.returning)?;
            let filled = async {
                while block_usage(&data) < expected_bytes {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::time::timeout(TIMEOUT, filled).await.context("the returning node is not refilled")
        };
        Ok(self.measure("refill", &plan.refill, refill).await? && restored)
    }
}

/// Transfers `payload` bytes each way with each store, and adds the results to the report. Returns whether Hayloft failed no request.
pub(super) async fn run(env: &Env, session: &mut Session, plan: &Plan, payload: u64) -> Result<bool> {
    let Session { emulator, stores, report, .. } = session;
    let mut passed = true;
    for store in stores {
        let client = Client { s3: store.target(env, 1, TIMEOUT)?.s3, requests: Mutex::default() };
        let results = &mut report.transfers;
        let mut meter = Meter { env, emulator, client, store: store.name.clone(), payload, results };
        // Only Hayloft can fail the run.
        passed &= Box::pin(meter.run_all(store, plan)).await? || store.operator.is_none();
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_senders_uplinks_or_the_receivers_downlink_limit_a_transfer() {
        let mut topology = Topology::load("homes-dsl").unwrap();
        topology.hosts[2].down_mbit = Some(16.0);
        let plan = Plan::new(&topology).unwrap();
        assert_eq!(plan.upload, Senders { hosts: vec![0], bytes_per_second: 1.25e6 });
        assert_eq!(plan.restore, Senders { hosts: vec![1, 2], bytes_per_second: 2.5e6 });
        assert_eq!(plan.refill, Senders { hosts: vec![0, 1], bytes_per_second: 2e6 });
        assert_eq!((plan.local, plan.returning), (vec![0], 2));
    }

    #[test]
    fn other_topologies_are_refused_with_advice() {
        for name in ["one-site", "3dc"] {
            let error = Plan::new(&Topology::load(name).unwrap()).unwrap_err();
            assert!(error.to_string().contains("--topology homes-dsl"), "{error}");
        }
    }
}
