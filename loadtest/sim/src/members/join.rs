//! Simulates a machine joining with an invitation token, while any party may crash at any step. The parties are the joining machine (applicant), the
//! node that admits it (registrar), and the inviting gateway.
//!
//! Checks that a token admits exactly one of the machines that present it, whatever is interrupted and repeated, and an expired token admits none.

use super::publish::{RETRY_PAUSE, Signer, choose_gateway, push, sign};
use crate::clients::SimContext;
use crate::faults::crash::crash;
use crate::faults::draw::later;
use crate::knobs::{JoinPlan, Rival};
use crate::log::FAULT;
use crate::net::HostId;
use crate::secure::PlainSecure;
use crate::world::{HostStatus, Promise, World, WritePhase, address};
use hayloft_common::crypt::KeyState;
use hayloft_common::env::Env;
use hayloft_proto::roster::{Invitation, InvitationState, Roster, Statement, Token};
use hayloft_proto::transport::join::{Applicant, Application, JoinError, JoinRefusal, Joined};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::Arc;
use std::time::Duration;

/// This expiry time is in the past for every simulated clock, even one that is ten years off. [`VALID_MS`] is in the future for all of them.
const EXPIRED_MS: u64 = 1_400_000_000_000;
const VALID_MS: u64 = 2_200_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Party {
    Applicant,
    Registrar,
    /// The gateway that made the invitation.
    Gateway,
}

/// The steps of a join at which a crash can be injected, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Only the gateway's memory has the invitation.
    Signed,
    /// The registrar writes the invitation.
    SavingInvitation(WritePhase),
    /// The request to inspect the token, or its response, is in flight.
    Inspecting,
    Inspected,
    /// The join request, or its response, is in flight.
    Applying,
    /// The registrar writes the admission.
    SavingAdmission(WritePhase),
    /// The machine has the answer, but has not saved it.
    Admitted,
    /// The machine has saved its roster, but not started its daemon.
    Installed,
    /// The daemon makes its first connections.
    Starting,
}

pub(super) const PARTIES: [Party; 3] = [Party::Applicant, Party::Registrar, Party::Gateway];
pub(super) const STEPS: [Step; 11] = [
    Step::Signed,
    Step::SavingInvitation(WritePhase::BeforeWrite),
    Step::SavingInvitation(WritePhase::AfterWrite),
    Step::Inspecting,
    Step::Inspected,
    Step::Applying,
    Step::SavingAdmission(WritePhase::BeforeWrite),
    Step::SavingAdmission(WritePhase::AfterWrite),
    Step::Admitted,
    Step::Installed,
    Step::Starting,
];

/// A party crashes when the join first reaches a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crash(pub(super) Party, pub(super) Step);

impl Crash {
    pub(super) fn draw(random: &mut StdRng) -> Self {
        Self(PARTIES[random.random_range(0..PARTIES.len())], STEPS[random.random_range(0..STEPS.len())])
    }
}

/// The progress of one invitation. Cheap to clone.
#[derive(Clone)]
pub(super) struct Join {
    ctx: SimContext,
    state: Arc<Mutex<State>>,
}

struct State {
    crashes: Vec<Crash>,
    random: StdRng,
    gateway: Option<HostId>,
    /// The machines that have received an admission.
    admitted: Vec<HostId>,
}

/// Invites a machine and lets the plan's machines use the token. Returns the one that was admitted, if it is still there; the others are shut down permanently.
pub(super) async fn join(
    ctx: &SimContext,
    random: &mut StdRng,
    plan: JoinPlan,
    crashes: Vec<Crash>,
) -> Option<HostId> {
    let (world, join) = (&ctx.world, Join::new(ctx, random, crashes));
    let token = join.invite(random, plan.applicant, VALID_MS).await;
    let results = match plan.rival {
        None => vec![join.join_and_start(&token, plan.applicant).await],
        Some((rival, Rival::AtOnce)) => {
            let (one, other) = futures::future::join(
                join.join_and_start(&token, plan.applicant),
                join.join_and_start(&token, rival),
            )
            .await;
            vec![one, other]
        }
        Some((rival, Rival::Later)) => {
            let first = join.join_and_start(&token, plan.applicant).await;
            join.crash(world.knobs.members.anchor);
            vec![first, join.join_and_start(&token, rival).await]
        }
    };
    let joined: Vec<HostId> =
        plan.hosts().zip(&results).filter(|(_, result)| result.is_ok()).map(|(host, _)| host).collect();
    for (host, result) in plan.hosts().zip(results) {
        match result {
            Ok(()) => ctx.tally("join: admitted"),
            Err(error) => {
                world.crash(host, true, 0);
                world.set_host_status(host, HostStatus::Gone);
                if matches!(error, JoinError::Refused(JoinRefusal::Used)) {
                    ctx.tally("join: token was used");
                } else {
                    world.fail_run(format!("{} cannot join with a valid token: {error}", world.name(host)));
                }
            }
        }
    }
    let admitted = join.state.lock().admitted.clone();
    match admitted[..] {
        // The operator may have lost or removed the machine while its rival was still applying.
        [host] if joined.contains(&host) => Some(host).filter(|host| !world.is_gone(*host)),
        _ => {
            world.fail_run(format!(
                "one machine of {plan:?} must be admitted permanently, but these were: {admitted:?}"
            ));
            None
        }
    }
}

/// Presents a token that has expired, which must be refused.
pub(super) async fn try_expired_token(ctx: &SimContext, random: &mut StdRng, host: HostId) {
    let join = Join::new(ctx, random, Vec::new());
    let token = join.invite(random, host, EXPIRED_MS).await;
    match join.apply(&token, host).await {
        Err(JoinError::Refused(JoinRefusal::Expired)) => ctx.tally("join: token has expired"),
        other => ctx
            .world
            .fail_run(format!("an expired token was answered with {:?}", other.map(|_| "an admission"))),
    }
}

impl Join {
    pub(super) fn new(ctx: &SimContext, random: &mut StdRng, crashes: Vec<Crash>) -> Self {
        let state = State { crashes, random: StdRng::from_rng(random), gateway: None, admitted: Vec::new() };
        Self { ctx: ctx.clone(), state: Arc::new(Mutex::new(state)) }
    }

    /// Crashes a host for a while, if faults may affect it.
    fn crash(&self, host: HostId) -> bool {
        let world = &self.ctx.world;
        let may_crash = world.knobs.may_fail(host) || world.host_status(host) == HostStatus::Applicant;
        if may_crash {
            let mut random = StdRng::from_rng(&mut self.state.lock().random);
            crash(world, &mut random, host);
        }
        may_crash
    }

    /// Carries out the crashes that are planned for a step.
    fn inject_crashes_at(&self, step: Step, applicant: HostId) {
        let (due, gateway): (Vec<Crash>, _) = {
            let mut state = self.state.lock();
            (state.crashes.extract_if(.., |crash| crash.1 == step).collect(), state.gateway)
        };
        for Crash(party, _) in due {
            let host = match party {
                Party::Applicant => Some(applicant),
                Party::Registrar => Some(self.ctx.world.knobs.members.anchor),
                Party::Gateway => gateway,
            };
            if host.is_some_and(|host| self.crash(host)) {
                self.ctx.world.log.event(FAULT, format!("the {party:?} of a join crashed at {step:?}"));
                self.ctx.tally(&format!("join: crash of the {party:?} at {step:?}"));
            }
        }
    }

    /// Triggers the crashes for `step` at a random time during an exchange with the registrar, which takes three round trips.
    fn inject_crashes_during(&self, step: Step, applicant: HostId) {
        let world = &self.ctx.world;
        let (one_way, _) = world.knobs.latency[world.zone(applicant)][world.zone(world.knobs.members.anchor)];
        let delay = (6 * one_way).mul_f64(self.state.lock().random.random_range(0.0..1.0));
        let this = self.clone();
        later(world, delay, move |_| this.inject_crashes_at(step, applicant));
    }

    /// Makes invitations until the registrar has saved one. An operator never sees the token of an attempt that failed.
    pub(super) async fn invite(&self, random: &mut StdRng, applicant: HostId, expires_ms: u64) -> Token {
        let world = &self.ctx.world;
        let (registrar, grant) = (world.knobs.members.anchor, world.grant(applicant));
        let signer = if grant.gateway || random.random_bool(0.3) { Signer::Root } else { Signer::Gateway };
        loop {
            let gateway = choose_gateway(world, random, |_| true).await;
            self.state.lock().gateway = Some(gateway);
            let token = Token::new(random.random(), world.authority().root, vec![address(registrar)]);
            let (key, this) = (token.key().id(), self.clone());
            world.roster_disk(registrar).observe(move |roster, write_phase| {
                match roster.invitation(key).map(|invited| invited.state) {
                    Some(InvitationState::Open) => {
                        this.inject_crashes_at(Step::SavingInvitation(write_phase), applicant);
                    }
                    Some(_) => this.inject_crashes_at(Step::SavingAdmission(write_phase), applicant),
                    None => {}
                }
            });
            let invitation = |roster: &Roster| Invitation {
                signed_nodes: roster.signed_nodes(),
                key,
                grant: grant.clone(),
                registrar: world.id(registrar),
                expires_ms,
                keys: if grant.gateway { roster.key_state() } else { KeyState::default() },
            };
            world.log.event(FAULT, format!("{} invites {}", world.name(gateway), grant.name));
            sign(world, gateway, signer, |roster| Statement::Invite(invitation(roster)));
            self.inject_crashes_at(Step::Signed, applicant);
            if push(world, gateway).await.contains(&registrar) {
                return token;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Joins and starts the machine's daemon.
    async fn join_and_start(&self, token: &Token, host: HostId) -> Result<(), JoinError> {
        let world = &self.ctx.world;
        let joined = self.apply(token, host).await?;
        world.roster_disk(host).install(&joined.saved);
        world.set_host_status(host, HostStatus::Member);
        self.inject_crashes_at(Step::Installed, host);
        if world.is_up(host) {
            // Restart the host to model `hayloft join` exiting and the daemon starting.
            world.crash(host, true, 0);
            world.start(host);
        }
        self.inject_crashes_during(Step::Starting, host);
        // Wait for a crash planned at `Step::Starting`, so that it happens before the round ends.
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    /// Repeats `hayloft join` until the machine is admitted or gets a non-retryable error.
    pub(super) async fn apply(&self, token: &Token, host: HostId) -> Result<Joined, JoinError> {
        let world = &self.ctx.world;
        loop {
            let answer = world.run_on(host, |env| self.clone().attempt(env, token.clone(), host)).await;
            let outcome = answer
                .as_ref()
                .map(|answer| answer.as_ref().map(|_| "admitted").map_err(ToString::to_string));
            world.log.event(FAULT, format!("{} applies: {outcome:?}", world.name(host)));
            match answer {
                Some(Ok(joined)) => {
                    self.record_admission(host);
                    self.inject_crashes_at(Step::Admitted, host);
                    if world.is_up(host) {
                        return Ok(joined);
                    }
                }
                None
                | Some(Err(JoinError::Unreachable { .. } | JoinError::Refused(JoinRefusal::Failed(_)))) => {}
                Some(Err(error)) => return Err(error),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn record_admission(&self, host: HostId) {
        let world = &self.ctx.world;
        let mut state = self.state.lock();
        if !state.admitted.contains(&host) {
            state.admitted.push(host);
            world.record_promise(world.knobs.members.anchor, Promise::Admitted(host));
        }
    }

    async fn attempt(self, env: Env, token: Token, host: HostId) -> Result<Joined, JoinError> {
        let world = &self.ctx.world;
        let secure = Arc::new(PlainSecure { id: world.id(host), env: env.clone() });
        let applicant = Applicant { env, secure, token };
        self.inject_crashes_during(Step::Inspecting, host);
        let offer = applicant.inspect().await?;
        self.inject_crashes_at(Step::Inspected, host);
        // If this host has just crashed, its task is dropped here.
        tokio::task::yield_now().await;
        self.inject_crashes_during(Step::Applying, host);
        let (keys, key) = (world.machine_keys(host), world.key(host));
        let application = Application {
            node: keys.node.map(|_| key.clone()),
            gateway: keys.gateway.map(|_| key),
            capacity: offers_capacity(world, host).then_some(1 << 40),
            probe: None,
        };
        applicant.join(&offer, application).await
    }
}

/// Whether the joining node offers storage capacity. An offer stages a layout role, which the operator may apply before the node runs. The node then
/// counts as failed, so only hosts that faults may affect make an offer.
fn offers_capacity(world: &World, host: HostId) -> bool {
    world.knobs.may_fail(host) && !world.knobs.members.without_data.contains(&host)
}
