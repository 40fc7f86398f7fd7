//! The command `hayloft-loadtest bugs`, which measures the simulator: the share of random seeds that find each planted bug.

use super::command::parse_range;
use super::options::{Bug, Options, name_of};
use super::run::simulate;
use anyhow::ensure;
use clap::{Args, ValueEnum as _};
use parking_lot::Mutex;

/// Which bugs to look for, and with which seeds.
#[derive(Args, Debug)]
pub struct BugsArgs {
    /// The bugs to plant, one at a time; all if none is given.
    bugs: Vec<Bug>,
    /// Seeds to run for each bug, the last one excluded.
    #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..200")]
    seeds: (u64, u64),
    /// Go on to the next bug when this many seeds have found one.
    #[arg(long, default_value = "10")]
    enough: std::num::NonZeroUsize,
}

/// Prints a line for each bug with its first symptom, and fails if no seed finds some. Must not be called on a tokio runtime.
pub fn run_bugs(args: &BugsArgs) -> anyhow::Result<()> {
    let bugs = if args.bugs.is_empty() { Bug::value_variants() } else { &args.bugs };
    let (remaining, missed) = (Mutex::new(bugs.iter()), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                for bug in std::iter::from_fn(|| remaining.lock().next()) {
                    if !measure(*bug, args) {
                        missed.lock().push(name_of(bug));
                    }
                }
            });
        }
    });
    let missed = missed.into_inner();
    ensure!(missed.is_empty(), "no seed found {}", missed.join(", "));
    Ok(())
}

fn measure(bug: Bug, args: &BugsArgs) -> bool {
    let (mut tried, mut symptom) = (0, None);
    let finds = |seed: &u64| {
        tried += 1;
        let report = simulate(&Options::exposing(bug, *seed));
        let mut symptoms =
            report.violations.iter().map(ToString::to_string).chain(report.faults.iter().cloned());
        symptom = symptom.take().or_else(|| symptoms.next());
        !report.passed()
    };
    let found: Vec<u64> = (args.seeds.0..args.seeds.1).filter(finds).take(args.enough.get()).collect();
    println!(
        "{:32} {:3} %  {} of {tried} seeds: {found:?}  {:.120}",
        name_of(&bug),
        100 * found.len() / tried,
        found.len(),
        symptom.unwrap_or_default().replace('\n', " ")
    );
    !found.is_empty()
}
