//! Checks that conditional writes are linearizable when mixed with reads, plain writes and deletes. Random walks inject message loss, delay and duplication,
//! crashes, anti-entropy, tombstone collection and layout changes. An exhaustive search covers pairs of operations. Disabling any one protocol rule
//! must produce a non-linearizable history.

use crate::cas_support::history::If;
use crate::cas_support::parts::{Action, Broken, Layout, Plan};
use crate::cas_support::world::World;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// A deterministic xorshift generator, so that a seed reproduces its walk.
struct Rng(u64);

impl Rng {
    fn roll(&mut self, below: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 33) as usize % below.max(1)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.roll(from.len())]
    }
}

fn layouts() -> [Layout; 7] {
    let same = |nodes: Vec<usize>| Layout { old: nodes.clone(), new: nodes };
    [
        same(vec![0, 1, 2]),
        same(vec![0, 1, 2, 3, 4]),
        Layout { old: vec![0, 1, 2], new: vec![1, 2, 3] },
        Layout { old: vec![0, 1, 2], new: vec![3, 4, 5] },
        Layout { old: vec![0], new: vec![0, 1, 2] },
        same(vec![0, 1]),
        same(vec![0, 1, 2, 3]),
    ]
}

fn any_plan(rng: &mut Rng, i: usize) -> Plan {
    let new = Some(10 + i as u8);
    let (when, new) = match rng.roll(15) {
        0 | 1 => (If::Always, new),
        2 => (If::Always, None),
        3 | 4 => (If::Absent, new),
        5 => (If::Never, None),
        10.. => (If::Get, None),
        6 => (If::Is(10 + rng.roll(5) as u8), None),
        _ => (If::Is(10 + rng.roll(5) as u8), new),
    };
    Plan { when, new, clock: rng.roll(12) as u64 }
}

/// The bit that enables this kind of fault in a walk's fault mask.
fn kind(action: Action) -> usize {
    match action {
        Action::Drop(_) => 0,
        Action::Deliver { .. } => 1,
        Action::Timeout { .. } => 2,
        Action::GiveUp(_) => 3,
        Action::Copy { .. } => 4,
        Action::Crash(_) => 5,
        Action::Forget(_) => 6,
        _ => 7,
    }
}

/// Runs one random walk of `plans`, or of random operations if it is `None`. Returns the final state.
fn walk(broken: Broken, seed: u64, layout: Layout, plans: Option<&[Plan]>) -> World {
    let mut rng = Rng(seed.wrapping_mul(0x2545_F491_4F6C_DD1D) | 1);
    let any: Vec<Plan> = (0..3 + rng.roll(6)).map(|i| any_plan(&mut rng, i)).collect();
    let plans = plans.unwrap_or(&any);
    let mut world = World::new(broken, layout, plans, false, 5);
    let (fault_odds, moving, start_odds) = (2 + rng.roll(12), 2 + rng.roll(20), 1 + rng.roll(12));
    // Each walk enables a random subset of fault kinds, because some bugs need many faults of one kind and none of another.
    let kinds = rng.roll(1 << 8) | rng.roll(1 << 8);
    for _ in 0..60 + rng.roll(300) {
        let mut choice = Vec::new();
        if rng.roll(fault_odds) == 0 {
            choice = world.faults();
            choice.retain(|action| kinds & 1 << kind(*action) != 0);
        }
        if choice.is_empty() && rng.roll(moving) == 0 {
            choice = world.layout_actions();
        }
        if choice.is_empty() {
            choice = world.actions();
        }
        if choice.is_empty() {
            continue;
        }
        let action = rng.pick(&choice);
        // Usually postpone the start of an operation, so that they do not all start together.
        if matches!(action, Action::Start(_)) && rng.roll(start_odds) > 0 {
            continue;
        }
        world.apply(action);
        if broken == Broken::Nothing {
            world.check_reads();
        }
    }
    world
}

/// The first seed from `first` on whose history is not linearizable.
fn find(broken: Broken, layouts: &[Layout], plans: Option<&[Plan]>, first: u64) -> Option<u64> {
    (first..first + 1_000_000).find(|seed| {
        let layout = layouts[*seed as usize % layouts.len()].clone();
        !walk(broken, *seed, layout, plans).is_linearizable()
    })
}

/// Checks that the walk of each seed is linearizable under every layout.
fn check(seeds: std::ops::Range<u64>) {
    let mut outcomes = [0; 3];
    for layout in layouts() {
        for seed in seeds.clone() {
            let world = walk(Broken::Nothing, seed, layout.clone(), None);
            assert!(world.is_linearizable(), "seed {seed} of {layout:?}: {:#?}", world.history());
            outcomes.iter_mut().zip(world.outcomes()).for_each(|(sum, n)| *sum += n);
        }
    }
    println!("operations done, failed, unknown: {outcomes:?}");
    assert!(outcomes.iter().all(|n| *n > 2000), "{outcomes:?}");
}

#[test]
fn every_walk_is_linearizable() {
    check(1..4000);
}

/// Takes minutes: `cargo test --profile checked -p hayloft-common --test all -- --ignored cas_register`.
#[test]
#[ignore = "takes minutes"]
fn a_million_walks_are_linearizable() {
    check(4000..1_000_000);
}

#[test]
fn each_rule_is_needed() {
    let all = layouts();
    let (stable, moving) = (&all[..1], &all[2..4]);
    // A create whose clock is ahead, a plain write whose clock is behind, a read after both.
    let clocks = |create, put, read| {
        [plan(If::Absent, 10, create), plan(If::Always, 11, put), plan(If::Never, 12, read)]
    };
    let (far, near) = (clocks(9, 0, 12), clocks(5, 1, 9));
    let reads = [plan(If::Absent, 10, 0), plan(If::Get, 0, 0), plan(If::Get, 0, 0)];
    // Each search starts at a seed known to expose the bug, to keep the test fast.
    for (broken, layouts, plans, first) in [
        (Broken::PlainIgnoresPromises, stable, None, 297),
        (Broken::NoNewerRowCheck, stable, None, 115),
        (Broken::PromiseNotDurable, stable, None, 6032),
        (Broken::NoWriteBack, stable, None, 622),
        (Broken::SettledByCopies, stable, Some(&near[..]), 9735),
        (Broken::NoLineage, stable, None, 1847),
        (Broken::PlainAgain, stable, None, 5298),
        (Broken::ForgetAnyway, stable, None, 17_439),
        (Broken::ReleaseUsed, stable, None, 1049),
        (Broken::SyncRowsOnly, moving, Some(&far[..2]), 44_438),
        (Broken::AdoptionKeepsSettled, &all[3..4], None, 611_315),
        (Broken::OneSet, moving, None, 2055),
        (Broken::ReadUndecided, stable, None, 115),
        (Broken::ReadTrustsCopies, stable, None, 31_086),
        (Broken::ForgetUndecided, &all[5..6], Some(&reads[..]), 40_807),
    ] {
        let seed = find(broken, layouts, plans, first);
        println!("{broken:?}: {seed:?}");
        assert!(seed.is_some(), "the injected bug {broken:?} was not detected");
    }
}

/// Checks every state that `plans` can reach on three replicas. Returns the number of states.
fn search(plans: &[Plan], max_attempts: u8) -> usize {
    let layout = Layout { old: vec![0, 1, 2], new: vec![0, 1, 2] };
    let mut open = vec![World::new(Broken::Nothing, layout, plans, true, max_attempts)];
    let mut seen = BTreeSet::new();
    while let Some(world) = open.pop() {
        let mut hasher = DefaultHasher::new();
        world.hash(&mut hasher);
        if !seen.insert(hasher.finish()) {
            continue;
        }
        assert!(world.is_linearizable(), "{plans:?}: {:#?}", world.history());
        for action in world.actions() {
            let mut next = world.clone();
            next.apply(action);
            next.canonicalize();
            open.push(next);
        }
    }
    seen.len()
}

fn plan(when: If, new: u8, clock: u64) -> Plan {
    Plan { when, new: Some(new), clock }
}

#[test]
fn all_interleavings_of_a_create_and_a_plain_write_are_linearizable() {
    let states = search(&[plan(If::Absent, 1, 2), plan(If::Always, 2, 1)], 1);
    assert!(states > 10_000, "{states}");
}

/// Takes minutes, as above.
#[test]
#[ignore = "takes minutes"]
fn all_interleavings_of_two_operations_are_linearizable() {
    for (a, b) in [(1, 2), (2, 1)] {
        for other in
            [plan(If::Absent, 2, b), plan(If::Always, 2, b), plan(If::Never, 2, b), plan(If::Get, 2, b)]
        {
            println!("{:?}: {} states", other.when, search(&[plan(If::Absent, 1, a), other], 2));
        }
    }
}
