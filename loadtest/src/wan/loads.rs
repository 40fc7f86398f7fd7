//! Runs a load against each store on the emulated network in turn, while injecting scripted faults.

use super::args::WanArgs;
use super::script::{Action, Event};
use super::session::Session;
use crate::faults;
use crate::load::{self, Kind, LoadMode, Meter, Plan, Sample, Scale, Target, WorkloadGenerator};
use crate::report::RunEvent;
use anyhow::Result;
use hayloft_common::env::Env;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// Time that one attempt may take.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the network to settle between two stores.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Runs the load of `kind` on each store, and adds the outcome to the report. Returns whether Hayloft passed [`load::evaluate`].
pub(super) async fn run(
    meter: &Meter,
    args: &WanArgs,
    session: &mut Session,
    kind: Kind,
    events: &[Event],
) -> Result<bool> {
    let env = &meter.env;
    let scale = Scale { objects: args.objects, keys: args.keys, volumes: args.volumes };
    let load_mode = args.rate.map_or(LoadMode::Closed(args.clients), LoadMode::Open);
    let plan = Plan {
        load_mode,
        warm_up: Duration::from_secs_f64(args.warm_up),
        measured: Duration::from_secs_f64(args.seconds),
        seed: args.seed,
    };
    let mut passed = true;
    for number in 0..session.stores.len() {
        let store = &session.stores[number];
        let (name, target) = (store.name.clone(), store.target(env, usize::MAX, TIMEOUT)?);
        if matches!(kind, Kind::K2v | Kind::Mail) && target.k2v.is_none() {
            println!("{name}: skipped: it has no K2V endpoint");
            continue;
        }
        for repeat in 0..args.repeats.max(1) {
            let work = WorkloadGenerator::new(
                kind,
                scale,
                &format!("{kind:?}-{:x}/", env.random_u64()).to_lowercase(),
            )
            .with_shape(&args.shape);
            println!("{name}: writing {} objects and items", work.preload_ops().len());
            load::fill(&target.preferring(0), &work).await?;
            let bytes_between_sites = meter.of_workload(&target, &work).await;
            println!("{name}: load for {} s ({load_mode})", args.seconds);
            let (samples, errors, marks) =
                run_with_events(session, number, &target, &work, plan, (events, args.upgrade_to.as_deref()))
                    .await?;
            let mut run = load::summary(&samples, plan.measured)?;
            let (verdicts, checks_passed) = load::evaluate(&samples, &marks, plan.measured)?;
            for line in &verdicts {
                println!("{name}: {line}");
            }
            // Only Hayloft can fail the run.
            passed &= checks_passed || name != "hayloft";
            run.store.clone_from(&name);
            let label = format!("{kind:?}").to_lowercase();
            run.workload = if args.repeats > 1 { format!("{label} {}", repeat + 1) } else { label };
            (run.pace, run.shape) = (load_mode.to_string(), work.describe_shape());
            run.set_bytes_between_sites(&bytes_between_sites);
            (run.error_kinds, run.marks, run.verdicts) = (errors, marks, verdicts);
            let first_rate = run.ops_per_second;
            session.report.runs.push(run);
            if let Some(bound) = args.shape.latency_bound.filter(|_| repeat == 0) {
                load::search_rate((&name, &target), &work, (first_rate, bound), &mut session.report).await?;
            }
            tokio::time::sleep(SETTLE_TIME).await;
        }
    }
    Ok(passed)
}

/// An event that takes longer than this also has its end marked on the report's timeline.
const LONG_EVENT_SECS: f64 = 1.0;

/// The result of a load: samples, failures by kind, and events.
type Outcome = (Vec<Sample>, BTreeMap<String, u64>, Vec<RunEvent>);

/// Runs the load and the events concurrently.
async fn run_with_events(
    session: &mut Session,
    store: usize,
    target: &Target,
    work: &WorkloadGenerator,
    plan: Plan,
    (events, upgrade_to): (&[Event], Option<&Path>),
) -> Result<Outcome> {
    let env = &target.env;
    let started = env.now();
    let mut marks = Vec::new();
    let timed = events.iter().map(|event| (plan.warm_up + event.at, event));
    let script = faults::play(env, timed, async |event| {
        let at = || env.now().saturating_sub(started).saturating_sub(plan.warm_up).as_secs_f64();
        let mut mark = |at_s: f64, text: String| {
            println!("{at_s:.1} s: {text}");
            marks.push(RunEvent { at_s, text });
        };
        let from = at();
        mark(from, event.text.clone());
        apply_action(env, session, store, &event.action, upgrade_to).await?;
        if at() - from > LONG_EVENT_SECS {
            mark(at(), format!("{}: done", event.text));
        }
        Ok(())
    });
    let (outcome, script) = futures::future::join(load::run(target, work, plan), script).await;
    script?;
    let (samples, errors) = outcome?;
    Ok((samples, errors, marks))
}

/// Performs an action, and waits until it is complete.
async fn apply_action(
    env: &Env,
    session: &mut Session,
    store: usize,
    action: &Action,
    upgrade_to: Option<&Path>,
) -> Result<()> {
    let Session { emulator, stores, .. } = session;
    let store = &mut stores[store];
    let operator = store.operator.as_ref();
    match (action, operator) {
        (Action::Kill(hosts), _) => hosts.iter().try_for_each(|host| store.kill_host(*host)),
        (Action::Start(hosts), _) => hosts.iter().try_for_each(|host| store.start_host(*host)),
        (Action::Upgrade(hosts), _) => {
            // `--upgrade-to` names Hayloft's programs, so it does not apply to other stores.
            let from = upgrade_to.filter(|_| operator.is_some());
            for host in hosts {
                store.upgrade_host(env, *host, from).await?;
            }
            Ok(())
        }
        (Action::LoseDisk(hosts), Some(operator)) => operator.lose_disks(hosts),
        (Action::Retire(hosts), Some(operator)) => {
            operator.remove(hosts).await?;
            operator.apply().await
        }
        (Action::Admit(hosts), Some(operator)) => {
            operator.assign(hosts).await?;
            operator.apply().await
        }
        (Action::LoseDisk(_) | Action::Retire(_) | Action::Admit(_), None) => {
            println!("{}: skipped: only Hayloft supports this event", store.name);
            Ok(())
        }
        (network, _) => {
            emulator.apply(network);
            Ok(())
        }
    }
}
