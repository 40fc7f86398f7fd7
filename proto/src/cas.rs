//! Conditional writes over the storage nodes: drives [`Proposer`] over the network, as [`crate::fanout`] does with plain
//! writes. And plain writes of rows that can be written conditionally: [`put()`].
//!
//! ```text
//! let mut operation = Operation::new(…);
//! let mut found = operation.prepare().await?;              // 1 R; may run while the data is uploaded
//! while found == Found::Row {
//!     found = if holds(operation.row()) { operation.write(rows(operation.stamp())).await? }   // 1 R
//!             else { operation.fail().await? };            // 0 R, or 1
//! }
//! ```
//!
//! Both phases of a try are at one layout epoch, and counted by its sets; each set of a change of layout must give a
//! quorum. When another proposer or a plain write came in between, the next try begins after a random pause; its row is
//! to be judged again. Who stops in the middle leaves nothing that has to be cleaned up.

mod along;
mod put;

pub use along::Along;
pub use put::{Put, put};

use crate::body::Body;
use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::fanout::{self, Call, FanoutError, MAX_EPOCH_RETRIES, Moves, Verdict};
use crate::message::cas::{AcceptRow, PrepareRow, ReleasePromises};
use crate::message::table::{ReadRow, RowBytes, WriteMode, WriteRows, WriteRowsReply};
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use hayloft_common::cas::{
    self, Accept, Answer, Condition, End, Governed, Mark, Next, Prepared, Proposer, Sets, Stamped as _, Try,
    Wanted,
};
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Tracker};
use hayloft_common::schema::{ObjectRow, place_of};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_common::times::{CONDITIONAL_STEP, PROMISE_MAX_AGE};
use std::sync::Arc;
use std::time::Duration;

/// Before a try after another proposer came in between: anything below.
const CONTENTION: BackOff = BackOff { first: Duration::from_millis(5), longest: Duration::from_millis(320) };
/// For telling nodes that promises are not needed.
const RELEASE_DEADLINE: Duration = Duration::from_secs(5);

/// Why an operation got no answer.
#[derive(Debug, thiserror::Error)]
#[error("{why}{}", if *maybe_written { " (it may have been carried out)" } else { "" })]
pub struct CasError {
    pub why: Why,
    /// Some node may have taken the row: it may have been written, or may still come up. False: it never will.
    pub maybe_written: bool,
}

/// See [`CasError`].
#[derive(Debug, thiserror::Error)]
pub enum Why {
    #[error(transparent)]
    Nodes(#[from] FanoutError),
    #[error("too many write the same row at once; try again")]
    Contended,
    #[error("the row cannot be written conditionally: {0}")]
    Row(String),
}

/// How far an operation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The condition is to be judged on [`Operation::row`].
    Row,
    /// It is over.
    Over(End),
}

/// A plain write that replicas called outdated although some may have taken it: [`Operation::new`] finds out what became
/// of it before it is done again.
#[derive(Clone, Debug)]
pub struct Tried {
    pub stamp: Stamp,
    /// For each row, who may have taken it.
    pub what: Vec<Try>,
    /// What went along with the first row.
    pub companions: Vec<RowBytes>,
}

impl Tried {
    /// What has to be found out before an outdated write of `rows` is done again, `what` saying who may have taken each:
    /// nothing if no node took a row that somebody could have built on.
    pub fn new(stamp: Stamp, what: Vec<Try>, rows: &[RowBytes]) -> Option<Self> {
        let taken = |(row, tried): (&RowBytes, &Try)| cas::governs(row.table) && !tried.is_nowhere();
        let companions = || rows.get(1..).unwrap_or_default().to_vec();
        rows.iter().zip(&what).any(taken).then(|| Self { stamp, companions: companions(), what })
    }

    /// The same for the row with this number, of several that were written together and each of which is then done by an
    /// [`Operation`] of its own.
    #[must_use]
    pub fn of_one_row(&self, n: usize) -> Self {
        let what = self.what.get(n).into_iter().cloned().collect();
        Self { stamp: self.stamp, what, companions: Vec::new() }
    }
}

/// One conditional write, with all its tries. See the module's head.
pub struct Operation {
    cluster: Arc<Cluster>,
    clock: HybridClock,
    read: ReadRow,
    wanted: Wanted,
    proposer: Proposer<Governed>,
    /// Of this try.
    epoch: u64,
    nodes: Vec<NodeId>,
    prepared_at: Duration,
    prepared_ms: u64,
    along: Along,
    pauses: u32,
    /// Tries that the layout ended.
    rounds: usize,
    until: Duration,
}

impl Operation {
    /// An operation on the row that `read` names. `wanted`: what the condition asks for, as far as replicas can tell; a
    /// condition that fails then costs nobody else a try. `tried`: the outdated plain write that this carries on.
    pub fn new(
        cluster: &Arc<Cluster>,
        clock: &HybridClock,
        read: ReadRow,
        wanted: Wanted,
        tried: Option<Tried>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            clock: clock.clone(),
            read,
            wanted,
            along: Along::new(tried.as_ref().map(|tried| (tried.stamp, tried.companions.clone()))),
            proposer: Proposer::new(tried.and_then(|tried| tried.what.into_iter().next())),
            epoch: 0,
            nodes: Vec::new(),
            prepared_at: Duration::ZERO,
            prepared_ms: 0,
            pauses: 0,
            rounds: 0,
            until: Duration::ZERO,
        }
    }

    /// The row as a quorum holds it, tombstones included, once that was found.
    pub fn row(&self) -> Option<&Governed> {
        self.proposer.row()
    }

    /// What the row to be written must be stamped with.
    pub fn stamp(&self) -> Stamp {
        self.proposer.ballot()
    }

    /// See [`Proposer::standing`].
    pub fn standing(&self) -> Stamp {
        self.proposer.standing()
    }

    /// Notes a stamp that the row to be written must exceed; before [`Operation::prepare`].
    pub fn above(&mut self, floor: Stamp) {
        self.proposer.raise(floor);
    }

    /// Says which call of a client this is: if that took effect before, this does nothing and ends as it did. Before
    /// [`Operation::prepare`].
    pub fn mark(&mut self, mark: Mark) {
        self.proposer.mark(mark);
    }

    /// See [`Proposer::may_repeat`].
    pub fn may_repeat(&mut self) {
        self.proposer.may_repeat();
    }

    /// Says how other rows of the same partition are to stand if the condition fails after all: a node may have taken what went along with
    /// an earlier try. Instead of what was said before.
    pub fn withdraw(&mut self, rows: Vec<ObjectRow>) {
        self.along.withdraw(rows);
    }

    /// Whether some node may hold the row of an earlier try: then it may have begun to do away with what belongs to that one,
    /// and the next must have a version id of its own.
    pub fn was_tried(&self) -> bool {
        self.proposer.was_tried()
    }

    /// Finds out what is there. 1 R.
    pub async fn prepare(&mut self) -> Result<Found, CasError> {
        self.begin();
        self.drive(Next::Again).await
    }

    /// The condition holds: writes `rows` in one transaction, first the row itself, stamped with [`Operation::stamp`], then rows
    /// of the same partition that are merged. 1 R. [`Found::Row`] if something came in between.
    pub async fn write(&mut self, rows: Vec<RowBytes>) -> Result<Found, CasError> {
        self.begin();
        let first = rows.first().map(|row| Governed::decode(row.table, &row.bytes));
        match first {
            Some(Ok(Some(row))) if row.stamp() == self.stamp() => {}
            Some(Err(error)) => return Err(self.failed(Why::Row(error.to_string()))),
            _ => return Err(self.failed(Why::Row("it is not the row of this try".into()))),
        }
        if self.is_stale() {
            self.proposer.restart();
            return self.drive(Next::Again).await;
        }
        let next = self.proposer.judged(Condition::Holds);
        let next = match next {
            Next::Accept(_) => {
                let rows = self.along.write(self.stamp(), rows);
                self.accept(rows).await?
            }
            other => other,
        };
        self.drive(next).await
    }

    /// The condition fails. 0 R if the row is known to stand on a quorum, else 1. [`Found::Row`] if something came in between.
    pub async fn fail(&mut self) -> Result<Found, CasError> {
        self.begin();
        let next = if self.is_stale() {
            self.proposer.restart();
            Next::Again
        } else {
            self.proposer.judged(Condition::Fails)
        };
        self.drive(next).await
    }

    /// Whether what was promised is too old to be used. A machine that was suspended may see it by its wall clock only.
    fn is_stale(&self) -> bool {
        let env = self.cluster.env();
        let wall = Duration::from_millis(env.wall_millis().saturating_sub(self.prepared_ms));
        env.now().saturating_sub(self.prepared_at).max(wall) > PROMISE_MAX_AGE
    }

    /// Writes the row that is there anew, whatever it is.
    async fn rewrite(&mut self) -> Result<Found, CasError> {
        self.begin();
        let next = self.proposer.rewrite();
        self.drive(next).await
    }

    fn begin(&mut self) {
        self.until = self.cluster.env().now() + CONDITIONAL_STEP;
        // Pauses go on growing: each write that met others is a step of its own.
        self.rounds = 0;
    }

    fn failed(&self, why: impl Into<Why>) -> CasError {
        CasError { why: why.into(), maybe_written: self.proposer.was_tried() }
    }

    /// Does what the proposer says until the caller is asked.
    async fn drive(&mut self, mut next: Next) -> Result<Found, CasError> {
        loop {
            next = match next {
                Next::Judge => return Ok(Found::Row),
                Next::Over(end) => {
                    if matches!(end, End::Written(_)) {
                        // Every one of them is below what is stored now.
                        self.proposer.take_unused();
                    }
                    self.release();
                    return Ok(Found::Over(end));
                }
                Next::Again => self.ask().await?,
                Next::Restart => {
                    self.pause().await?;
                    Next::Again
                }
                Next::Accept(Accept::Same) if self.cluster.skips_write_back() => {
                    self.release();
                    return Ok(Found::Over(End::Failed));
                }
                Next::Accept(what) => {
                    let (stamp, was_tried) = (self.stamp(), self.was_tried());
                    let rows = self.row().map(|row| self.along.stay(row, what, stamp, was_tried));
                    let rows = rows.ok_or_else(|| self.failed(Why::Row("there is none".into())))?;
                    self.accept(rows).await?
                }
                // The callers of this go on for as long as there are answers.
                Next::Wait | Next::NoQuorum => return Err(self.failed(Why::Contended)),
            };
        }
    }

    /// A random while, longer each time.
    async fn pause(&mut self) -> Result<(), CasError> {
        let env = self.cluster.env();
        if env.now() >= self.until {
            return Err(self.failed(Why::Contended));
        }
        self.pauses += 1;
        tokio::time::sleep(CONTENTION.random(self.pauses, env.random_u64())).await;
        Ok(())
    }

    /// First phase of a new try.
    async fn ask(&mut self) -> Result<Next, CasError> {
        loop {
            let layout = self.cluster.layout();
            let sets = sets(&layout, &self.read.partition_key).map_err(|e| self.failed(e))?;
            self.epoch = layout.epoch;
            self.nodes = nodes(&sets);
            self.prepared_at = self.cluster.env().now();
            self.prepared_ms = self.cluster.env().wall_millis();
            let ballot = self.proposer.marked(cas::ballot(self.clock.above(self.proposer.above())));
            self.proposer.start(ballot, sets);
            let wanted = if self.proposer.may_decline() { self.wanted.clone() } else { Wanted::Anything };
            let message = Arc::new(PrepareRow { row: self.read.clone(), ballot, wanted });
            let mut calls: FuturesUnordered<Call<_>> = self.calls(&message);
            let (mut moves, mut errors) = (Moves::default(), Vec::new());
            let mut along: Vec<(Stamp, Vec<RowBytes>)> = Vec::new();
            // Others are waited for with patience only while all say yes.
            let (mut next, mut patient) = (Next::Wait, true);
            while next == Next::Wait {
                let Some((node, result)) =
                    fanout::next_write(&self.cluster, &mut calls, &self.nodes, patient).await
                else {
                    next = self.silent();
                    break;
                };
                let answer = result.and_then(|(reply, _)| {
                    let row = reply.row.map(|row| Governed::decode(self.read.table, &row)).transpose();
                    let row = row.map_err(|e| RpcError::internal(e.to_string()))?.flatten();
                    along.extend(row.as_ref().map(|row| (row.stamp(), reply.along)));
                    Ok(Answer { reply: reply.reply, row, floor: reply.floor, lineage: reply.lineage })
                });
                next = match answer {
                    Ok(answer) => {
                        patient &= matches!(answer.reply, Prepared::Promised { .. });
                        self.proposer.on_prepare(node, ballot, answer)
                    }
                    Err(error) => self.note(node, error, &mut moves, &mut errors).await,
                };
            }
            if let Some(next) = self.after(next, &moves, errors).await? {
                self.build_on(along, next == Next::Judge).await?;
                return Ok(next);
            }
        }
    }

    /// If the row that was found may stand on few nodes, what was written along with it has to stand on a quorum before anything is judged
    /// on it: else that would be judged on rows from before.
    async fn build_on(&mut self, told: Vec<(Stamp, Vec<RowBytes>)>, is_judged: bool) -> Result<(), CasError> {
        let Some(row) = self.proposer.row().filter(|_| !self.proposer.is_settled()) else {
            self.along.build_on_settled();
            return Ok(());
        };
        let rows = self.along.build_on(row, told, self.proposer.ballot());
        if rows.is_empty() || !is_judged {
            return Ok(());
        }
        self.proposer.use_ballot();
        let write = WriteRows { mode: WriteMode::Merge, rows };
        let accept = |_: &WriteRowsReply| Verdict::Accept;
        let place = place_of(&self.read.partition_key);
        let written = fanout::write(&self.cluster, place, write, Bytes::new(), accept).await;
        written.map(drop).map_err(|error| self.failed(error.without_replies()))
    }

    /// Second phase.
    async fn accept(&mut self, rows: Vec<RowBytes>) -> Result<Next, CasError> {
        let ballot = self.proposer.ballot();
        let (base, lineage) = self.proposer.accept();
        let message = Arc::new(AcceptRow { ballot, base, lineage: lineage.clone(), rows });
        let mut calls: FuturesUnordered<Call<_>> = self.calls(&message);
        let (mut moves, mut errors) = (Moves::default(), Vec::new());
        let (mut next, mut patient) = (Next::Wait, true);
        while next == Next::Wait {
            let Some((node, result)) =
                fanout::next_write(&self.cluster, &mut calls, &self.nodes, patient).await
            else {
                next = self.silent();
                break;
            };
            next = match result {
                Ok((reply, _)) => {
                    patient &= reply == cas::AcceptReply::Accepted;
                    self.proposer.on_accept(node, ballot, reply)
                }
                Err(error) => self.note(node, error, &mut moves, &mut errors).await,
            };
        }
        fanout::finish_in_background(&self.cluster, calls, Vec::new(), 0, None);
        Ok(self.after(next, &moves, errors).await?.unwrap_or(Next::Again))
    }

    /// Calls to all nodes, at this try's epoch.
    fn calls<M: crate::message::Message>(&self, message: &Arc<M>) -> FuturesUnordered<Call<M::Reply>> {
        let call = |node: &NodeId| fanout::start(&self.cluster, self.epoch, *node, message, &Bytes::new());
        self.nodes.iter().map(call).collect()
    }

    /// A node did not do what was asked.
    async fn note(
        &mut self,
        node: NodeId,
        error: RpcError,
        moves: &mut Moves,
        errors: &mut Vec<(NodeId, RpcError)>,
    ) -> Next {
        moves.note(&self.cluster, node, &error).await;
        errors.push((node, error));
        let next = self.proposer.fail(node);
        if moves.newer {
            // What nodes answer from here on counts by other sets.
            self.proposer.restart();
            return Next::Again;
        }
        next
    }

    /// Nodes that did not answer soon enough, after others had refused, are not waited for.
    fn silent(&mut self) -> Next {
        for node in self.nodes.clone() {
            let next = self.proposer.fail(node);
            if next != Next::Wait {
                return next;
            }
        }
        Next::NoQuorum
    }

    /// How to go on after a phase; `None`: with a new try.
    async fn after(
        &mut self,
        next: Next,
        moves: &Moves,
        errors: Vec<(NodeId, RpcError)>,
    ) -> Result<Option<Next>, CasError> {
        if !moves.newer && next != Next::NoQuorum {
            return Ok(Some(next));
        }
        self.rounds += 1;
        if self.rounds > MAX_EPOCH_RETRIES {
            return Err(self.failed(FanoutError::LayoutMoving));
        }
        self.proposer.restart();
        if next != Next::NoQuorum {
            return Ok(None);
        }
        if moves.again(self.rounds).await {
            return Ok(None);
        }
        let answered = self.nodes.len() - errors.len();
        Err(self.failed(FanoutError::NoQuorum { wanted: self.nodes.len() / 2 + 1, answered, errors }))
    }

    /// Tells nodes of promises that will not be used, in the background. If that fails, they only are in the way of writers
    /// whose clocks are behind.
    fn release(&mut self) {
        let ballots = self.proposer.take_unused();
        if ballots.is_empty() || self.nodes.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let release = Arc::new(ReleasePromises { row: self.read.clone(), ballots });
        for node in self.nodes.clone() {
            let (cluster, release) = (self.cluster.clone(), release.clone());
            self.cluster.env().spawn("release of a promise", async move {
                let told = cluster.call(node, &*release, Body::empty(), RELEASE_DEADLINE).await;
                if let Err(error) = told {
                    tracing::debug!(node = %node.short(), %error, "a promise could not be released");
                }
            });
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.release();
    }
}

fn sets(layout: &ActiveLayout, partition_key: &[u8]) -> Result<Sets, FanoutError> {
    let partition = layout.partition_of_key(partition_key);
    let sets = layout.write_sets(partition).map_err(|_| FanoutError::NoLayout)?;
    Ok(Sets { sets, version: layout.current.version })
}

fn nodes(sets: &Sets) -> Vec<NodeId> {
    Tracker::new(&sets.sets, |_| 1).nodes().collect()
}

/// How a conditional write ended, and on which row.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    pub end: End,
    pub row: Option<Governed>,
}

/// A whole conditional write: `judge` on what is there, `make` the rows for a stamp (see [`Operation::write`]).
pub async fn compare_and_set(
    mut operation: Operation,
    judge: impl Fn(Option<&Governed>) -> Condition,
    make: impl Fn(Stamp) -> Vec<RowBytes>,
) -> Result<Outcome, CasError> {
    let mut found = operation.prepare().await?;
    loop {
        found = match found {
            Found::Over(end) => return Ok(Outcome { end, row: operation.row().cloned() }),
            Found::Row if judge(operation.row()) == Condition::Holds => {
                operation.write(make(operation.stamp())).await?
            }
            Found::Row => operation.fail().await?,
        };
    }
}

/// What is there, linearizably. 1 R and no write if it is known to stand on a quorum; else it is written there first.
pub async fn look(
    cluster: &Arc<Cluster>,
    clock: &HybridClock,
    read: ReadRow,
) -> Result<Option<Governed>, CasError> {
    let mut operation = Operation::new(cluster, clock, read, Wanted::Never, None);
    let mut found = operation.prepare().await?;
    while found == Found::Row {
        found = operation.fail().await?;
    }
    Ok(operation.row().cloned())
}

/// Writes the row that is there anew, so that whatever was promised or half written below can be forgotten.
pub async fn rewrite(cluster: &Arc<Cluster>, clock: &HybridClock, read: ReadRow) -> Result<(), CasError> {
    let mut operation = Operation::new(cluster, clock, read, Wanted::Anything, None);
    let mut found = operation.prepare().await?;
    while found == Found::Row {
        found = operation.rewrite().await?;
    }
    Ok(())
}
