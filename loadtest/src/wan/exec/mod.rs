//! `rehearse --exec`: runs a user's programs against the emulated cluster, and reports their requests and the bytes between sites.
//!
//! The standard output and the exit code are the programs' own. All messages of the load tester go to the standard error.

mod conversation;
mod framing;
mod operation;
mod process;
mod relay;
mod shares;

use super::outage::SiteFault;
use super::route_check::await_routes;
use super::session::Session;
use super::topology::{HostRole, Topology};
use crate::interrupt::{Interrupted, interruptible};
use crate::load::{Meter, Sample, summary};
use crate::peer::{PROBE_KEY, START_LIMIT};
use crate::report::chart::short;
use crate::report::document::{ASSUMPTION_QUESTION, Basis, WanReport};
use crate::report::files::Output;
use crate::report::program::Program;
use crate::report::{Run, RunEvent};
use anyhow::{Context as _, Result};
use clap::Args;
use conversation::Exchange;
use hayloft_common::config::size::{format_duration, human_size, parse_duration};
use hayloft_common::env::Env;
use parking_lot::Mutex;
pub(super) use process::Launcher;
use std::time::Duration;

const QUESTION: &str = "What did the program do?";
/// How long a command may clean up after Ctrl-C, which the terminal sends to it as well.
const INTERRUPT_GRACE: Duration = Duration::from_secs(3);
const READING_INTERVAL: Duration = Duration::from_millis(10);
/// That of `timeout`.
const TIME_LIMIT_CODE: u8 = 124;
/// That of a shell.
const NOT_FOUND_CODE: u8 = 127;
const METHOD: [&str; 3] = [
    "A new, encrypted cluster runs with default settings. The program uses the gateway nearest to its site, through a relay that changes no byte.",
    "A latency counts from the request's head to the end of the response, without the time to connect. A retry is a request of its own. A refusal \
     such as 404 is listed as an error, but has not failed.",
    "The bytes on each link are exact, and include packet headers, late copies and the idle traffic. Those of each operation are estimates: the \
     bytes beyond the idle traffic are divided among the requests in flight, by the sizes of their bodies.",
];

/// The options with which `rehearse` runs a user's programs.
#[derive(Debug, Args)]
pub(super) struct ExecArgs {
    /// Run this shell command instead of the built-in measurements, with the endpoint, a key and a bucket in AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY and AWS_BUCKET. May be repeated: the commands run in turn until one fails, and each is reported by itself.
    #[arg(
        long = "exec",
        id = "exec",
        value_name = "COMMAND",
        conflicts_with_all = ["site", "calls", "rate", "objects", "sizes", "mix", "range_size", "latency_bound"]
    )]
    pub(super) commands: Vec<String>,
    /// The zone in which the commands run [default: that of the topology's client].
    #[arg(long, value_name = "ZONE", requires = "exec")]
    pub(super) at: Option<String>,
    /// Cut this zone off while the last command runs.
    #[arg(long, value_name = "ZONE", requires = "exec")]
    pub(super) cut: Option<String>,
    /// Kill a command after this time, and exit with 124.
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = parse_duration, requires = "exec")]
    time_limit: Duration,
}

/// A user's program did not succeed. The load tester exits with the same code.
#[derive(Debug, thiserror::Error)]
pub enum ProgramFailed {
    #[error("the command has exited with {0}")]
    Exit(u8),
    #[error("the command was killed at its --time-limit of {}", format_duration(*.0))]
    TimeLimit(Duration),
}

impl ProgramFailed {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Exit(code) => *code,
            Self::TimeLimit(_) => TIME_LIMIT_CODE,
        }
    }
}

/// Runs the commands, stops the session, and writes its report.
pub(super) async fn run(
    env: &Env,
    mut session: Session,
    launcher: &Launcher,
    args: &ExecArgs,
    files: &Output,
) -> Result<()> {
    session.report.method.extend(METHOD.map(str::to_owned));
    note_distant_gateway(session.emulator.topology(), &mut session.report);
    let outcome = Box::pin(run_all(env, &mut session, launcher, args)).await;
    let error = outcome.as_ref().err();
    // The cluster's logs are kept only if the cluster is at fault.
    let is_sound = error.is_none_or(|error| error.is::<ProgramFailed>() || error.is::<Interrupted>());
    let console = session.console;
    let mut report = session.stop(is_sound).await?;
    report.is_incomplete =
        error.is_some_and(|error| !matches!(error.downcast_ref(), Some(ProgramFailed::Exit(_))));
    if !report.runs.is_empty() {
        console.line(format_args!("\n{}", report.runs_table()));
    }
    files.write_to(console, &report).and(outcome)
}

fn note_distant_gateway(topology: &Topology, report: &mut WanReport) {
    let site = &topology.hosts[topology.client()].zone;
    let gateway = topology.nearest_first(HostRole::Gateway).first().map(|host| &topology.hosts[*host]);
    if let Some(gateway) = gateway.filter(|gateway| gateway.zone != *site) {
        let text =
            format!("{site} has no gateway, so the S3 port of {} is assumed to be open to it.", gateway.name);
        report.answer(ASSUMPTION_QUESTION, Basis::Assumed, text);
    }
}

async fn run_all(env: &Env, session: &mut Session, launcher: &Launcher, args: &ExecArgs) -> Result<()> {
    let prepare = async {
        let store = &session.stores[0];
        store.operator()?.run(&["key", "allow", "--create-bucket", &store.settings.access_key]).await?;
        store.target(env, 1, START_LIMIT)?.s3.delete(PROBE_KEY).await.context("cannot empty the bucket")?;
        await_routes(env, session).await?;
        Ok(session.measure_settled_idle(env).await)
    };
    let meter = interruptible(prepare).await?;
    for (number, text) in (1..).zip(&args.commands) {
        let (topology, name) = (session.emulator.topology(), process::program_name(text));
        let program = Program {
            name: if args.commands.len() > 1 { format!("{number}.{name}") } else { name.to_owned() },
            site: topology.hosts[topology.client()].zone.clone(),
            cut: args.cut.clone().filter(|_| number == args.commands.len()),
            ..Program::default()
        };
        let fault = program.cut.as_ref().map(|site| SiteFault::new(topology, site));
        if let Some(fault) = &fault {
            fault.begin(&session.emulator, &mut session.stores[0])?;
        }
        session.console.line(format_args!("running {}", program.name));
        let step = Step { env, launcher, meter: &meter, text, time_limit: args.time_limit, fault };
        let (name, skipped) = (program.name.clone(), args.commands.len() - number);
        let rest = if skipped > 0 { format!(" (later commands not run: {skipped})") } else { String::new() };
        step.run(session, program).await.with_context(|| name + &rest)?;
    }
    Ok(())
}

/// One command.
struct Step<'a> {
    env: &'a Env,
    launcher: &'a Launcher,
    meter: &'a Meter,
    text: &'a str,
    time_limit: Duration,
    fault: Option<SiteFault>,
}

impl Step<'_> {
    /// Adds the program to the report, however it ends.
    async fn run(&self, session: &mut Session, mut program: Program) -> Result<()> {
        let (env, log) = (self.env, Mutex::new(Vec::new()));
        let (counters, began) = (session.emulator.counters(), env.now());
        let (mut readings, mut ended) = (vec![(began, self.meter.read())], None);
        let mut work = Box::pin(async {
            let outcome = self.execute(session, &log).await;
            ended = Some(env.now());
            self.meter.settle().await;
            outcome
        });
        let outcome = interruptible(async {
            loop {
                let outcome = tokio::time::timeout(READING_INTERVAL, &mut work).await;
                readings.push((env.now(), self.meter.read()));
                if let Ok(outcome) = outcome {
                    return outcome;
                }
            }
        })
        .await;
        if outcome.as_ref().is_err_and(anyhow::Error::is::<Interrupted>) {
            // The interruption is the outcome, however the command ends.
            let _ = tokio::time::timeout(INTERRUPT_GRACE, &mut work).await;
        }
        drop(work);
        let (exchanges, took) = (log.into_inner(), ended.unwrap_or_else(|| env.now()).saturating_sub(began));
        program.exit_code = outcome.as_ref().ok().copied();
        program.seconds = took.as_secs_f64();
        program.sent_bytes = exchanges.iter().map(|exchange| exchange.sent).sum();
        program.received_bytes = exchanges.iter().map(|exchange| exchange.received).sum();
        program.line_seconds = env.now().saturating_sub(began).as_secs_f64();
        program.lines = session.emulator.lines_since(&counters);
        let mut run = Run {
            store: session.stores[0].name.clone(),
            workload: program.name.clone(),
            marks: program
                .cut
                .iter()
                .map(|site| RunEvent { at_s: 0.0, text: format!("{site} down") })
                .collect(),
            ..summarize(&exchanges, began, took)?
        };
        run.set_bytes_between_sites(&shares::per_call(&exchanges, &readings));
        for text in self.describe(&program, &exchanges) {
            session.report.answer(QUESTION, Basis::Measured, text);
        }
        session.report.runs.extend((!exchanges.is_empty()).then_some(run));
        session.report.programs.push(program);
        match outcome? {
            0 => Ok(()),
            code => Err(ProgramFailed::Exit(code).into()),
        }
    }

    async fn execute(&self, session: &Session, log: &Mutex<Vec<Exchange>>) -> Result<u8> {
        let (emulator, settings) = (&session.emulator, &session.stores[0].settings);
        let gateway =
            settings.endpoints.first().context("the cluster has no gateway")?.trim_start_matches("http://");
        let listener = self.env.net.listen("127.0.0.1:0").await.context("cannot listen for the program")?;
        let (prefix, endpoint) = (
            emulator.command_prefix(emulator.topology().client()),
            format!("http://{}", listener.local_addr()),
        );
        let mut child = self.launcher.spawn(&prefix, self.text, &endpoint, settings)?;
        tokio::select! {
            status = child.wait() => Ok(process::exit_code(status?)),
            () = tokio::time::sleep(self.time_limit) => {
                child.kill().await.context("cannot kill the command")?;
                Err(ProgramFailed::TimeLimit(self.time_limit).into())
            }
            Err(error) = relay::serve(self.env, &*listener, gateway, log) => Err(error),
        }
    }

    fn describe(&self, program: &Program, exchanges: &[Exchange]) -> Vec<String> {
        let Program { name, site, sent_bytes, received_bytes, lines, .. } = program;
        let end = program.exit_code.map_or("was stopped".to_owned(), |code| format!("exited with {code}"));
        let during = self.fault.as_ref().map_or(String::new(), |fault| format!("{}, ", fault.description));
        let mut texts =
            vec![format!("{during}{name} ran in {site} for {} s, and {end}.", short(program.seconds))];
        if exchanges.is_empty() {
            let was_not_found = program.exit_code == Some(NOT_FOUND_CODE);
            let advice = if was_not_found { "" } else { " Check that it uses AWS_ENDPOINT_URL." };
            texts.push(format!("It sent no request to the cluster.{advice}"));
            return texts;
        }
        let (failed, errors) = exchanges.iter().fold((0, 0), |(failed, errors), exchange| {
            (failed + u64::from(exchange.failed), errors + u64::from(exchange.error.is_some()))
        });
        let [sent, received, between] =
            [*sent_bytes, *received_bytes, lines.iter().map(|line| line.bytes).sum()].map(human_size);
        texts.push(format!(
            "Requests: {}, of which {failed} failed and {} were refused. It uploaded {sent} and downloaded {received}, while {between} passed between sites.",
            exchanges.len(),
            errors - failed
        ));
        texts.extend(self.fault.iter().filter(|fault| !fault.direct_links.is_empty()).map(|_| {
            "Direct connections that only this site can introduce stayed open. They would not return if they broke during the outage.".to_owned()
        }));
        texts
    }
}

fn summarize(exchanges: &[Exchange], began: Duration, took: Duration) -> Result<Run> {
    let sample = |exchange: &Exchange| Sample {
        operation: exchange.operation,
        at: exchange.began.saturating_sub(began),
        took: exchange.ended.saturating_sub(exchange.began),
        first_byte: exchange.first_byte_at.map(|at| at.saturating_sub(exchange.began)),
        bytes: exchange.sent + exchange.received,
        retried: false,
        failed: exchange.failed,
    };
    let mut run = summary(&exchanges.iter().map(sample).collect::<Vec<_>>(), took.max(READING_INTERVAL))?;
    for exchange in exchanges {
        if let Some(error) = &exchange.error {
            *run.error_kinds.entry(format!("{}: {error}", exchange.operation)).or_default() += 1;
        }
    }
    Ok(run)
}
