//! Tests of locks against an in-memory object store that can lose responses.

use super::*;
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Default)]
struct MemoryStore {
    stored: Option<Observed>,
    writes: u64,
    reads: u64,
    /// The number of upcoming writes that get no response. Every second one of them is still applied.
    responses_to_drop: u64,
    down: bool,
    /// This many of the next writes fail to connect.
    connect_failures: u64,
    /// Whether the store supports long polling, as Hayloft does.
    supports_long_poll: bool,
}

#[derive(Clone, Default)]
struct SharedStore(Arc<Mutex<MemoryStore>>);

impl Object for SharedStore {
    async fn get(&self) -> Result<Option<Observed>, LockError> {
        tokio::task::yield_now().await;
        let mut memory = self.0.lock();
        memory.reads += 1;
        if memory.down {
            return Err(LockError::Unavailable("down".into()));
        }
        Ok(memory.stored.clone())
    }

    async fn wait(&self, known: &Observed, seconds: u64) -> Result<Option<Observed>, LockError> {
        let changed = async {
            let is_waiting =
                |memory: &MemoryStore| memory.supports_long_poll && memory.stored.as_ref() == Some(known);
            while is_waiting(&self.0.lock()) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(seconds), changed).await;
        self.get().await
    }

    async fn put(&self, precondition: &Precondition, state: &LockState) -> Result<PutOutcome, LockError> {
        tokio::task::yield_now().await;
        let mut memory = self.0.lock();
        if memory.down {
            return Ok(PutOutcome::Unknown("down".into()));
        }
        if memory.connect_failures > 0 {
            memory.connect_failures -= 1;
            return Err(LockError::Unavailable("connection refused".into()));
        }
        let lost = memory.responses_to_drop > 0;
        if lost {
            memory.responses_to_drop -= 1;
            if memory.responses_to_drop.is_multiple_of(2) {
                return Ok(PutOutcome::Unknown("lost".into()));
            }
        }
        let current_etag = memory.stored.as_ref().map(|stored| stored.etag.clone());
        let is_precondition_met = match precondition {
            Precondition::Absent => current_etag.is_none(),
            Precondition::Etag(etag) => current_etag.as_ref() == Some(etag),
        };
        if !is_precondition_met {
            return Ok(PutOutcome::Refused);
        }
        memory.writes += 1;
        let etag = memory.writes.to_string();
        memory.stored = Some(Observed { etag: etag.clone(), state: state.clone() });
        Ok(if lost { PutOutcome::Unknown("lost".into()) } else { PutOutcome::Written(etag) })
    }
}

struct TokioClock(tokio::time::Instant);

impl hayloft_common::env::Clock for TokioClock {
    fn wall_micros(&self) -> u64 {
        1_700_000_000_000_000
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
}

fn env() -> Env {
    let mut env = Env::real();
    env.clock = Arc::new(TokioClock(tokio::time::Instant::now()));
    env
}

fn lock(env: &Env, object: &SharedStore) -> Lock<SharedStore> {
    Lock { env: env.clone(), object: object.clone() }
}

fn request(wait: Option<u64>) -> AcquireRequest {
    AcquireRequest {
        owner: "test".into(),
        lease: Duration::from_secs(30),
        wait: wait.map(Duration::from_secs),
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_exclusive_and_the_fencing_token_increases() {
    let (env, object) = (env(), SharedStore::default());
    let (first, second) = (lock(&env, &object), lock(&env, &object));
    for round in 0..3 {
        let held = first.acquire(&request(None)).await.unwrap().unwrap();
        assert_eq!(held.state.fence, 2 * round + 1);
        assert_eq!(second.acquire(&request(Some(20))).await.unwrap(), None);
        assert!(first.release(held.token()).await.unwrap());
        assert!(first.release(held.token()).await.unwrap(), "release is idempotent");
        let next = second.acquire(&request(Some(0))).await.unwrap().unwrap();
        assert_eq!(next.state.fence, 2 * round + 2);
        assert!(!first.release(held.token()).await.unwrap(), "the lock has a new holder");
        assert!(second.release(next.token()).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn expired_lock_is_taken_over_and_renewal_reports_the_loss() {
    let (env, object) = (env(), SharedStore::default());
    let (first, second) = (lock(&env, &object), lock(&env, &object));
    let mut held = first.acquire(&request(None)).await.unwrap().unwrap();
    let before = env.now();
    let next = second.acquire(&request(None)).await.unwrap().unwrap();
    let waited = env.now().saturating_sub(before);
    assert!((Duration::from_secs(33)..Duration::from_secs(36)).contains(&waited), "{waited:?}");
    assert!(held.until() < next.sent && next.state.fence == 2);
    assert_eq!(first.renew(&mut held).await.unwrap(), Renewed::Lost);
    assert!(object.0.lock().reads < 30, "too many reads");
}

#[tokio::test(start_paused = true)]
async fn long_polling_acquires_a_released_lock_immediately() {
    let (env, object) = (env(), SharedStore::default());
    object.0.lock().supports_long_poll = true;
    let client = || async {
        let lock = lock(&env, &object);
        let held = lock.acquire(&request(None)).await.unwrap().unwrap();
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(lock.release(held.token()).await.unwrap());
    };
    tokio::join!(client(), client(), client());
    assert!(env.now() < Duration::from_millis(60_100), "{:?}", env.now());
    assert!(object.0.lock().reads < 20, "too many reads");
}

#[tokio::test(start_paused = true)]
async fn long_polling_respects_the_timeout_and_the_lease() {
    let (env, object) = (env(), SharedStore::default());
    object.0.lock().supports_long_poll = true;
    let (first, second) = (lock(&env, &object), lock(&env, &object));
    first.acquire(&request(None)).await.unwrap().unwrap();
    assert_eq!(second.acquire(&request(Some(5))).await.unwrap(), None);
    assert_eq!(env.now().as_secs(), 5);
    second.acquire(&request(None)).await.unwrap().unwrap();
    assert_eq!(env.now().as_secs(), 5 + 33);
}

#[tokio::test(start_paused = true)]
async fn renewed_lock_is_not_taken_over() {
    let (env, object) = (env(), SharedStore::default());
    let (first, second) = (lock(&env, &object), lock(&env, &object));
    let mut held = first.acquire(&request(None)).await.unwrap().unwrap();
    let token = held.token().to_owned();
    let keep_alive = tokio::time::timeout(Duration::from_mins(10), first.keep_alive(&mut held));
    let long_wait = request(Some(500));
    let (renewal, other) = tokio::join!(keep_alive, second.acquire(&long_wait));
    assert!(renewal.is_err() && other.unwrap().is_none());
    assert!(first.release(&token).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_can_not_renew_stops_before_others_take_over() {
    let (env, object) = (env(), SharedStore::default());
    let (first, second) = (lock(&env, &object), lock(&env, &object));
    let mut held = first.acquire(&request(None)).await.unwrap().unwrap();
    // This client first reads the lock right after it was written, so it takes over as early as possible.
    let watcher = async { second.acquire(&request(None)).await.map(|held| (held, env.now())) };
    let holder = async {
        object.0.lock().down = true;
        let reason = first.keep_alive(&mut held).await.unwrap();
        object.0.lock().down = false;
        (reason, env.now())
    };
    let (taken, (reason, stopped)) = tokio::join!(watcher, holder);
    assert!(reason.contains("in time"), "{reason}");
    assert!(stopped < taken.unwrap().1);
}

#[tokio::test(start_paused = true)]
async fn lock_operations_recover_from_lost_responses() {
    for responses_to_drop in 1..5 {
        let (env, object) = (env(), SharedStore::default());
        let first = lock(&env, &object);
        object.0.lock().responses_to_drop = responses_to_drop;
        let mut held = first.acquire(&request(None)).await.unwrap().unwrap();
        assert_eq!(held.state.fence, 1);
        object.0.lock().responses_to_drop = responses_to_drop;
        while first.renew(&mut held).await.unwrap() != Renewed::Yes {}
        assert_eq!(Some(&held.etag), object.0.lock().stored.as_ref().map(|stored| &stored.etag));
        object.0.lock().responses_to_drop = responses_to_drop;
        assert!(first.release(held.token()).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn contending_clients_each_acquire_the_lock_once() {
    let (env, object) = (env(), SharedStore::default());
    let critical_section = Mutex::new((0u32, Vec::new()));
    let client = || async {
        let lock = lock(&env, &object);
        let held = lock.acquire(&request(None)).await.unwrap().unwrap();
        critical_section.lock().0 += 1;
        assert_eq!(critical_section.lock().0, 1);
        tokio::time::sleep(Duration::from_secs(1)).await;
        critical_section.lock().0 -= 1;
        critical_section.lock().1.push(held.state.fence);
        assert!(lock.release(held.token()).await.unwrap());
    };
    tokio::join!(client(), client(), client(), client(), client(), client(), client(), client());
    assert_eq!(critical_section.into_inner().1, (1..=8).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn writes_that_could_not_be_sent_are_retried() {
    let (env, object) = (env(), SharedStore::default());
    let first = lock(&env, &object);
    object.0.lock().connect_failures = 2;
    let mut held = first.acquire(&request(None)).await.unwrap().unwrap();
    object.0.lock().connect_failures = 2;
    let renewal = tokio::time::timeout(Duration::from_mins(2), first.keep_alive(&mut held)).await;
    assert!(renewal.is_err() && object.0.lock().connect_failures == 0, "{renewal:?}");
    object.0.lock().connect_failures = 2;
    assert!(first.release(held.token()).await.unwrap());
}
