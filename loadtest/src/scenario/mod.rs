//! Named scenarios on real processes. Each starts its own cluster, applies failures and operator actions, and verifies that nothing was lost. They
//! report durations, and the data moved compared with the minimum.
//!
//! They use only documented `hayloft` commands. Verification reads every object through every gateway, checks it against the history, and runs
//! `hayloft verify`. In some scenarios it also reads from one node while the disks of all others are removed.

mod collect;
mod context;
mod disaster;
mod disk;
mod idle_cost;
mod layout;
mod offline;

pub use context::{Measurements, Name, ScenarioArgs};

use crate::faults::verdict;
use crate::report::duration_text;
use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use context::Context;
use hayloft_common::env::Env;
use std::collections::BTreeMap;

async fn run_one(name: Name, cx: &mut Context<'_>) -> Result<()> {
    let mut bed = cx.cluster(name).await?;
    let result = match name {
        Name::Layout => layout::run(cx, &mut bed).await,
        Name::LostDisk | Name::DeadDisk => disk::run(cx, &mut bed, name == Name::DeadDisk).await,
        Name::Offline => offline::run(cx, &mut bed).await,
        Name::Collect => collect::run(cx, &bed).await,
        Name::DeadNode | Name::ManyNodes => disaster::dead_node(cx, &mut bed).await,
        Name::LostMetadata => disaster::lost_metadata(cx, &mut bed).await,
        Name::LostZone => disaster::lost_zone(cx, &mut bed).await,
        Name::IdleCost => idle_cost::run(cx, &bed).await,
        Name::PowerCut | Name::All => disaster::power_cut(cx, &mut bed).await,
    };
    bed.finish_with(result).await
}

/// Runs the scenarios; fails if one of them did.
pub async fn run(env: &Env, args: &ScenarioArgs) -> Result<()> {
    let seed = args.testbed.pick_seed(env);
    let names = if args.names.contains(&Name::All) {
        Name::value_variants().iter().copied().filter(|name| *name != Name::All).collect()
    } else {
        args.names.clone()
    };
    let mut all = BTreeMap::new();
    let mut failed = Vec::new();
    for name in names {
        let title = name.to_possible_value().map_or_default(|value| value.get_name().to_owned());
        println!("{title} (seed {seed})");
        let start = env.now();
        let mut cx = Context { env, args, seed, measurements: Measurements::default() };
        let result = run_one(name, &mut cx).await;
        let took = duration_text(env.now().saturating_sub(start));
        match result {
            Ok(()) => println!("PASS {title} in {took}"),
            Err(error) => {
                println!("FAIL {title} (seed {seed}) after {took}: {error:#}");
                failed.push(title.clone());
            }
        }
        let measurements: BTreeMap<_, _> = cx
            .measurements
            .0
            .into_iter()
            .map(|(name, value, unit)| (format!("{name} [{unit}]"), value))
            .collect();
        all.insert(title, measurements);
    }
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_vec_pretty(&all)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    verdict::of_scenarios(&failed, seed)
}
