//! Tests of the layout store, on the in-memory metadata engine.

use super::*;
use crate::meta::memory::MemoryDisk;
use futures::FutureExt as _;
use hayloft_common::env::{BlockingJob, RealTasks, TaskFuture, TaskHandle, Tasks};
use hayloft_common::layout::{Layout, Parameters, Phase, Role, ZoneRedundancy, compute};
use hayloft_common::planted::PlantedBugs;
use hayloft_proto_rpc::cluster::LayoutStore as _;

const PARAMETERS: Parameters =
    Parameters { replication_factor: 1, zone_redundancy: ZoneRedundancy::AtLeast(1), coding: false };
const OWN_ID: NodeId = NodeId([1; 32]);
const OTHER: NodeId = NodeId([2; 32]);
const PARTITION: Partition = Partition(0);

fn empty() -> ActiveLayout {
    ActiveLayout::empty(PARAMETERS, 0)
}

fn layout_on(before: &ActiveLayout, holder: NodeId) -> ActiveLayout {
    let role = Role { zone: "z".into(), capacity: 1 << 30, tags: vec![], witness: false };
    let next: Layout = compute(Some(before.newest()), &[(holder, role)].into(), &PARAMETERS, 0).unwrap().0;
    before.apply(next).unwrap()
}

fn open(engine: &Arc<dyn Engine>) -> LayoutStore {
    LayoutStore::open(Env::real(), engine.clone(), OWN_ID, empty()).unwrap()
}

fn engine() -> Arc<dyn Engine> {
    Arc::new(MemoryDisk::new().open().unwrap())
}

/// A store whose node took part in agreeing on the first layout.
async fn store_with_layout(engine: &Arc<dyn Engine>) -> (LayoutStore, ActiveLayout) {
    let (store, first) = (open(engine), layout_on(&empty(), OWN_ID));
    store.accept(Ballot::ZERO.next(1), &first).await.unwrap();
    store.persist(&first).await.unwrap();
    (store, first)
}

#[tokio::test]
async fn a_forced_cluster_overrides_a_layout_change_in_progress() {
    let engine = engine();
    let (store, first) = store_with_layout(&engine).await;
    let role = |zone: &str| Role { zone: zone.into(), capacity: 1 << 30, tags: vec![], witness: false };
    let roles = [(OWN_ID, role("a")), (OTHER, role("b"))].into();
    let both = compute(Some(first.newest()), &roles, &PARAMETERS, 0).unwrap().0;
    let in_transition = first.apply(both).unwrap();
    store.persist(&in_transition).await.unwrap();
    let version = store.force_single_node_layout(PlantedBugs::default()).await.unwrap();
    let (layout, _) = open(&engine).stored_layout().await;
    assert_eq!((layout.current.version, layout.phase), (version, Phase::Stable));
    assert_eq!(layout.storage_nodes(), [OWN_ID]);
    assert!(layout.epoch > in_transition.epoch + 100 && store.state(PARTITION) == PartitionState::Member);
    assert_eq!(open(&engine).synced(), version);
    let non_member = LayoutStore::open(Env::real(), engine.clone(), NodeId([9; 32]), empty()).unwrap();
    assert!(matches!(
        non_member.force_single_node_layout(PlantedBugs::default()).await,
        Err(ForceError::NoRole)
    ));
}

#[tokio::test]
async fn forcing_succeeds_in_every_phase_of_a_move_and_keeps_the_rows_that_were_served() {
    let role = |capacity| Role { zone: "z".into(), capacity, tags: vec![], witness: false };
    let roles = [(OWN_ID, role(1 << 30)), (OTHER, role(1 << 40))].into();
    for (phases, expected) in
        [(0, PartitionState::Member), (1, PartitionState::Member), (2, PartitionState::Leftover)]
    {
        let engine = engine();
        let (store, first) = store_with_layout(&engine).await;
        let mut layout =
            first.apply(compute(Some(first.newest()), &roles, &PARAMETERS, 0).unwrap().0).unwrap();
        assert!(!layout.current.holds(OWN_ID, PARTITION));
        for _ in 0..phases {
            layout = layout.next_phase().unwrap();
        }
        store.persist(&layout).await.unwrap();
        let version = store.force_single_node_layout(PlantedBugs::default()).await.unwrap();
        let store = open(&engine);
        assert_eq!(store.state(PARTITION), expected, "after {phases} phases");
        store.dropped(PARTITION).await.unwrap();
        store.set_synced(version).await.unwrap();
    }
}

#[tokio::test]
async fn survivors_force_the_same_layout_in_whichever_phase_they_stopped() {
    let role = |zone: &str| Role { zone: zone.into(), capacity: 1 << 30, tags: vec![], witness: false };
    let roles = [(OWN_ID, role("a")), (OTHER, role("b"))].into();
    let mut forced = Vec::new();
    for phases in 0..3 {
        let (store, first) = store_with_layout(&engine()).await;
        let mut layout =
            first.apply(compute(Some(first.newest()), &roles, &PARAMETERS, 0).unwrap().0).unwrap();
        for _ in 0..phases {
            layout = layout.next_phase().unwrap();
        }
        store.persist(&layout).await.unwrap();
        store.force_layout(&[OTHER], PlantedBugs::default()).await.unwrap();
        forced.push(store.stored_layout().await.0);
    }
    assert_eq!([&forced[0], &forced[0]], [&forced[1], &forced[2]]);
}

#[tokio::test]
async fn states_follow_the_layout_and_outlive_a_restart() {
    let engine = engine();
    let (store, first) = store_with_layout(&engine).await;
    assert_eq!((store.state(PARTITION), store.synced()), (PartitionState::Member, 1));
    let in_transition = layout_on(&first, OTHER);
    let moved = in_transition.next_phase().unwrap().next_phase().unwrap();
    store.persist(&in_transition).await.unwrap();
    assert_eq!(store.state(PARTITION), PartitionState::Member);
    store.persist(&moved).await.unwrap();
    let store = open(&engine);
    assert_eq!((store.stored_layout().await.0, store.leftovers()), (moved.clone(), vec![PARTITION]));
    store.persist(&layout_on(&moved, OWN_ID)).await.unwrap();
    assert_eq!(store.state(PARTITION), PartitionState::Leftover);
    assert!(matches!(store.set_synced(3).await, Err(SyncedError::NotSynced(_))));
    store.dropped(PARTITION).await.unwrap();
    store.set_synced(3).await.unwrap();
    let store = open(&engine);
    assert_eq!((store.state(PARTITION), store.synced()), (PartitionState::Member, 3));
}

#[tokio::test]
async fn a_node_that_lost_its_metadata_is_not_complete() {
    let (store, first) = (open(&engine()), layout_on(&empty(), OWN_ID));
    store.persist(&first).await.unwrap();
    assert_eq!(
        (store.state(PARTITION), store.synced(), store.lost()),
        (PartitionState::Lost, 0, vec![PARTITION])
    );
    store.dropped(PARTITION).await.unwrap();
    assert_eq!(store.state(PARTITION), PartitionState::Lost);
    store.refilled(PARTITION).await.unwrap();
    store.set_synced(1).await.unwrap();
    assert_eq!(store.state(PARTITION), PartitionState::Member);
}

#[tokio::test]
async fn a_rollback_marks_partitions_lost_and_raises_the_incarnation() {
    let engine = engine();
    assert_eq!(next_incarnation(&*engine, 7).unwrap(), 0x1_0007);
    let (store, _) = store_with_layout(&engine).await;
    store.handle_rollback(0x8_0009).await.unwrap();
    let store = open(&engine);
    assert_eq!((store.state(PARTITION), store.synced()), (PartitionState::Lost, 0));
    assert_eq!(next_incarnation(&*engine, 0).unwrap(), 0x9_0000);
}

#[tokio::test]
async fn a_layout_stored_without_partition_states_counts_as_complete() {
    let engine = engine();
    let first = layout_on(&empty(), OWN_ID);
    let batch = Batch::of_put(Space::Node, REGISTER_KEY, codec::encode(&LayoutRegister::new(first)));
    engine.commit(batch, true).unwrap();
    let store = open(&engine);
    assert_eq!((store.state(PARTITION), store.synced()), (PartitionState::Member, 1));
}

#[tokio::test]
async fn a_rollback_is_detected_by_its_gc_round_only_once() {
    let engine = engine();
    let (store, _) = store_with_layout(&engine).await;
    assert!(store.merge_rounds(&[(OTHER, 4)].into(), true).await.unwrap());
    let store = open(&engine);
    let known = store.rounds([OWN_ID, OTHER]).await;
    assert_eq!(known, [(OWN_ID, 1), (OTHER, 4)].into());
    assert!(store.merge_rounds(&known, false).await.unwrap());
    assert!(!store.merge_rounds(&[(OWN_ID, 2)].into(), false).await.unwrap());
    assert!(
        !store.merge_rounds(&BTreeMap::new(), true).await.unwrap(),
        "advancing must not hide the rollback"
    );
    store.handle_rollback(2).await.unwrap();
    assert!(open(&engine).merge_rounds(&[(OWN_ID, 90)].into(), false).await.unwrap());
}

/// Runs blocking work at once, except the first job, which it keeps.
#[derive(Default)]
struct LateThread(std::sync::OnceLock<parking_lot::Mutex<Option<BlockingJob>>>);

impl Tasks for LateThread {
    fn spawn(&self, name: &'static str, task: TaskFuture) -> TaskHandle {
        RealTasks.spawn(name, task)
    }

    fn run_blocking(&self, job: BlockingJob) {
        if let Err(job) = self.0.set(Some(job).into()) {
            job.into_inner().unwrap()();
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Prepare,
    Accept,
    Learn,
    Rollback,
}

#[tokio::test]
async fn a_cancelled_write_that_lands_late_does_not_damage_a_later_one() {
    use Change::{Accept, Learn, Prepare, Rollback};
    for cancelled in [Prepare, Accept, Learn] {
        for later in [Prepare, Accept, Learn, Rollback] {
            let (engine, thread) = (engine(), Arc::new(LateThread::default()));
            let (_, first) = store_with_layout(&engine).await;
            let env = Env { tasks: thread.clone(), ..Env::real() };
            let store = LayoutStore::open(env, engine.clone(), OWN_ID, empty()).unwrap();
            let (next, ballot) = (layout_on(&first, OTHER), Ballot::ZERO.next(1).next(1));
            let apply = async |change, ballot| match change {
                Prepare => drop(store.prepare(next.epoch, ballot).await.unwrap()),
                Accept => drop(store.accept(ballot, &next).await.unwrap()),
                Learn => store.persist(&next).await.unwrap(),
                Rollback => store.handle_rollback(1 << 20).await.unwrap(),
            };
            assert!(apply(cancelled, ballot).now_or_never().is_none());
            let late_write = thread.0.get().unwrap().lock().take().unwrap();
            tokio::join!(biased; apply(later, ballot.next(2)), async { late_write() });

            let (restarted, case) = (open(&engine), (cancelled, later));
            let (stored, used) = (restarted.register().await, store.register().await);
            assert_eq!(stored.committed(), used.committed(), "{case:?}");
            assert!(stored.promised() >= used.promised(), "{case:?}");
            assert_eq!(restarted.holdings(), store.holdings(), "{case:?}");
        }
    }
}
