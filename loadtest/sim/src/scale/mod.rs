//! `hayloft-loadtest scale`: one simulated cluster of up to a thousand nodes. It starts cold, serves clients, idles, loses a zone and
//! has a tenth of its nodes replaced. Every request must be served, and the checks of an ordinary run follow.

mod cost;
mod phases;
mod solver;

use super::clients::SimContext;
use super::contend::CasHistory;
use super::knobs::Knobs;
use super::log::Log;
use super::options::Options;
use super::run::report;
use super::world::World;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use cost::IdleCost;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// Every idle storage node must send fewer bytes per second than this.
const IDLE_SENT_LIMIT: f64 = 10_000.0;

/// The size of the cluster, and what to measure.
#[derive(Args, Debug)]
pub struct ScaleArgs {
    /// Storage nodes with a role.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u16).range(3..=1000))]
    nodes: u16,
    /// Seed of the requests, the node IDs and the timing.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Virtual time during which the idle cluster is measured.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    idle_seconds: u64,
    /// Time between two rounds of anti-entropy. The run may need that long to converge.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(5..=86_400))]
    anti_entropy_seconds: u64,
    /// Simulate nothing; time the computation of the first layout, and of one with a tenth of the nodes replaced.
    #[arg(long)]
    layout_only: bool,
    /// Write the event log to a file.
    #[arg(long, value_name = "FILE", conflicts_with = "layout_only")]
    log: Option<PathBuf>,
}

/// Runs the cluster and prints its row of the benchmarks page. Must not be called on a tokio runtime.
pub fn run_scale(args: &ScaleArgs) -> Result<()> {
    if args.layout_only {
        return solver::time(args.seed, usize::from(args.nodes));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let cost = runtime.block_on(simulate(args))?;
    println!("\n{}\n{}", IdleCost::HEADER, cost.row());
    ensure!(
        cost.max_sent < IDLE_SENT_LIMIT,
        "an idle storage node sends {:.0} B/s; the limit is {IDLE_SENT_LIMIT} B/s",
        cost.max_sent
    );
    Ok(())
}

async fn simulate(args: &ScaleArgs) -> Result<IdleCost> {
    let seed = args.seed;
    let knobs =
        Knobs::at_scale(seed, usize::from(args.nodes), Duration::from_secs(args.anti_entropy_seconds));
    println!("{} storage nodes, {} partitions, seed {seed}", args.nodes, 1_u32 << knobs.partition_bits);
    let options = Options { seed, ..Options::default() };
    let ctx = SimContext::new(World::new(&options, knobs, Log::new(Instant::now(), false)));
    let cost = Box::pin(phases::run(&ctx, Duration::from_secs(args.idle_seconds))).await;
    let report = report(&ctx, &CasHistory::default());
    if let Some(path) = &args.log {
        std::fs::write(path, &report.log).with_context(|| format!("cannot write {}", path.display()))?;
    }
    for (name, count) in &report.counts {
        println!("  {count:>8} {name}");
    }
    print!("{}", report.explain(1));
    let cost = cost?;
    ensure!(report.passed(), "clients received incorrect responses: see the histories above");
    Ok(cost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forty_nodes_survive_a_lost_zone_and_replacements_and_idle_cheaply() {
        let args = ScaleArgs {
            nodes: 40,
            seed: 0,
            idle_seconds: 10,
            anti_entropy_seconds: 20,
            layout_only: false,
            log: None,
        };
        run_scale(&args).unwrap();
    }
}
