//! A deterministic model of a few replicas and operations. Every message delivery, row copy, crash and layout change is an action that a random walk
//! or an exhaustive search schedules.
//!
//! Faults: messages are lost, delayed, duplicated and reordered; replicas crash and keep only durable state; clients give up; rows are copied between
//! replicas at any time. Tombstone collection and layout changes proceed one replica at a time. [`Broken`] enables deliberate bugs.

mod reads;

use super::history::{HistoryEntry, If, Outcome, is_linearizable};
use super::parts::{Action, Body, Broken, Layout, Message, Op, Plan, Replica, Row, Run};
use hayloft_common::cas::{
    Accept, AcceptReply, Acceptor, Answer, Condition, End, Forget, IdempotencyToken, Next, Proposer,
    ReplicaSets, RowStamp, UnackedWrite, ballot, is_ballot,
};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{QuorumState, Tracker};
use hayloft_common::stamp::Stamp;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) broken: Broken,
    pub(crate) replicas: Vec<Replica>,
    ops: Vec<Op>,
    messages: Vec<Message>,
    layout: Layout,
    epoch: u8,
    /// Whether a reply is delivered or lost in the same step as its request. This shrinks the state space.
    atomic_calls: bool,
    max_attempts: u8,
    collecting: Option<Stamp>,
    moment: usize,
    acked: Stamp,
}

fn id(node: usize) -> NodeId {
    NodeId([node as u8; 32])
}

fn distinct(sets: &[Vec<usize>]) -> Vec<usize> {
    let mut nodes = sets.concat();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// Each operation has its own idempotency token, so none may be mistaken for a retry of another.
fn proposer(op: usize, tried: Option<UnackedWrite>) -> Proposer<Row> {
    let mut proposer = Proposer::new(tried);
    proposer.set_token(IdempotencyToken::of(&[op as u8]));
    proposer
}

fn majority(size: usize) -> usize {
    size / 2 + 1
}

impl World {
    pub(crate) fn new(
        broken: Broken,
        layout: Layout,
        plans: &[Plan],
        atomic_calls: bool,
        max_attempts: u8,
    ) -> Self {
        let replicas = layout.old.iter().chain(&layout.new).max().map_or(0, |n| n + 1);
        let op = |(i, plan): (usize, &Plan)| Op {
            plan: *plan,
            run: Run::Waiting,
            proposer: if plan.when == If::Get { Proposer::for_read() } else { proposer(i, None) },
            attempts: 0,
            epoch: 0,
            invoked: 0,
            returned: 0,
            outcome: Outcome::Unknown,
        };
        Self {
            broken,
            replicas: vec![Replica::default(); replicas],
            ops: plans.iter().enumerate().map(op).collect(),
            messages: Vec::new(),
            layout,
            epoch: 0,
            atomic_calls,
            max_attempts,
            collecting: None,
            moment: 0,
            acked: Stamp::ZERO,
        }
    }

    fn is_active(&self) -> bool {
        self.ops.iter().any(|op| !matches!(op.run, Run::Waiting | Run::Ended)) || !self.messages.is_empty()
    }

    /// The enabled starts, retries and message deliveries, in a fixed order.
    pub(crate) fn actions(&self) -> Vec<Action> {
        let mut out = Vec::new();
        for (i, op) in self.ops.iter().enumerate() {
            match op.run {
                Run::Waiting => out.push(Action::Start(i)),
                Run::Paused if op.attempts < self.max_attempts => out.push(Action::Again(i)),
                _ => {}
            }
        }
        for at in 0..self.messages.len() {
            out.push(Action::Deliver { at, keep: false });
        }
        if self.atomic_calls {
            for at in 0..self.messages.len() {
                out.push(Action::Deliver { at, keep: true });
            }
        }
        out
    }

    /// The enabled faults and background actions. Only random walks use them, because they make the state space too large to search.
    pub(crate) fn faults(&self) -> Vec<Action> {
        let mut out = Vec::new();
        for at in 0..self.messages.len() {
            out.extend([Action::Drop(at), Action::Deliver { at, keep: true }]);
        }
        for (op, state) in self.ops.iter().enumerate() {
            if matches!(state.run, Run::Plain { .. } | Run::Cas) {
                out.extend((0..self.replicas.len()).map(|node| Action::Timeout { op, node }));
            }
            if matches!(state.run, Run::Plain { .. } | Run::Reading(_) | Run::Cas | Run::Paused) {
                out.push(Action::GiveUp(op));
            }
        }
        let idle = !self.is_active();
        for node in 0..self.replicas.len() {
            out.push(Action::Crash(node));
            out.extend(
                (0..self.replicas.len()).filter(|to| *to != node).map(|to| Action::Copy { from: node, to }),
            );
            if self.collecting.is_some() {
                out.push(Action::Collect(node));
            }
            if idle || self.broken == Broken::ForgetAnyway {
                out.push(Action::Forget(node));
            }
        }
        if idle && self.collecting.is_none() {
            out.push(Action::BeginCollection);
        }
        out
    }

    /// The enabled steps of the layout change.
    pub(crate) fn layout_actions(&self) -> Vec<Action> {
        let mut out = Vec::new();
        if self.may_advance() {
            out.push(Action::Advance);
        }
        for node in 0..self.replicas.len() {
            if self.replicas[node].epoch < self.epoch {
                out.push(Action::Adopt(node));
            }
        }
        for to in self.layout.new.iter().filter(|n| self.replicas[**n].epoch == 1) {
            for from in self.layout.old.iter().filter(|n| self.replicas[**n].epoch == 1) {
                if !self.replicas[*to].pulled.contains(from) {
                    out.push(Action::Pull { from: *from, to: *to });
                }
            }
        }
        out
    }

    fn may_advance(&self) -> bool {
        let complete = |node: &usize| {
            let own = usize::from(self.layout.old.contains(node));
            let pulled = self.replicas[*node].pulled.iter().filter(|from| *from != node).count();
            pulled + own >= self.layout.old.len().div_ceil(2)
        };
        self.layout.old != self.layout.new
            && self.epoch < 3
            && self.replicas.iter().all(|replica| replica.epoch == self.epoch)
            && (self.epoch != 1 || self.layout.new.iter().all(complete))
    }

    pub(crate) fn apply(&mut self, action: Action) {
        match action {
            Action::Start(op) => {
                self.ops[op].invoked = self.now();
                if self.ops[op].plan.when == If::Get { self.begin_read(op) } else { self.begin(op) }
            }
            Action::Again(op) => self.begin(op),
            Action::Deliver { at, keep } if self.atomic_calls => {
                let message = self.messages.remove(at);
                if let Some(reply) = self.serve(&message).filter(|_| !keep) {
                    self.answer(reply);
                }
            }
            Action::Deliver { at, keep } => {
                let message = self.messages[at].clone();
                // Messages that write a row are delivered at most once.
                if !keep || matches!(message.body, Body::Write(_) | Body::Accept { .. }) {
                    self.messages.remove(at);
                }
                let is_reply = matches!(
                    message.body,
                    Body::Written(_)
                        | Body::Found(..)
                        | Body::Promise { .. }
                        | Body::Accepted { .. }
                        | Body::Failed { .. }
                );
                if is_reply {
                    self.answer(message);
                } else if let Some(reply) = self.serve(&message) {
                    self.messages.push(reply);
                }
            }
            Action::Drop(at) => drop(self.messages.remove(at)),
            Action::Timeout { op, node } => self.time_out(op, node),
            Action::GiveUp(op) => self.end(op, Outcome::Unknown),
            Action::Copy { from, to } => {
                if let Some(row) = self.replicas[from].row.filter(|_| self.collecting.is_none()) {
                    self.replicas[to].merge(row);
                }
            }
            Action::Crash(node) => {
                if self.broken == Broken::PromiseNotDurable {
                    self.replicas[node].acceptor = Acceptor::default();
                }
            }
            Action::BeginCollection => self.begin_collection(),
            Action::Collect(node) => self.collect(node),
            Action::Forget(node) => self.forget(node),
            Action::Advance => self.epoch += 1,
            Action::Adopt(node) => self.replicas[node].epoch += 1,
            Action::Pull { from, to } => self.pull(from, to),
        }
    }

    fn now(&mut self) -> usize {
        self.moment += 1;
        self.moment
    }

    fn send(&mut self, op: usize, nodes: impl IntoIterator<Item = usize>, body: &Body) {
        let epoch = self.ops[op].epoch;
        for node in nodes {
            self.messages.push(Message { op, node, epoch, body: body.clone() });
        }
    }

    fn sets(&self, op: usize) -> Vec<Vec<usize>> {
        let epoch = self.ops[op].epoch;
        match self.broken {
            Broken::OneSet if self.ops[op].plan.when != If::Always => {
                vec![self.layout.read_set(epoch).to_vec()]
            }
            _ => self.layout.write_sets(epoch),
        }
    }

    /// Starts an attempt. An unconditional operation uses a plain write, unless a replica may hold one of its earlier attempts.
    fn begin(&mut self, i: usize) {
        self.ops[i].epoch = self.epoch;
        self.ops[i].attempts += 1;
        let sets = self.sets(i);
        let named = sets.iter().map(|set| set.iter().copied().map(id).collect()).collect();
        let nodes = distinct(&sets);
        let version = if self.epoch == 0 { 1 } else { 2 };
        let sets = ReplicaSets { sets: named, version };
        let op = &mut self.ops[i];
        let micros = (op.plan.clock + u64::from(op.attempts)).max(op.proposer.above().micros + 1);
        // Each attempt of each operation gets a unique even writer number.
        let stamp = Stamp { micros, writer: 2 * (16 * i as u64 + u64::from(op.attempts)) };
        if op.plan.when == If::Always && !op.proposer.has_sent_attempt() {
            let tracker = Tracker::new(&sets.sets, majority);
            op.run = Run::Plain { tried: UnackedWrite::new(stamp, sets), stamp, tracker, above: stamp };
            let row = Row { stamp, value: op.plan.new };
            self.send(i, nodes, &Body::Write(row));
        } else {
            op.run = Run::Cas;
            if self.broken == Broken::NoLineage {
                op.proposer = proposer(i, None);
            }
            let stamp = op.proposer.with_token(ballot(stamp));
            op.proposer.start(stamp, sets);
            let hint = if op.proposer.may_decline() { op.plan.when } else { If::Always };
            self.send(i, nodes, &Body::Prepare { ballot: stamp, hint });
        }
    }

    /// A replica handles a request.
    fn serve(&mut self, message: &Message) -> Option<Message> {
        let broken = self.broken;
        let replica = &mut self.replicas[message.node];
        let reply = |body| Some(Message { body, ..message.clone() });
        let row_stamp = replica.row_stamp();
        if message.epoch != replica.epoch {
            let stamp = match &message.body {
                Body::Write(row) => row.stamp,
                Body::Prepare { ballot, .. } | Body::Accept { ballot, .. } => *ballot,
                _ => return None,
            };
            return reply(Body::Failed { epoch: replica.epoch, stamp });
        }
        match message.body.clone() {
            Body::Write(row) => {
                let blocked = match row_stamp {
                    RowStamp::Row(stamp) => stamp > row.stamp,
                    RowStamp::Absent { floor } => floor >= row.stamp,
                };
                let ignores = matches!(broken, Broken::PlainIgnoresPromises | Broken::NoNewerRowCheck);
                let admitted = if ignores { Ok(()) } else { replica.acceptor.admits(row.stamp) };
                let done = if blocked { Err(row_stamp.stamp()) } else { admitted };
                if done.is_ok() {
                    replica.write(row);
                }
                reply(Body::Written(done))
            }
            Body::Prepare { ballot, hint } => {
                let fails = !hint.holds(replica.row.and_then(|row| row.value));
                let direct = replica.direct || replica.is_marked() || broken == Broken::SettledByCopies;
                let answer = replica.acceptor.prepare(ballot, row_stamp, direct, fails);
                let lineage = replica.acceptor.lineage().clone();
                let (row, floor) = (replica.row, replica.floor);
                reply(Body::Promise { ballot, answer: Answer { reply: answer, row, floor, lineage } })
            }
            Body::Accept { ballot, base, lineage, row } => {
                let row_stamp = match row_stamp {
                    RowStamp::Row(stamp) if broken == Broken::NoNewerRowCheck && stamp < ballot => {
                        RowStamp::Absent { floor: Stamp::ZERO }
                    }
                    row_stamp => row_stamp,
                };
                let answer = replica.acceptor.accept(ballot, base, &lineage, row_stamp);
                if answer == AcceptReply::Accepted {
                    replica.write(row);
                }
                reply(Body::Accepted { ballot, reply: answer })
            }
            Body::Release(ballots) => {
                replica.acceptor.release(&ballots);
                None
            }
            Body::Mark(stamp) if row_stamp == RowStamp::Row(stamp) => {
                replica.marked = Some(stamp);
                None
            }
            Body::Read => reply(Body::Found(replica.row, replica.evidence())),
            _ => None,
        }
    }

    /// Delivers a reply to its operation.
    fn answer(&mut self, message: Message) {
        let (i, node) = (message.op, message.node);
        if message.epoch != self.ops[i].epoch {
            return;
        }
        let op = &mut self.ops[i];
        let next = match (message.body, &mut op.run) {
            (Body::Written(reply), Run::Plain { tried, stamp, tracker, above }) => {
                match reply {
                    Ok(()) => drop(tracker.ok(id(node))),
                    Err(newer) => {
                        *above = newer.max(*above);
                        tried.refused(id(node));
                        tracker.fail(id(node));
                    }
                }
                match tracker.state() {
                    QuorumState::Reached => {
                        self.acked = self.acked.max(*stamp);
                        self.end(i, Outcome::Done);
                    }
                    QuorumState::Impossible => self.plain_refused(i),
                    QuorumState::Pending => {}
                }
                return;
            }
            (Body::Found(row, evidence), _) => return self.on_read_reply(i, (node, row, evidence)),
            (Body::Promise { ballot, answer }, Run::Cas) => op.proposer.on_prepare(id(node), ballot, answer),
            (Body::Accepted { ballot, reply }, Run::Cas) => op.proposer.on_accept(id(node), ballot, reply),
            (Body::Failed { epoch, stamp }, Run::Cas) if stamp == op.proposer.ballot() => {
                if epoch > op.epoch { op.proposer.restart() } else { op.proposer.fail(id(node)) }
            }
            (Body::Failed { .. }, _) => return self.time_out(i, node),
            _ => return,
        };
        self.follow(i, next);
    }

    /// Handles a plain write that missed its quorum. If a replica refused it, the operation retries with a higher stamp.
    fn plain_refused(&mut self, i: usize) {
        let op = &mut self.ops[i];
        let Run::Plain { tried, above, stamp, .. } = &op.run else { return };
        if above == stamp {
            // No replica refused the write: too few replied.
            return self.end(i, Outcome::Unknown);
        }
        op.plan.clock = op.plan.clock.max(above.micros);
        let again = self.broken == Broken::PlainAgain;
        op.proposer = proposer(i, (!again).then_some(tried.clone()));
        op.run = Run::Paused;
    }

    fn time_out(&mut self, i: usize, node: usize) {
        let op = &mut self.ops[i];
        match &mut op.run {
            Run::Plain { tracker, .. } => {
                tracker.fail(id(node));
                if tracker.state() == QuorumState::Impossible {
                    self.plain_refused(i);
                }
            }
            Run::Cas => {
                let next = op.proposer.fail(id(node));
                self.follow(i, next);
            }
            _ => {}
        }
    }

    /// Executes the proposer's next steps.
    fn follow(&mut self, i: usize, mut next: Next) {
        loop {
            let op = &mut self.ops[i];
            match next {
                Next::Wait => return,
                Next::Evaluate => {
                    let value = op.proposer.row().and_then(|row| row.value);
                    let holds = op.plan.when.holds(value);
                    next = op.proposer.on_condition(if holds { Condition::Holds } else { Condition::Fails });
                }
                Next::Accept(Accept::Same) if self.broken == Broken::NoWriteBack => {
                    next = Next::Finished(End::Failed);
                }
                Next::Accept(what) => {
                    let stamp = op.proposer.ballot();
                    let old = op.proposer.row().and_then(|row| row.value);
                    let value = if what == Accept::New { op.plan.new } else { old };
                    let (base, lineage) = op.proposer.accept();
                    let row = Row { stamp, value };
                    let body = Body::Accept { ballot: stamp, base, lineage: lineage.clone(), row };
                    let nodes = distinct(&self.sets(i));
                    self.send(i, nodes.clone(), &body);
                    if self.broken == Broken::ReleaseUsed {
                        self.send(i, nodes, &Body::Release(vec![stamp]));
                    }
                    return;
                }
                Next::Again | Next::Restart => {
                    op.run = Run::Paused;
                    return;
                }
                Next::NoQuorum => return self.end(i, Outcome::Unknown),
                Next::Finished(end) => {
                    let value = op.proposer.row().and_then(|row| row.value);
                    let outcome = match end {
                        End::Written(_) => Outcome::Done,
                        End::Failed => Outcome::Failed(value),
                        End::Unknown => Outcome::Unknown,
                    };
                    if outcome == Outcome::Done {
                        self.acked = self.acked.max(op.proposer.ballot());
                    }
                    return self.end(i, outcome);
                }
            }
        }
    }

    fn end(&mut self, i: usize, outcome: Outcome) {
        let now = self.now();
        let op = &mut self.ops[i];
        op.run = Run::Ended;
        op.outcome = outcome;
        op.returned = now;
        let unused = op.proposer.take_unused();
        if !unused.is_empty() && !matches!(outcome, Outcome::Done) {
            let nodes = 0..self.replicas.len();
            self.send(i, nodes, &Body::Release(unused));
        }
        if let Some(stamp) = self.ops[i].proposer.decided() {
            self.send(i, 0..self.replicas.len(), &Body::Mark(stamp));
        }
    }

    fn begin_collection(&mut self) {
        let row = self.replicas[0].row;
        let agreed = self.replicas.iter().all(|r| r.row == row && r.epoch == self.epoch);
        let stable = self.epoch == 0 || self.epoch == 3;
        if let Some(Row { stamp, value: None }) = row.filter(|_| agreed && stable) {
            self.collecting = Some(stamp);
        }
    }

    fn collect(&mut self, node: usize) {
        let Some(stamp) = self.collecting else { return };
        let replica = &mut self.replicas[node];
        if replica.row.is_some_and(|row| row.stamp == stamp) {
            replica.row = None;
            replica.floor = replica.floor.max(stamp);
        }
        if self.replicas.iter().all(|r| r.row.is_none_or(|row| row.stamp != stamp)) {
            self.collecting = None;
        }
    }

    fn forget(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        let is_undecided = replica.row.is_some_and(|row| is_ballot(row.stamp)) && !replica.is_marked();
        match replica.acceptor.forget(replica.row_stamp()) {
            Forget::Now if is_undecided && self.broken != Broken::ForgetUndecided => {}
            Forget::Now => replica.acceptor = Acceptor::default(),
            Forget::WithFloor(floor) => {
                replica.floor = replica.floor.max(floor);
                replica.acceptor = Acceptor::default();
            }
            Forget::Keep if self.broken == Broken::ForgetAnyway => replica.acceptor = Acceptor::default(),
            Forget::Keep => {}
        }
    }

    /// Layout sync: copies the row, floor and promises of `from` to `to`.
    fn pull(&mut self, from: usize, to: usize) {
        let source = self.replicas[from].clone();
        let replica = &mut self.replicas[to];
        if let Some(row) = source.row {
            replica.merge(row);
        }
        replica.floor = replica.floor.max(source.floor);
        if self.broken != Broken::SyncRowsOnly && replica.acceptor.adopt(&source.acceptor) {
            let is_below = replica.row_stamp().stamp() < replica.acceptor.promised();
            replica.direct &= !is_below || self.broken == Broken::AdoptionKeepsSettled;
        }
        replica.pulled.push(from);
    }

    /// Sorts the messages and drops those that can no longer have an effect, so that equivalent states hash equally.
    pub(crate) fn canonicalize(&mut self) {
        let (ops, replicas) = (&self.ops, &self.replicas);
        self.messages.retain(|message| {
            let row_stamp = replicas[message.node].row_stamp();
            let promised = replicas[message.node].acceptor.promised();
            let is_over = ops[message.op].run == Run::Ended;
            match &message.body {
                Body::Prepare { ballot, .. } if is_over => *ballot > row_stamp.stamp() && *ballot > promised,
                Body::Accept { ballot, .. } if is_over => *ballot > row_stamp.stamp() && *ballot >= promised,
                Body::Write(row) if is_over => row.stamp > row_stamp.stamp() && row.stamp >= promised,
                Body::Read => matches!(ops[message.op].run, Run::Reading(_)),
                Body::Mark(_) => ops.iter().any(|op| op.plan.when == If::Get && op.run != Run::Ended),
                Body::Release(ballots) => ballots.contains(&promised),
                _ => true,
            }
        });
        self.messages.sort_unstable_by_key(|message| {
            let mut hasher = std::hash::DefaultHasher::new();
            std::hash::Hash::hash(message, &mut hasher);
            std::hash::Hasher::finish(&hasher)
        });
    }

    /// The client history so far, in which unfinished operations have unknown outcomes. It ends with a read of the value to which the replicas would
    /// converge.
    pub(crate) fn history(&self) -> Vec<HistoryEntry> {
        let mut history: Vec<HistoryEntry> = self
            .ops
            .iter()
            .filter(|op| op.run != Run::Waiting)
            .map(|op| {
                let outcome = if op.run == Run::Ended { op.outcome } else { Outcome::Unknown };
                let Plan { when, new, .. } = op.plan;
                HistoryEntry { when, new, invoked: op.invoked, returned: op.returned, outcome }
            })
            .collect();
        let holders: Vec<usize> = self.layout.write_sets(self.epoch).concat();
        let last = holders.iter().filter_map(|node| self.replicas[*node].row).max_by_key(|row| row.stamp);
        let outcome = Outcome::Failed(last.and_then(|row| row.value));
        let (invoked, returned) = (usize::MAX - 1, usize::MAX);
        history.push(HistoryEntry { when: If::Never, new: None, invoked, returned, outcome });
        history
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        is_linearizable(&self.history())
    }

    /// Counts the finished operations by outcome: done, failed, unknown.
    pub(crate) fn outcomes(&self) -> [usize; 3] {
        let mut counts = [0; 3];
        for op in self.ops.iter().filter(|op| op.run == Run::Ended) {
            let kind = match op.outcome {
                Outcome::Done => 0,
                Outcome::Failed(_) => 1,
                Outcome::Unknown => 2,
            };
            counts[kind] += 1;
        }
        counts
    }
}
