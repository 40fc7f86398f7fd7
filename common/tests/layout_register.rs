//! Tests that at most one layout is committed per epoch. In random walks, proposers and acceptors restart at any moment, and their messages are lost,
//! duplicated, delayed and reordered.
//!
//! Fault model: acceptors persist their register before replying and never lose it; proposers lose all state when they restart. There are no
//! Byzantine faults.

use crate::layout_support::{Rng, index, node};
use hayloft_common::codec::{decode, encode};
use hayloft_common::layout::{
    AcceptReply, ActiveLayout, Ballot, Layout, LayoutRegister, LearnError, Parameters, PrepareReply,
    Proposer, Role, Step, ZoneRedundancy, acceptors, compute,
};
use std::collections::{BTreeMap, BTreeSet};

const PARAMETERS: Parameters =
    Parameters { replication_factor: 1, zone_redundancy: ZoneRedundancy::AtLeast(1), coding: false };

fn layout(previous: &Layout, nodes: &[usize], capacity: u64) -> Layout {
    let role = |i| (node(i), Role { zone: "z".into(), capacity, tags: vec![], witness: false });
    let roles = nodes.iter().map(|&i| role(i)).collect();
    compute(Some(previous), &roles, &PARAMETERS, 0).unwrap().0
}

fn no_layout() -> ActiveLayout {
    ActiveLayout::empty(PARAMETERS, 0)
}

#[derive(Clone)]
enum Message {
    Prepare { from: usize, to: usize, epoch: u64, ballot: Ballot },
    Accept { from: usize, to: usize, ballot: Ballot, layout: ActiveLayout },
    Learn { to: usize, layout: ActiveLayout },
    Prepared { from: usize, to: usize, ballot: Ballot, reply: PrepareReply },
    Accepted { from: usize, to: usize, ballot: Ballot, reply: AcceptReply },
}

/// The parameters of a set of random walks.
struct Scenario {
    /// Sets of nodes that proposals draw from.
    memberships: Vec<Vec<usize>>,
    start: ActiveLayout,
    nodes: usize,
    /// No *learn* messages are sent, so the walk stays at the first epoch, where proposals that share no
    /// node may both win.
    first_only: bool,
}

struct World<'a> {
    scenario: &'a Scenario,
    rng: Rng,
    acceptors: Vec<LayoutRegister>,
    /// The latest committed layout that each proposer knows.
    views: Vec<ActiveLayout>,
    attempts: Vec<Option<Proposer>>,
    wire: Vec<Message>,
    /// What was committed for each epoch.
    decided: BTreeMap<u64, Vec<ActiveLayout>>,
    /// For each epoch and ballot, the layout and all acceptors that ever accepted it.
    accepts: BTreeMap<(u64, Ballot), (ActiveLayout, BTreeSet<usize>)>,
    lost_races: usize,
}

impl<'a> World<'a> {
    fn new(scenario: &'a Scenario, seed: u64) -> Self {
        Self {
            scenario,
            rng: Rng(seed),
            acceptors: (0..scenario.nodes).map(|_| LayoutRegister::new(scenario.start.clone())).collect(),
            views: vec![scenario.start.clone(); 2],
            attempts: vec![None, None],
            wire: Vec::new(),
            decided: BTreeMap::new(),
            accepts: BTreeMap::new(),
            lost_races: 0,
        }
    }

    fn record(&mut self, layout: &ActiveLayout) {
        let known = self.decided.entry(layout.epoch).or_default();
        if known.contains(layout) {
            return;
        }
        for other in known.iter() {
            let shared = other.storage_nodes().iter().any(|n| layout.current.nodes.contains(n));
            assert!(
                self.scenario.first_only && !shared,
                "two layouts are committed for epoch {}",
                layout.epoch
            );
        }
        known.push(layout.clone());
    }

    fn step(&mut self) {
        match self.rng.below(100) {
            0..80 if !self.wire.is_empty() => {
                let at = self.rng.below(self.wire.len());
                // One message in eight is duplicated, and one in eight is lost.
                match self.rng.below(8) {
                    0 => self.deliver(self.wire[at].clone()),
                    1 => drop(self.wire.swap_remove(at)),
                    _ => {
                        let message = self.wire.swap_remove(at);
                        self.deliver(message);
                    }
                }
            }
            0..90 => {
                let who = self.rng.below(2);
                if self.attempts[who].is_none() {
                    self.propose(who);
                }
            }
            90..94 => {
                let who = self.rng.below(self.acceptors.len());
                self.acceptors[who] = decode(&encode(&self.acceptors[who])).unwrap();
            }
            94..96 => {
                let who = self.rng.below(2);
                self.attempts[who] = None;
            }
            96 => self.views[self.rng.0 as usize % 2] = self.scenario.start.clone(),
            _ => {
                let (who, silent) = (self.rng.below(2), self.rng.below(self.scenario.nodes));
                if let Some(attempt) = &mut self.attempts[who] {
                    let step = attempt.fail(node(silent));
                    self.act(who, step);
                }
            }
        }
    }

    fn propose(&mut self, who: usize) {
        let view = self.views[who].clone();
        let members = &self.scenario.memberships[self.rng.below(self.scenario.memberships.len())];
        let next = layout(view.newest(), members, 10 + self.rng.next() % 1000);
        let everyone = (0..self.scenario.nodes).map(node).collect();
        let wanted = match self.rng.below(4) {
            0 if view.is_changing() => view.skip(&everyone).or_else(|_| view.next_phase()),
            1 | 2 if view.is_changing() => view.next_phase(),
            // `apply` fails once the queue is full.
            _ => view.apply(next).or_else(|_| view.next_phase()),
        };
        let random = self.rng.next();
        self.attempts[who] = Some(Proposer::new(view, wanted.unwrap(), random).unwrap());
        self.send_prepare(who);
    }

    fn send_prepare(&mut self, who: usize) {
        let Some(attempt) = &self.attempts[who] else { return };
        let (epoch, ballot) = (attempt.epoch(), attempt.ballot());
        for to in attempt.nodes().iter().map(index) {
            self.wire.push(Message::Prepare { from: who, to, epoch, ballot });
        }
    }

    fn act(&mut self, who: usize, step: Step) {
        match step {
            Step::Wait => {}
            Step::Invalid { why, .. } => panic!("a valid layout is refused: {why}"),
            Step::Unreachable { .. } => self.attempts[who] = None,
            Step::Restart => {
                let random = self.rng.next();
                if let Some(attempt) = &mut self.attempts[who] {
                    attempt.restart(random);
                }
                self.send_prepare(who);
            }
            Step::Accept => {
                let Some(attempt) = &self.attempts[who] else { return };
                for to in attempt.nodes().iter().map(index) {
                    let (ballot, layout) = (attempt.ballot(), attempt.value().clone());
                    self.wire.push(Message::Accept { from: who, to, ballot, layout });
                }
            }
            Step::SendLearn(behind) => {
                let Some(attempt) = &self.attempts[who] else { return };
                self.wire.push(Message::Learn { to: index(&behind), layout: attempt.committed().clone() });
                self.send_prepare(who);
            }
            Step::Done { layout, won } => {
                self.record(&layout);
                self.lost_races += usize::from(!won);
                self.attempts[who] = None;
                if self.scenario.first_only {
                    return;
                }
                for to in 0..self.scenario.nodes {
                    self.wire.push(Message::Learn { to, layout: layout.clone() });
                }
                self.views[who] = layout;
            }
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Prepare { from, to, epoch, ballot } => {
                let reply = self.acceptors[to].prepare(epoch, ballot);
                self.wire.push(Message::Prepared { from: to, to: from, ballot, reply });
            }
            Message::Accept { from, to, ballot, layout } => {
                let reply = self.acceptors[to].accept(ballot, &layout);
                if reply == AcceptReply::Accepted {
                    self.record_accept(to, ballot, &layout);
                }
                self.wire.push(Message::Accepted { from: to, to: from, ballot, reply });
            }
            Message::Learn { to, layout } => {
                self.acceptors[to].learn(&layout).unwrap();
            }
            Message::Prepared { from, to, ballot, reply } => {
                if let Some(attempt) = &mut self.attempts[to] {
                    let step = attempt.on_prepare(node(from), ballot, reply);
                    self.act(to, step);
                }
            }
            Message::Accepted { from, to, ballot, reply } => {
                if let Some(attempt) = &mut self.attempts[to] {
                    let step = attempt.on_accept(node(from), ballot, reply);
                    self.act(to, step);
                }
            }
        }
    }

    /// A layout is committed as soon as a quorum has accepted it at one ballot, even if no proposer learns of it.
    fn record_accept(&mut self, acceptor: usize, ballot: Ballot, layout: &ActiveLayout) {
        let who = acceptors(self.acceptors[acceptor].committed(), layout);
        let key = (layout.epoch, ballot);
        let (first, by) = self.accepts.entry(key).or_insert_with(|| (layout.clone(), BTreeSet::new()));
        assert_eq!(first, layout, "one ballot carries two layouts");
        by.insert(acceptor);
        let agreed = who.nodes.iter().filter(|n| by.contains(&index(n))).count();
        if agreed >= who.quorum {
            self.record(layout);
        }
    }
}

fn explore(scenario: &Scenario, seeds: u64, steps: usize) -> (usize, usize) {
    let (mut epochs, mut lost_races) = (0, 0);
    for seed in 0..seeds {
        let walk = std::panic::AssertUnwindSafe(|| {
            let mut world = World::new(scenario, seed);
            (0..steps).for_each(|_| world.step());
            (world.decided.len(), world.lost_races)
        });
        let Ok((decided, lost)) = std::panic::catch_unwind(walk) else { panic!("seed {seed}") };
        epochs += decided;
        lost_races += lost;
    }
    (epochs, lost_races)
}

fn started(nodes: &[usize]) -> ActiveLayout {
    no_layout().replace(layout(&no_layout().current, nodes, 5)).unwrap()
}

#[test]
fn two_operators_never_commit_two_layouts_for_one_epoch() {
    let scenario = Scenario {
        memberships: vec![vec![0, 1, 2]],
        start: started(&[0, 1, 2]),
        nodes: 3,
        first_only: false,
    };
    let (epochs, lost) = explore(&scenario, 400, 400);
    assert!(epochs > 1000 && lost > 100, "{epochs} epochs, {lost} lost races: low coverage");
}

#[test]
fn consensus_holds_while_the_set_of_nodes_changes() {
    let memberships = vec![vec![0, 1, 2], vec![2, 3, 4], vec![1, 4], vec![3]];
    let scenario = Scenario { memberships, start: started(&[0, 1, 2]), nodes: 5, first_only: false };
    let (epochs, lost) = explore(&scenario, 400, 500);
    assert!(epochs > 1000 && lost > 100, "{epochs} epochs, {lost} lost races: low coverage");
}

#[test]
fn first_layouts_that_share_a_node_are_never_both_committed() {
    let memberships = vec![vec![0, 1, 2], vec![2, 3], vec![1, 2, 4]];
    let scenario = Scenario { memberships, start: no_layout(), nodes: 5, first_only: false };
    let (epochs, lost) = explore(&scenario, 400, 500);
    assert!(epochs > 400 && lost > 100, "{epochs} epochs, {lost} lost races: low coverage");
}

#[test]
fn consensus_holds_when_a_first_layout_overlaps_two_disjoint_ones() {
    // The second shares a node with each of the others, which share none.
    let memberships = vec![vec![0, 1], vec![1, 2], vec![2, 3]];
    let scenario = Scenario { memberships, start: no_layout(), nodes: 4, first_only: true };
    let (epochs, lost) = explore(&scenario, 800, 300);
    assert!(epochs > 400 && lost > 100, "{epochs} epochs, {lost} lost races: low coverage");
}

#[test]
fn answers_to_an_earlier_round_do_not_count() {
    let start = started(&[0, 1, 2]);
    let wanted = start.apply(layout(&start.current, &[0, 1, 2], 7)).unwrap();
    let mut proposer = Proposer::new(start, wanted, 1).unwrap();
    let promise = || PrepareReply::Promise { accepted: None };
    let first = proposer.ballot();
    assert_eq!(proposer.on_prepare(node(0), first, promise()), Step::Wait);
    assert_eq!(proposer.on_prepare(node(1), first, promise()), Step::Accept);
    proposer.restart(2);
    let second = proposer.ballot();
    assert!(second > first);
    assert_eq!(proposer.on_prepare(node(1), first, promise()), Step::Wait);
    assert_eq!(proposer.on_prepare(node(2), second, promise()), Step::Wait);
    assert_eq!(proposer.on_prepare(node(0), second, promise()), Step::Accept);
    for who in [0, 1] {
        assert_eq!(proposer.on_accept(node(who), first, AcceptReply::Accepted), Step::Wait);
    }
    assert_eq!(proposer.on_accept(node(2), second, AcceptReply::Accepted), Step::Wait);
    let done = proposer.on_accept(node(0), second, AcceptReply::Accepted);
    assert!(matches!(done, Step::Done { won: true, .. }));
}

#[test]
fn without_faults_the_first_proposal_wins_and_the_second_loses() {
    let start = started(&[0, 1, 2]);
    let mut registers: Vec<_> = (0..3).map(|_| LayoutRegister::new(start.clone())).collect();
    let apply = |registers: &mut Vec<LayoutRegister>, capacity: u64, random: u64| {
        let wanted = start.apply(layout(&start.current, &[0, 1, 2], capacity)).unwrap();
        let mut proposer = Proposer::new(start.clone(), wanted, random).unwrap();
        for (who, register) in registers.iter_mut().enumerate() {
            let reply = register.prepare(proposer.epoch(), proposer.ballot());
            match proposer.on_prepare(node(who), proposer.ballot(), reply) {
                Step::Accept => break,
                Step::Done { won, .. } => return won,
                step => assert_eq!(step, Step::Wait),
            }
        }
        for (who, register) in registers.iter_mut().enumerate() {
            let reply = register.accept(proposer.ballot(), proposer.value());
            if let Step::Done { layout, won } = proposer.on_accept(node(who), proposer.ballot(), reply) {
                assert!(register.learn(&layout).unwrap());
                return won;
            }
        }
        panic!("undecided");
    };
    assert!(apply(&mut registers, 100, 1));
    assert!(!apply(&mut registers, 200, 2));
}

#[test]
fn learn_adopts_newer_epochs_and_rejects_inconsistent_layouts() {
    let first = started(&[0, 1, 2]);
    let second = first.apply(layout(&first.current, &[0, 1], 9)).unwrap();
    let mut register = LayoutRegister::new(no_layout());
    assert!(register.learn(&second).unwrap());
    assert!(!register.learn(&first).unwrap());
    assert!(!register.learn(&second).unwrap());
    let other = first.apply(layout(&first.current, &[0, 1], 8)).unwrap();
    assert!(matches!(register.learn(&other), Err(LearnError::Conflict { epoch: 2, .. })));
    let roles = second.current.roles.clone();
    let other_bits = compute(None, &roles, &PARAMETERS, 1).unwrap().0;
    let other_bits = ActiveLayout { epoch: 9, current: Layout { version: 9, ..other_bits }, ..first.clone() };
    assert!(matches!(register.learn(&other_bits), Err(LearnError::Partitions { ours: 0, theirs: 1 })));
    let regress = ActiveLayout { epoch: 9, ..first };
    assert!(matches!(register.learn(&regress), Err(LearnError::Regress { .. })));
    assert_eq!(register.committed(), &second);
}

#[test]
fn a_first_layout_needs_all_of_its_nodes() {
    let wanted = started(&[0, 1, 2]);
    let mut proposer = Proposer::new(no_layout(), wanted, 1).unwrap();
    let mut register = LayoutRegister::new(no_layout());
    let ballot = proposer.ballot();
    for who in 0..2 {
        let reply = register.prepare(1, ballot);
        assert_eq!(proposer.on_prepare(node(who), ballot, reply), Step::Wait);
    }
    assert_eq!(proposer.fail(node(2)), Step::Unreachable { missing: vec![node(2)] });
}
