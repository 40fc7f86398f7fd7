//! Monotonic reads: a get, head or listing never returns older data than an earlier one, despite partial writes and differing quorums.

use hayloft_gateway_data::{
    BodyChecks, Bucket, DomainError, Gateway, ListRequest, ListStart, ListUploads, Listed, UploadRef,
};
use hayloft_gateway_testing::fixtures::stopping::{Stopping, Watch};
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const KEYS: [&str; 5] = ["a", "b/1", "c/1", "c/2", "d/1"];

/// The observed state of each key. Writes are numbered, and no read may return one below `floor`.
#[derive(Default)]
struct History {
    /// Number of the write, and the ETag that it put (`None`: a delete).
    writes: BTreeMap<&'static str, Vec<(usize, Option<String>)>>,
    floor: BTreeMap<&'static str, usize>,
    count: usize,
}

impl History {
    fn write(&mut self, key: &'static str, etag: Option<String>) -> usize {
        self.count += 1;
        self.writes.entry(key).or_default().push((self.count, etag));
        self.count
    }

    fn raise(&mut self, key: &'static str, to: usize) {
        let floor = self.floor.entry(key).or_default();
        *floor = to.max(*floor);
    }

    /// Records that a read returned `etag` (`None`: no object), attributing it to the earliest write that fits.
    fn saw(&mut self, key: &'static str, etag: Option<&str>) {
        let floor = self.floor.get(key).copied().unwrap_or(0);
        let start = if etag.is_none() && floor == 0 { Some(0) } else { None };
        let writes = self.writes.get(key).into_iter().flatten();
        let first = writes.filter(|(n, put)| *n >= floor && put.as_deref() == etag).map(|(n, _)| *n).min();
        let Some(first) = start.or(first) else {
            panic!("{key} went back to {etag:?} behind write {floor} of {:?}", self.writes.get(key));
        };
        self.raise(key, first);
    }

    /// Records that a listing returned `prefix`, so some key under it exists.
    fn saw_prefix(&mut self, prefix: &str) {
        let keys: Vec<_> = KEYS.into_iter().filter(|key| key.starts_with(prefix)).collect();
        let next = |history: &Self, key: &str| {
            let floor = history.floor.get(key).copied().unwrap_or(0);
            let writes = history.writes.get(key).into_iter().flatten();
            writes.filter(|(n, put)| *n >= floor && put.is_some()).map(|(n, _)| *n).min()
        };
        assert!(keys.iter().any(|key| next(self, key).is_some()), "{prefix} came back");
        if let [key] = keys[..] {
            let first = next(self, key).unwrap();
            self.raise(key, first);
        }
    }
}

#[derive(Clone, Debug)]
enum Op {
    Put(usize),
    Delete(usize),
    Head(usize),
    Get(usize),
    List(bool, bool),
    Dead(usize),
    Changing(bool),
}

fn op() -> impl Strategy<Value = Op> {
    let key = 0..KEYS.len();
    prop_oneof![
        3 => key.clone().prop_map(Op::Put),
        3 => key.clone().prop_map(Op::Delete),
        4 => key.clone().prop_map(Op::Head),
        2 => key.prop_map(Op::Get),
        6 => any::<(bool, bool)>().prop_map(|(delimited, backwards)| Op::List(delimited, backwards)),
        1 => (0..8usize).prop_map(Op::Dead),
        1 => any::<bool>().prop_map(Op::Changing),
    ]
}

enum Answer<T> {
    Found(T),
    Nothing,
    /// The operation failed because of a torn write or too many dead replicas.
    Failed,
}

impl<T> Answer<T> {
    fn of(result: Result<T, DomainError>) -> Self {
        match result {
            Ok(value) => Self::Found(value),
            Err(DomainError::NoSuchKey { .. }) => Self::Nothing,
            Err(DomainError::Unavailable { .. }) => Self::Failed,
            Err(error) => panic!("{error}"),
        }
    }

    fn saw(self, history: &mut History, key: &'static str, etag: impl FnOnce(T) -> String) {
        match self {
            Self::Found(value) => history.saw(key, Some(&etag(value))),
            Self::Nothing => history.saw(key, None),
            Self::Failed => {}
        }
    }
}

async fn list(
    gateway: &Arc<Gateway>,
    bucket: &Bucket,
    delimited: bool,
    max: usize,
) -> Result<(BTreeMap<String, String>, BTreeSet<String>), DomainError> {
    let mut request = ListRequest { delimiter: delimited.then(|| "/".into()), max, ..ListRequest::default() };
    let (mut objects, mut prefixes) = (BTreeMap::new(), BTreeSet::new());
    loop {
        let page = gateway.objects.list(bucket, request.clone()).await?;
        for entry in page.entries {
            match entry {
                Listed::Entry(object) => {
                    objects.insert(object.key, object.version.etag);
                }
                Listed::Prefix(prefix) => {
                    prefixes.insert(prefix);
                }
            }
        }
        match page.next {
            Some(next) => request.start = ListStart::Token(next),
            None => return Ok((objects, prefixes)),
        }
    }
}

struct Run {
    store: Arc<Replicas>,
    gateways: [Arc<Gateway>; 2],
    bucket: Arc<Bucket>,
    history: History,
    replicas: usize,
}

impl Run {
    async fn step(&mut self, n: usize, op: Op) {
        let (gateway, bucket, history) = (&self.gateways[n % 2], &self.bucket, &mut self.history);
        match op {
            Op::Put(key) => {
                let data = n.to_le_bytes();
                let number = history.write(KEYS[key], Some(md5_hex(&data)));
                if let Answer::Found(_) = Answer::of(put(gateway, bucket, KEYS[key], &data).await) {
                    history.raise(KEYS[key], number);
                }
            }
            Op::Delete(key) => {
                let number = history.write(KEYS[key], None);
                if let Answer::Found(()) = Answer::of(gateway.objects.delete(bucket, KEYS[key]).await) {
                    history.raise(KEYS[key], number);
                }
            }
            Op::Head(key) => {
                let head = gateway.objects.head(bucket, KEYS[key], None).await;
                Answer::of(head).saw(history, KEYS[key], |head| head.version.etag);
            }
            Op::Get(key) => {
                let data = get(gateway, bucket, KEYS[key]).await;
                Answer::of(data).saw(history, KEYS[key], |data| md5_hex(&data));
            }
            Op::List(delimited, small) => {
                let max = if small { 1 } else { 1000 };
                let listed = list(gateway, bucket, delimited, max).await;
                if let Answer::Found((objects, prefixes)) = Answer::of(listed) {
                    for prefix in &prefixes {
                        history.saw_prefix(prefix);
                    }
                    for key in KEYS {
                        if !prefixes.iter().any(|prefix| key.starts_with(prefix.as_str())) {
                            history.saw(key, objects.get(key).map(String::as_str));
                        }
                    }
                }
            }
            Op::Dead(which) => {
                for replica in 0..self.replicas {
                    self.store.set_dead(replica, replica == which && self.replicas > 2);
                }
            }
            Op::Changing(changing) => self.store.set_changing(changing),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn reads_never_go_back(
        seed in any::<u64>(),
        ops in prop::collection::vec(op(), 1..60),
        replicas in prop::sample::select(vec![1usize, 2, 3, 3, 3, 4, 5]),
        torn in prop::sample::select(vec![0u8, 60, 130]),
        page in 1usize..6,
    ) {
        runtime().block_on(async {
            let store = Arc::new(Replicas::new(replicas, seed));
            for replica in 0..replicas {
                store.set_stale(replica, 100);
            }
            store.set_page(page);
            store.set_torn(torn);
            let gateways = [gateway(&store), gateway(&store)];
            let bucket = monotonic(&bucket(if seed % 2 == 0 { 1 } else { 4 }));
            let mut run = Run { store, gateways, bucket, history: History::default(), replicas };
            for (n, op) in ops.into_iter().enumerate() {
                run.step(n, op).await;
            }
        });
    }
}

/// Reads a put that reached one of three replicas up to 100 times. Returns whether it vanished after a read had seen it.
async fn read_regresses(seed: u64, on: bool) -> bool {
    let (store, gateway, plain) = setup(seed, 1);
    let bucket = if on { monotonic(&plain) } else { plain };
    store.set_torn(255);
    while put(&gateway, &bucket, "k/1", b"torn").await.is_ok() {}
    // Read repair must not spread the write during the test.
    store.set_torn(if on { 0 } else { 255 });
    let mut seen = false;
    for n in 0..100 {
        let found = if n % 2 == 0 {
            gateway.objects.head(&bucket, "k/1", None).await.is_ok()
        } else {
            !list(&gateway, &bucket, n % 4 == 1, 10).await.unwrap().1.is_empty()
                || !list(&gateway, &bucket, false, 10).await.unwrap().0.is_empty()
        };
        if seen && !found {
            return true;
        }
        seen |= found;
    }
    false
}

#[tokio::test]
async fn reads_can_go_back_without_monotonic_reads() {
    let mut plain = false;
    for seed in 0..20 {
        assert!(!read_regresses(seed, true).await);
        plain |= read_regresses(seed, false).await;
    }
    assert!(plain, "the case under test never occurred");
}

#[tokio::test]
async fn a_prefix_seen_gone_stays_gone() {
    for seed in 0..40 {
        let store = Arc::new(Replicas::new(3, seed));
        let (gateway, bucket) = (gateway(&store), monotonic(&bucket(1)));
        // The object is on two of three replicas, and deleted on one of them. That one and the empty replica agree that it is absent.
        store.set_dead(1, true);
        put(&gateway, &bucket, "d/1", b"x").await.unwrap();
        store.set_dead(1, false);
        store.set_torn(255);
        while gateway.objects.delete(&bucket, "d/1").await.is_ok() {}
        store.set_torn(0);
        let mut gone = false;
        for _ in 0..20 {
            let there = !list(&gateway, &bucket, true, 10).await.unwrap().1.is_empty();
            assert!(!(gone && there), "seed {seed}");
            gone |= !there;
        }
    }
}

#[tokio::test]
async fn matching_replies_need_no_write_back_in_a_stable_layout() {
    for (replicas, extra) in [(1, 0), (2, 1), (3, 0), (4, 1), (5, 0)] {
        let store = Arc::new(Replicas::new(replicas, 1));
        let (gateway, bucket) = (gateway(&store), monotonic(&bucket(1)));
        put(&gateway, &bucket, "k", b"x").await.unwrap();
        let upload = begin_upload(&gateway, upload_of(&bucket, "k")).await;
        let before = store.count("write_rows");
        let confirmations = || (store.count("prepare"), store.count("write_rows") - before);
        get(&gateway, &bucket, "k").await.unwrap();
        gateway.objects.head(&bucket, "k", None).await.unwrap();
        list(&gateway, &bucket, true, 10).await.unwrap();
        gateway.objects.list_parts(&upload, 0, 10).await.unwrap();
        assert_eq!(confirmations(), (extra, extra), "{replicas} copies");
        // During a layout change, matching replies do not prove that a write quorum has the row. An object's row is decided only once.
        store.set_changing(true);
        gateway.objects.head(&bucket, "k", None).await.unwrap();
        gateway.objects.list_parts(&upload, 0, 10).await.unwrap();
        assert_eq!(confirmations(), (1, extra + 1));
    }
}

#[tokio::test]
async fn a_read_fails_if_its_write_back_fails() {
    for seed in 0..20 {
        let store = Arc::new(Replicas::new(3, seed));
        let (gateway, bucket) = (gateway(&store), monotonic(&bucket(1)));
        store.set_torn(255);
        while put(&gateway, &bucket, "k", b"torn").await.is_ok() {}
        // With all replicas up, the two without the write would decide against it.
        // The chance is 255 in 256: a hundred reads of which most see the torn write.
        let mut failed = 0;
        for n in 0..100 {
            (0..3).for_each(|replica| store.set_dead(replica, replica == n % 3));
            match gateway.objects.head(&bucket, "k", None).await {
                Ok(_) => break,
                Err(DomainError::Unavailable { .. }) => failed += 1,
                Err(DomainError::NoSuchKey { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
        assert!(failed > 0, "seed {seed}");
    }
}

#[tokio::test]
async fn reads_of_parts_uploads_and_copy_sources_are_monotonic() {
    for seed in 0..60 {
        let store = Arc::new(Replicas::new(3, seed));
        let (gateway, bucket) = (gateway(&store), monotonic(&bucket(1)));
        let create = || upload_of(&bucket, "k/1");
        let upload = begin_upload(&gateway, create()).await;
        store.set_torn(255);
        let part = || gateway.objects.put_part(upload.clone(), 1, BodyChecks::default(), body_of(b"x", 1));
        while part().await.is_ok() {}
        while gateway.objects.create_upload(create()).await.is_ok() {}
        while put(&gateway, &bucket, "source", b"x").await.is_ok() {}
        store.set_torn(0);
        let (mut parts, mut uploads, mut source) = (0, 1, false);
        for _ in 0..20 {
            let found = gateway.objects.list_parts(&upload, 0, 10).await.unwrap().parts.len();
            assert!(found >= parts);
            parts = found;
            let request = ListUploads { max: 10, ..ListUploads::default() };
            let found = gateway.objects.list_uploads(&bucket, request).await.unwrap().entries.len();
            assert!(found >= uploads);
            uploads = found;
            match gateway.objects.head(&bucket, "source", None).await {
                Ok(head) => {
                    gateway.objects.copy(&head, copy_of(&bucket, "copy")).await.unwrap();
                    source = true;
                }
                Err(_) => assert!(!source),
            }
        }
    }
}

#[tokio::test]
async fn the_setting_is_per_bucket_and_the_last_change_wins() {
    let store = Arc::new(Replicas::new(3, 1));
    let behind = gateway_with(&store, -YEARS_10_MS, config());
    let gateway = gateway(&store);
    let row = create_bucket(&gateway, "mono", None).await.row.clone();
    assert!(!row.monotonic_reads.value);
    gateway.control.set_monotonic_reads(row.id, true).await.unwrap();
    assert!(behind.control.bucket_info(row.id).await.unwrap().row.monotonic_reads.value);
    behind.control.set_monotonic_reads(row.id, false).await.unwrap();
    assert!(!gateway.control.bucket_info(row.id).await.unwrap().row.monotonic_reads.value);
}

/// An object and an upload on two of three replicas, of which one is read along with the third.
async fn lagging(seed: u64) -> (Arc<Replicas>, UploadRef) {
    let store = Arc::new(Replicas::new(3, seed));
    store.set_dead(0, true);
    put(&gateway(&store), &bucket(1), "k", b"x").await.unwrap();
    let upload = begin_upload(&gateway(&store), upload_of(&monotonic(&bucket(1)), "k")).await;
    store.set_dead(0, false);
    store.set_dead(1, true);
    (store, upload)
}

#[tokio::test(start_paused = true)]
async fn an_expired_read_is_not_written_back() {
    let (none, long) = (Duration::ZERO, Duration::from_secs(31));
    for (monotonic_jump, wall_jump, late) in [(none, none, false), (long, none, true), (none, long, true)] {
        let (store, watch) = (lagging(1).await.0, Watch::new());
        let stopping = Stopping::new(&store);
        let gateway = Gateway::new(watch.env(), stopping.clone(), config());
        let stop = || {
            let watch = watch.clone();
            stopping.after("read_row", move |_| watch.forward(monotonic_jump, wall_jump));
        };
        let writes = || store.calls()["write_rows"];
        let before = writes();
        stop();
        gateway.objects.head(&bucket(1), "k", None).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(writes() - before, usize::from(!late));

        let (store, upload) = lagging(2).await;
        let stopping = Stopping::new(&store);
        let gateway = Gateway::new(watch.env(), stopping.clone(), config());
        // A clock that jumps once costs another read.
        for (jumps, fails) in [(2, late), (1, false)] {
            let watch = watch.clone();
            stopping.after_each("read_row", jumps, move |_| watch.forward(monotonic_jump, wall_jump));
            let read = gateway.objects.list_parts(&upload, 0, 10).await.map(drop);
            assert_eq!(matches!(read, Err(DomainError::Unavailable { .. })), fails, "{read:?}");
        }
    }
}
