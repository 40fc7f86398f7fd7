//! Defines the workloads: the data that each preloads, and the sequence of requests that its clients send. Does no I/O.

use super::lock::Lease;
use super::op::Op;
use super::shape::{Request, Shape};
use super::zipf::Zipf;
use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt as _};

/// The chunk size of a virtual disk in the `volumes` workload, and the pack size in `backup`.
const CHUNK_SIZE: u64 = 4 << 20;
/// Bytes that a virtual machine reads or writes at a time.
const SECTOR: u64 = 4 << 10;
/// Chunks of each volume.
const CHUNKS_PER_VOLUME: u32 = 4;
/// How often a volume client renews its lock, and merges written sectors into a chunk. One step is one request.
const STEPS_PER_RENEWAL: u64 = 64;
const STEPS_PER_MERGE: u64 = 1024;
/// Lock renewals after which the holder dies and the standby takes over.
const RENEWALS_PER_TERM: u64 = 4;
/// The number of items per partition in the `k2v` workload.
const ITEMS_PER_PARTITION: u32 = 100;
const VALUE_SIZE: usize = 256;
/// Mailboxes, and messages that each has at the beginning.
const MAILBOXES: u64 = 64;
const MESSAGES: u64 = 8;
/// Bytes of an entry of a mailbox's index.
const INDEX_ENTRY: usize = 200;

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Reads, writes and deletes of popular and unpopular objects, 1 KiB to 1 MiB.
    Mixed,
    /// A backup program: packs of 4 MiB, an index, a snapshot, checks and occasional restores.
    Backup,
    /// Reads only: pages, scripts and pictures, some of them very popular.
    Website,
    /// Listings of a bucket with very many keys, whole and by folder.
    Listing,
    /// Objects of 64 MiB, written and read.
    Large,
    /// Disks of virtual machines: 4 KiB read and written at random in chunks of 4 MiB, each disk behind a lock object that
    /// is taken over when its holder dies.
    Volumes,
    /// Items of K2V: read, written, listed, polled.
    K2v,
    /// Mailboxes: messages are objects, their index and flags are K2V items, and clients wait for new mail.
    Mail,
}

/// Sizes of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// Objects of `mixed` and `website`, items of `k2v`.
    pub objects: u32,
    /// Keys of `listing`.
    pub keys: u32,
    /// Disks of `volumes`; clients share them.
    pub volumes: u32,
}

/// A workload: objects to begin with, and an endless sequence of requests for each client.
#[derive(Clone, Debug)]
pub struct WorkloadGenerator {
    kind: Kind,
    scale: Scale,
    prefix: String,
    zipf: Zipf,
    shape: Shape,
}

/// Where one client is in its sequence.
#[derive(Clone, Debug)]
pub struct Client {
    random: SmallRng,
    client_id: u64,
    step: u64,
}

impl Client {
    /// A client whose requests are determined by `random` and `client_id`.
    pub fn new(random: SmallRng, client_id: u64) -> Self {
        Self { random, client_id, step: 0 }
    }
}

fn old_message(number: u64) -> String {
    format!("old-{number:03}")
}

/// The mailbox and name of each preloaded message.
fn old_mail() -> impl Iterator<Item = (u64, String)> {
    (0..MAILBOXES).flat_map(|mailbox| (0..MESSAGES).map(move |number| (mailbox, old_message(number))))
}

/// The size of a message. Every sixteenth message has a large attachment.
fn mail_size(number: u64) -> u64 {
    if number.is_multiple_of(16) { 700 << 10 } else { 2048 + number % 30_000 }
}

impl WorkloadGenerator {
    /// Creates a workload whose keys all start with `prefix`.
    pub fn new(kind: Kind, scale: Scale, prefix: &str) -> Self {
        Self {
            kind,
            scale,
            prefix: prefix.to_owned(),
            zipf: Zipf::new(scale.objects, 0.99),
            shape: Shape::default(),
        }
    }

    pub(crate) fn with_shape(self, shape: &Shape) -> Self {
        Self { shape: shape.clone(), ..self }
    }

    /// The sizes and requests of a mixed load; empty for the others, which have no options for them.
    pub(crate) fn describe_shape(&self) -> String {
        if self.kind == Kind::Mixed { self.shape.describe(self.scale.objects) } else { String::new() }
    }

    fn hot_object(&self) -> String {
        format!("{}hot", self.prefix)
    }

    fn object(&self, number: u32) -> String {
        format!("{}o/{}/{number:06}", self.prefix, number % 16)
    }

    /// The partition key and sort key of K2V item `number`.
    fn item(&self, number: u32) -> (String, String) {
        (self.partition(&format!("p{}", number / ITEMS_PER_PARTITION)), format!("{number:08}"))
    }

    /// A partition key of this workload. It has no slashes, because it is part of a URL path.
    fn partition(&self, name: &str) -> String {
        format!("{}{name}", self.prefix.replace('/', "-"))
    }

    fn message(&self, mailbox: u64, message: &str) -> String {
        format!("{}mail/{mailbox:03}/{message}", self.prefix)
    }

    fn chunk(&self, volume: u32, chunk: u32) -> String {
        format!("{}vol-{volume:03}/chunk-{chunk:04}", self.prefix)
    }

    /// Objects to write before the load begins, with their sizes.
    pub fn objects(&self) -> Vec<(String, u64)> {
        let prefix = &self.prefix;
        match self.kind {
            Kind::Mixed | Kind::Website => {
                let hot =
                    self.shape.has(Request::Hot).then(|| (self.hot_object(), self.shape.largest_size()));
                (0..self.scale.objects)
                    .map(|number| (self.object(number), self.shape.size_of(number)))
                    .chain(hot)
                    .collect()
            }
            Kind::Backup => {
                (0..16).map(|pack| (format!("{prefix}data/{pack:02}/old-{pack}"), CHUNK_SIZE)).collect()
            }
            Kind::Listing => (0..self.scale.keys)
                .map(|key| (format!("{prefix}list/{:03}/{key:07}", key / 1000), 16))
                .collect(),
            Kind::Large => (0..2).map(|number| (format!("{prefix}large/{number}"), 64 << 20)).collect(),
            Kind::Volumes => (0..self.scale.volumes)
                .flat_map(|volume| (0..CHUNKS_PER_VOLUME).map(move |chunk| (volume, chunk)))
                .map(|(volume, chunk)| (self.chunk(volume, chunk), CHUNK_SIZE))
                .collect(),
            Kind::K2v => Vec::new(),
            Kind::Mail => old_mail()
                .map(|(mailbox, message)| {
                    (self.message(mailbox, &message), mail_size(message.len() as u64 + mailbox))
                })
                .collect(),
        }
    }

    /// What to write before the load begins.
    pub fn preload_ops(&self) -> Vec<Op> {
        let objects = self.objects().into_iter().map(|(key, size)| Op::Put { key, size });
        let items: Vec<Op> = match self.kind {
            Kind::K2v => (0..self.scale.objects)
                .map(|number| self.item(number))
                .map(|(partition, sort)| Op::ItemPut { partition, sort, size: VALUE_SIZE })
                .collect(),
            Kind::Mail => old_mail()
                .map(|(mailbox, sort)| {
                    let partition = self.partition(&format!("box{mailbox}"));
                    Op::ItemPut { partition, sort, size: INDEX_ENTRY }
                })
                .collect(),
            _ => Vec::new(),
        };
        objects.chain(items).collect()
    }

    /// Generates the client's next request.
    pub fn next(&self, client: &mut Client) -> Op {
        let step = client.step;
        client.step += 1;
        let client_id = client.client_id;
        let random = &mut client.random;
        match self.kind {
            Kind::Mixed => self.mixed(random),
            Kind::Website => {
                let key = self.object(self.zipf.draw(random));
                if random.random_bool(0.05) { Op::Head { key } } else { Op::Get { key } }
            }
            Kind::Backup => self.backup(random, client_id, step),
            Kind::Listing => self.listing(random, step),
            Kind::Large => {
                let prefix = &self.prefix;
                if step.is_multiple_of(2) {
                    Op::Put { key: format!("{prefix}large/new-{client_id}-{}", step % 8), size: 64 << 20 }
                } else {
                    Op::Get { key: format!("{prefix}large/{}", random.random_range(0..2)) }
                }
            }
            Kind::Volumes => self.volumes(random, client_id, step),
            Kind::K2v => {
                let (partition, sort) = self.item(self.zipf.draw(random));
                match random.random_range(0..100) {
                    0..50 => Op::ItemGet { partition, sort },
                    50..85 => Op::ItemPut { partition, sort, size: VALUE_SIZE },
                    85..95 => Op::ItemList { partition },
                    _ => Op::ItemPoll { partition, sort },
                }
            }
            Kind::Mail => self.mail(random, client_id, step),
        }
    }

    /// One step of a mail client's cycle: store a message and its index entry, list the mailbox, read three messages, flag one, and poll
    /// for changes.
    fn mail(&self, random: &mut impl Rng, client_id: u64, step: u64) -> Op {
        let mailbox = client_id % MAILBOXES;
        let partition = self.partition(&format!("box{mailbox}"));
        let new = format!("new-{client_id:05}-{:06}", step / 8);
        let old = old_message(random.random_range(0..MESSAGES));
        match step % 8 {
            0 => Op::Put { key: self.message(mailbox, &new), size: mail_size(random.random()) },
            1 => Op::ItemPut { partition, sort: new, size: INDEX_ENTRY },
            2 => Op::ItemList { partition },
            3..6 => Op::Get { key: self.message(mailbox, &old) },
            6 => Op::ItemPut { partition, sort: old, size: INDEX_ENTRY },
            _ => Op::ItemPoll { partition, sort: old },
        }
    }

    fn mixed(&self, random: &mut impl Rng) -> Op {
        let number = self.zipf.draw(random);
        let key = self.object(number);
        let size = self.shape.size_of(number);
        match self.shape.draw(random) {
            Request::Get => Op::Get { key },
            Request::Head => Op::Head { key },
            Request::Put => Op::Put { key, size },
            Request::Delete => Op::Delete { key: format!("{key}-gone") },
            Request::List => {
                Op::List { prefix: format!("{}o/{}/", self.prefix, number % 16), delimiter: false }
            }
            Request::Range => {
                let len = self.shape.range_size().min(size);
                Op::GetRange { key, from: random.random_range(0..size / len) * len, len }
            }
            Request::Hot => Op::GetHot { key: self.hot_object() },
        }
    }

    /// One step of a backup cycle: upload eight packs, an index and a snapshot, list the packs, and read a range of one.
    fn backup(&self, random: &mut impl Rng, client_id: u64, step: u64) -> Op {
        let prefix = &self.prefix;
        let round = step / 12;
        match step % 12 {
            pack @ 0..8 => Op::Put {
                key: format!("{prefix}data/{pack:02}/{client_id}-{round}-{pack}"),
                size: CHUNK_SIZE,
            },
            8 => Op::Put { key: format!("{prefix}index/{client_id}-{round}"), size: 100 << 10 },
            9 => Op::Put { key: format!("{prefix}snapshots/{client_id}-{round}"), size: 1 << 10 },
            10 => Op::List { prefix: format!("{prefix}data/"), delimiter: false },
            _ => {
                let pack = random.random_range(0..16);
                let from = random.random_range(0..CHUNK_SIZE - (512 << 10));
                Op::GetRange { key: format!("{prefix}data/{pack:02}/old-{pack}"), from, len: 512 << 10 }
            }
        }
    }

    /// Usually lists one random page, and occasionally all keys.
    fn listing(&self, random: &mut impl Rng, step: u64) -> Op {
        let prefix = format!("{}list/", self.prefix);
        if step % 20 == 19 {
            return Op::ListAll { prefix, keys: u64::from(self.scale.keys) };
        }
        let folder = random.random_range(0..self.scale.keys.div_ceil(1000).max(1));
        if step.is_multiple_of(2) {
            Op::List { prefix: format!("{prefix}{folder:03}/"), delimiter: false }
        } else {
            Op::List { prefix, delimiter: true }
        }
    }

    /// Reads a sector from its chunk, or writes it as a separate overlay object. Overlays are periodically merged by rewriting the chunk. A volume's
    /// first two clients alternate as the holder of its lock.
    fn volumes(&self, random: &mut impl Rng, client_id: u64, step: u64) -> Op {
        let volumes = u64::from(self.scale.volumes.max(1));
        let (volume, machine) = ((client_id % volumes) as u32, client_id / volumes);
        let term = step / STEPS_PER_RENEWAL / RENEWALS_PER_TERM;
        // A restarted machine has a new holder name, so it does not recognize its old lock.
        if step.is_multiple_of(STEPS_PER_RENEWAL) && term % 2 == machine {
            let key = format!("{}vol-{volume:03}/lock", self.prefix);
            return Op::Lock { key, lease: Lease { holder: format!("machine-{machine}-{term}") } };
        }
        if step % STEPS_PER_MERGE == STEPS_PER_MERGE - 1 {
            return Op::MergeChunk {
                key: self.chunk(volume, random.random_range(0..CHUNKS_PER_VOLUME)),
                size: CHUNK_SIZE,
            };
        }
        let chunk = self.chunk(volume, random.random_range(0..CHUNKS_PER_VOLUME));
        let from = random.random_range(0..CHUNK_SIZE / SECTOR) * SECTOR;
        if random.random_bool(0.5) {
            Op::GetRange { key: chunk, from, len: SECTOR }
        } else {
            Op::Put { key: format!("{chunk}.{from:08}"), size: SECTOR }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;
    use std::collections::{BTreeMap, BTreeSet};

    const SCALE: Scale = Scale { objects: 200, keys: 2500, volumes: 3 };

    fn draw(kind: Kind, client_id: u64, count: usize) -> Vec<Op> {
        let work = WorkloadGenerator::new(kind, SCALE, "p/");
        let mut client = Client::new(SmallRng::seed_from_u64(client_id), client_id);
        (0..count).map(|_| work.next(&mut client)).collect()
    }

    fn counts(ops: &[Op]) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        for op in ops {
            *counts.entry(op.name()).or_default() += 1;
        }
        counts
    }

    #[test]
    fn requests_are_deterministic_and_differ_between_clients() {
        for kind in Kind::value_variants() {
            assert_eq!(draw(*kind, 1, 100), draw(*kind, 1, 100));
            assert_ne!(draw(*kind, 1, 100), draw(*kind, 2, 100), "{kind:?}");
        }
    }

    #[test]
    fn workloads_read_only_preloaded_data() {
        for kind in Kind::value_variants() {
            let work = WorkloadGenerator::new(*kind, SCALE, "p/");
            let (objects, needed): (BTreeMap<_, _>, _) =
                (work.objects().into_iter().collect(), work.preload_ops());
            for op in draw(*kind, 5, 2000) {
                match op {
                    Op::Get { key } | Op::Head { key } | Op::MergeChunk { key, .. } => {
                        assert!(objects.contains_key(&key), "{kind:?} {key}");
                    }
                    Op::ItemGet { partition, sort } | Op::ItemPoll { partition, sort } => {
                        let writes_item = |op: &Op| matches!(op, Op::ItemPut { partition: p, sort: s, .. } if (p, s) == (&partition, &sort));
                        assert!(needed.iter().any(writes_item), "{kind:?} {partition} {sort}");
                    }
                    Op::GetRange { key, from, len } => assert!(from + len <= objects[&key], "{kind:?} {key}"),
                    Op::ListAll { prefix, keys } => {
                        let listed = objects.keys().filter(|key| key.starts_with(&prefix)).count();
                        assert_eq!(listed as u64, keys);
                    }
                    Op::List { prefix, .. } if *kind == Kind::Listing => {
                        assert!(objects.keys().any(|key| key.starts_with(&prefix)), "{prefix}");
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn mixes_are_as_described() {
        let mixed = counts(&draw(Kind::Mixed, 1, 10_000));
        assert!((5700..6300).contains(&mixed["get"]) && (1500..1900).contains(&mixed["put"]), "{mixed:?}");
        let backup = counts(&draw(Kind::Backup, 1, 120));
        assert_eq!((backup["put"], backup["list"], backup["get-range"]), (100, 10, 10));
        let sizes: BTreeSet<_> = (0..1000).map(|number| Shape::default().size_of(number)).collect();
        assert_eq!(sizes.len(), 5);
    }

    #[test]
    fn a_chosen_mix_reads_only_within_the_chosen_sizes() {
        #[derive(clap::Parser)]
        struct Options {
            #[command(flatten)]
            shape: Shape,
        }
        let words = ["", "--sizes=100,200KiB", "--mix=range=3,hot=1", "--range-size=4KiB"];
        let options: Options = clap::Parser::parse_from(words);
        let work = WorkloadGenerator::new(Kind::Mixed, SCALE, "p/").with_shape(&options.shape);
        let objects: BTreeMap<_, _> = work.objects().into_iter().collect();
        let mut client = Client::new(SmallRng::seed_from_u64(1), 1);
        let ops: Vec<_> = (0..4000).map(|_| work.next(&mut client)).collect();
        assert!((900..1100).contains(&counts(&ops)["get-hot"]));
        for op in ops {
            match op {
                Op::GetHot { key } => assert_eq!(objects[&key], 200 << 10),
                Op::GetRange { key, from, len } => {
                    assert!([100, 4096].contains(&len) && from + len <= objects[&key]);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn one_machine_at_a_time_renews_a_volume_lock() {
        let locks = |client_id| -> Vec<(usize, String)> {
            let ops = draw(Kind::Volumes, client_id, (4 * RENEWALS_PER_TERM * STEPS_PER_RENEWAL) as usize)
                .into_iter()
                .enumerate();
            ops.filter_map(|(step, op)| match op {
                Op::Lock { lease, .. } => {
                    Some((step / (RENEWALS_PER_TERM * STEPS_PER_RENEWAL) as usize, lease.holder))
                }
                _ => None,
            })
            .collect()
        };
        let volumes = u64::from(SCALE.volumes);
        let (first, second, other) = (locks(0), locks(volumes), locks(2 * volumes));
        let terms =
            |renewals: &[(usize, String)]| renewals.iter().map(|(term, _)| *term).collect::<BTreeSet<_>>();
        assert_eq!((terms(&first), terms(&second)), (BTreeSet::from([0, 2]), BTreeSet::from([1, 3])));
        assert!(other.is_empty(), "the other clients only read and write");
    }
}
