//! The `rehearse` command: what an application sees on a topology, what happens while each site is down, and how long a refill takes.

use super::exec::{self, ExecArgs, Launcher};
use super::idle::BUSY_BYTES_PER_HOST;
use super::outage::SiteFault;
use super::route_check::await_routes;
use super::session::Session;
use super::topology::{HostRole, Topology};
use crate::interrupt::interruptible;
use crate::load::survey::{Survey, Timeline, transfer_time};
use crate::load::{Sample, Subject};
use crate::peer::{output, wait};
use crate::report::chart::short;
use crate::report::document::{Basis, Transfer};
use crate::report::files::{Console, Output};
use crate::report::load::median;
use crate::report::printable;
use crate::report::program::Outage;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;

const OUTAGE: &str = "What happens while a site is down?";
const REFILL: &str = "How long does a site take to catch up, or to be replaced?";
/// The times within each site's period of load.
const DOWN_AT: Duration = Duration::from_secs(2);
const UP_AT: Duration = Duration::from_secs(12);
const PERIOD: Duration = Duration::from_secs(15);
/// Requests that are due this shortly before a site returns say nothing about its outage.
const LAST_REQUESTS: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const BYTES_PER_NODE: u64 = 400_000_000;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Options of `rehearse`.
#[derive(Debug, Args)]
pub struct RehearseArgs {
    /// A file from `hayloft layout export`, or one-site, homes-fibre, homes-cable, homes-dsl, 3dc, europe or continents.
    #[arg(default_value = "homes-cable")]
    topology: String,
    /// Take down only this zone; may be repeated [default: each in turn].
    #[arg(long, value_name = "ZONE")]
    site: Vec<String>,
    /// Keep data and logs in this directory [default: a temporary one, which is removed if the run passes].
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    exec: ExecArgs,
    #[command(flatten)]
    survey: Survey,
    #[command(flatten)]
    output: Output,
}

/// Runs the command `rehearse`.
pub async fn rehearse(env: &Env, args: &RehearseArgs) -> Result<()> {
    let (mut topology, files) =
        (Topology::load(&args.topology)?, args.output.or_default("hayloft-report.html")?);
    if let Some(zone) = &args.exec.at {
        topology.move_client(zone).context("--at")?;
    }
    let mut sites = topology.zones();
    sites.retain(|zone| topology.hosts.iter().any(|host| host.zone == *zone && host.has_node()));
    let named = args.site.iter().map(|site| ("--site", site));
    for (option, site) in named.chain(args.exec.cut.iter().map(|site| ("--cut", site))) {
        ensure!(
            sites.contains(&site.as_str()),
            "{option}: no node is in a zone {site}; the sites are {}",
            sites.join(", ")
        );
    }
    sites.retain(|zone| args.site.is_empty() || args.site.iter().any(|site| site == zone));
    let launcher = (!args.exec.commands.is_empty()).then(Launcher::detect).transpose()?;
    let kind = if launcher.is_some() { ("exec", Console::Stderr) } else { ("rehearse", Console::Stdout) };
    let needed =
        BYTES_PER_NODE + args.survey.workload("").objects().iter().map(|(_, size)| size).sum::<u64>();
    let mut session = Session::of_hayloft(env, &topology, kind, args.dir.as_deref(), "", needed).await?;
    session.report.label.clone_from(&args.survey.label);
    if let Some(launcher) = &launcher {
        return exec::run(env, session, launcher, &args.exec, &files).await;
    }
    session.report.method.extend([
        "A new, encrypted cluster runs with default settings and the standard storage class. The client uses only its nearest gateway.",
        "A request that waits until a site returns has not succeeded during the outage, but is not listed as an error.",
        "A refill is timed after a node has got an empty disk, from a tenth to nine tenths of its traffic. Extrapolations assume that this rate lasts. \
         Slow disks, many small objects, erasure coding and other traffic lower it.",
    ].map(str::to_owned));
    let outcome = interruptible(Box::pin(run(env, &mut session, &args.survey, &sites))).await;
    files.write(&session.stop(outcome.is_ok()).await?).and(outcome)
}

async fn run(env: &Env, session: &mut Session, survey: &Survey, sites: &[&str]) -> Result<()> {
    await_routes(env, session).await?;
    let meter = session.measure_settled_idle(env).await;
    let store = &session.stores[0];
    let subject = Subject { name: store.name.clone(), target: store.target(env, 1, Duration::from_mins(2))? };
    survey.run(&subject, Some(&meter), &mut session.report).await?;
    ensure!(
        !session.report.has_errors(),
        "requests have failed while all sites were up: see the report's errors"
    );
    let (target, work) = (store.target(env, 1, REQUEST_TIMEOUT)?, survey.workload("mixed/"));
    let mut timeline = Timeline::prepare(&subject.name, target, work, survey.rate, Some(&meter)).await?;
    survey.search(&timeline, &mut session.report).await?;
    for site in sites {
        let fault = SiteFault::new(session.emulator.topology(), site);
        let outcome = outage(env, session, &mut timeline, &fault).await?;
        // The status counts on no connection that could not be opened again.
        let is_fragile = outcome.served > 0 && !fault.direct_links.is_empty();
        session.report.outages.push(outcome);
        if is_fragile {
            let outcome = outage(env, session, &mut timeline, &fault.breaking_direct_links()).await?;
            session.report.outages.push(Outage { breaks_direct_connections: true, ..outcome });
        }
    }
    timeline.finish(&mut session.report)?;
    for site in sites {
        refill(env, session, site).await.with_context(|| format!("cannot measure the refill of {site}"))?;
    }
    Ok(())
}

/// Waits for the copies that follow an acknowledged write.
async fn settle(session: &Session) -> Result<()> {
    let busy = BUSY_BYTES_PER_HOST * session.emulator.topology().hosts.len() as u64;
    session.emulator.wait_until_idle(Duration::from_secs(1), busy - 1).await?;
    session.stores[0].operator()?.wait_until_healthy().await
}

async fn outage(
    env: &Env,
    session: &mut Session,
    timeline: &mut Timeline,
    fault: &SiteFault,
) -> Result<Outage> {
    // An earlier outage may have moved them.
    await_routes(env, session).await?;
    settle(session).await?;
    println!("taking {} down", printable(&fault.site));
    let Session { emulator, stores, report, .. } = session;
    let store = &mut stores[0];
    let remedy = match (fault.is_sole_bridge, fault.direct_links.is_empty()) {
        (false, _) => "",
        (true, true) => " The other sites need this one to connect: open a second port, or add a bridge.",
        (true, false) => {
            " The direct connections that this site has introduced last only until they next break."
        }
    };
    timeline.mark(DOWN_AT, format!("{} down", fault.site));
    timeline.mark(UP_AT, "back".to_owned());
    let start = env.now();
    let inject = async {
        sleep(DOWN_AT).await;
        fault.begin(emulator, store)?;
        // On a busy machine this is later than planned.
        let down_at = env.now().saturating_sub(start);
        sleep(UP_AT.saturating_sub(DOWN_AT)).await;
        fault.end(emulator, store)?;
        let back = env.now();
        store.operator()?.wait_until_healthy().await?;
        Ok((down_at, env.now().saturating_sub(back)))
    };
    let (samples, (down_at, recovery)) = futures::future::try_join(timeline.run(PERIOD), inject).await?;
    let text = format!(
        "{} for {:?}, {}. The status was healthy {:.0} s after its return.",
        fault.description,
        UP_AT.saturating_sub(DOWN_AT),
        describe_outage(&samples, down_at),
        recovery.as_secs_f64()
    );
    report.answer(OUTAGE, Basis::Measured, text + remedy);
    let due = || due_in_outage(&samples, down_at);
    let (requests, served) = (due().count() as u64, due().filter(|sample| is_served(sample)).count() as u64);
    Ok(Outage { site: fault.site.clone(), breaks_direct_connections: false, requests, served })
}

fn due_in_outage(samples: &[Sample], down_at: Duration) -> impl Iterator<Item = &Sample> + Clone {
    samples.iter().filter(move |sample| sample.at > down_at && sample.at + LAST_REQUESTS < UP_AT)
}

/// A request that succeeds only after the site's return does not count.
fn is_served(sample: &Sample) -> bool {
    !sample.failed && sample.at + sample.took < UP_AT
}

fn describe_outage(samples: &[Sample], down_at: Duration) -> String {
    let describe = |(kind, is_write)| {
        let due = due_in_outage(samples, down_at)
            .filter(|sample| matches!(sample.operation, "put" | "delete") == is_write);
        let served = due.clone().filter(|sample| is_served(sample));
        let (all, times): (_, Vec<_>) =
            (due.count(), served.map(|sample| sample.took.as_secs_f64() * 1e3).collect());
        match times.iter().copied().reduce(f64::max) {
            None if all == 0 => format!("no {kind} were due"),
            None => format!("NONE of {all} {kind} succeeded before its return"),
            Some(slowest) => format!(
                "{} of {all} {kind} succeeded (median {} ms, slowest {} ms)",
                times.len(),
                short(median(times)),
                short(slowest)
            ),
        }
    };
    [("reads", false), ("writes", true)].map(describe).join(", and ")
}

/// Gives the site's fullest node an empty disk, and times how it fetches its blocks.
async fn refill(env: &Env, session: &mut Session, site: &str) -> Result<()> {
    let topology = session.emulator.topology().clone();
    let nodes =
        topology.hosts.iter().enumerate().filter(|(_, host)| {
            host.zone == site && host.is(HostRole::Storage) && !host.is(HostRole::Witness)
        });
    let Some((host, spec)) = nodes.max_by_key(|(_, host)| host.stored_gb.map(f64::to_bits)) else {
        return Ok(());
    };
    let name = &spec.name;
    if topology.replication == 1 {
        session.report.answer(
            REFILL,
            Basis::Extrapolated,
            format!("If {name} is lost, so is its data, because there is no other copy."),
        );
        return Ok(());
    }
    await_routes(env, session).await?;
    settle(session).await?;
    println!("refilling {name}");
    let (payload, store) = (stored_bytes(session, host).await?, &mut session.stores[0]);
    if payload == 0 {
        return Ok(());
    }
    // After a crash, the node would also distrust its metadata for two minutes.
    store.storage_on(host).context("the host has no node")?.end().await?;
    let operator = store.operator()?;
    operator.lose_disks(&[host])?;
    let (data, mut accept) = (&operator.nodes[&host].data, std::process::Command::new(&operator.program));
    accept
        .args(["storage", "--config"])
        .arg(data.with_file_name("storage.toml"))
        .arg("accept-disk")
        .arg(data);
    output(accept).await?;
    store.start_host(host)?;
    let transfer = Transfer {
        store: store.name.clone(),
        name: format!("refill of {name}"),
        payload,
        seconds: time_refill(env, session, host, payload).await?,
        ..Transfer::default()
    };
    let (rate, report) = (transfer.mb_per_second(), &mut session.report);
    report.answer(
        REFILL,
        Basis::Measured,
        format!("{name} fetched {} MB at {} MB/s.", short(payload as f64 / 1e6), short(rate)),
    );
    let (gb, amount) = spec
        .stored_gb
        .filter(|gb| *gb >= 1.0)
        .map_or((1e3, "for each TB".to_owned()), |gb| (gb, format!("for its {} GB", short(gb))));
    let text = format!(
        "{name} catches up on 10 GB in {}. A replacement needs {} {amount}.",
        transfer_time(10.0, rate),
        transfer_time(gb, rate)
    );
    report.answer(REFILL, Basis::Extrapolated, text);
    report.transfers.push(transfer);
    Ok(())
}

async fn stored_bytes(session: &Session, host: usize) -> Result<u64> {
    let operator = session.stores[0].operator()?;
    let status = operator.json(&["status"]).await?;
    let node =
        status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == operator.nodes[&host].id);
    node.and_then(|node| node["usedBytes"].as_u64()).context("the node does not report its size")
}

/// The seconds that `payload` takes at the refill's steady rate. The node's start and the status's delay do not grow with the data, so they are left out.
async fn time_refill(env: &Env, session: &Session, host: usize, payload: u64) -> Result<f64> {
    /// The share of the bytes on the wire that is not headers.
    const EFFICIENCY: f64 = 0.96;
    let hosts = session.emulator.topology().hosts.len();
    let received =
        || session.emulator.counters().iter().skip(host).step_by(hosts).map(|link| link.bytes).sum::<u64>();
    let (before, mut samples) = (received(), Vec::new());
    let done = async {
        wait(&mut [], "the node's blocks", async || {
            ensure!(received() - before > (payload / 4).min(4 << 20), "too few have arrived");
            Ok(())
        })
        .await?;
        settle(session).await
    };
    let mut done = std::pin::pin!(done);
    while tokio::time::timeout(SAMPLE_INTERVAL, &mut done).await.ok().transpose()?.is_none() {
        samples.push((env.now().as_secs_f64(), (received() - before) as f64));
    }
    let total = samples.last().map_or(0.0, |(_, bytes)| *bytes);
    let (from, to) = samples
        .iter()
        .rfind(|(_, bytes)| *bytes <= 0.1 * total)
        .zip(samples.iter().find(|(_, bytes)| *bytes >= 0.9 * total))
        .context("it was too short")?;
    Ok(payload as f64 * (to.0 - from.0) / ((to.1 - from.1) * EFFICIENCY))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample((operation, at_ms, took_ms): (&'static str, u64, u64)) -> Sample {
        let (at, took) = (Duration::from_millis(at_ms), Duration::from_millis(took_ms));
        Sample { operation, at, took, first_byte: None, bytes: 0, retried: false, failed: false }
    }

    #[test]
    fn a_request_that_waits_for_the_sites_return_is_not_served() {
        let samples = [("get", 4_000, 30), ("get", 4_000, 9_000), ("put", 4_000, 9_000)].map(sample);
        assert_eq!(
            describe_outage(&samples, DOWN_AT),
            "1 of 2 reads succeeded (median 30 ms, slowest 30 ms), and NONE of 1 writes succeeded before its return"
        );
    }

    #[test]
    fn a_request_before_a_late_cut_is_not_part_of_the_outage() {
        let samples = [("get", 2_100, 30), ("get", 4_000, 9_000), ("put", 4_000, 9_000)].map(sample);
        assert_eq!(
            describe_outage(&samples, Duration::from_millis(2_400)),
            "NONE of 1 reads succeeded before its return, and NONE of 1 writes succeeded before its return"
        );
    }
}
