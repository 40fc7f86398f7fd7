//! Scripted faults on a real cluster: kill its processes, damage its disks, set its clocks wrong, and verify.
//!
//! The faults are SIGKILL of one or all daemons, corrupt block files on one node, gateway clock skew of up to ten years, and memory
//! pressure from many large transfers.
//!
//! The scenarios check that acknowledged writes and deletes persist, that no write is torn, that listings are exact, and that clients do
//! not notice one dead node. They do not cover network faults or the loss of unsynced writes; the simulator does.

mod args;
mod clock;
mod damage;
mod kill_gateway;
mod kill_one;
mod memory;
mod rounds;

pub use args::{CrashArgs, Scenario};

use crate::faults::verdict;
use crate::testbed::{Shape, Testbed, TestbedArgs};
use anyhow::Result;
use clap::ValueEnum as _;
use hayloft_common::env::Env;
use std::time::Duration;

/// Runs the scenario. The last line of output is the verdict.
pub async fn run(env: &Env, args: &CrashArgs) -> Result<()> {
    let seed = args.testbed.pick_seed(env);
    let mut setup = start(env, args, seed).await?;
    println!(
        "seed {seed}; {} gateways, {} storage nodes",
        setup.s3.endpoints(),
        setup.processes.cluster.storage.len()
    );
    let chosen = match args.scenario {
        Scenario::All => vec![
            Scenario::KillOne,
            Scenario::KillGatewayMidUpload,
            Scenario::Damage,
            Scenario::Clock,
            Scenario::Memory,
            Scenario::Rounds,
        ],
        one => vec![one],
    };
    let mut failed = Vec::new();
    for scenario in chosen {
        let result = match scenario {
            Scenario::Rounds | Scenario::All => rounds::run(&mut setup, args).await,
            Scenario::KillOne => kill_one::run(&mut setup, args).await,
            Scenario::KillGatewayMidUpload => kill_gateway::run(&mut setup, args).await,
            Scenario::Damage => damage::run(&mut setup, args).await,
            Scenario::Clock => clock::run(&mut setup, args).await,
            Scenario::Memory => memory::run(&mut setup, args).await,
        };
        let name = scenario.to_possible_value().map_or_default(|value| value.get_name().to_owned());
        match result {
            Ok(summary) => println!("PASS {name}: {summary}"),
            Err(error) => {
                println!("FAIL {name} (seed {seed}): {error:#}");
                failed.push(name);
            }
        }
    }
    setup.finish(failed.is_empty()).await?;
    verdict::of_scenarios(&failed, seed)
}

/// Finds the cluster, or starts one, and waits until it serves.
async fn start(env: &Env, args: &CrashArgs, seed: u64) -> Result<Testbed> {
    let TestbedArgs { programs, dir, .. } = &args.testbed;
    let limit = Duration::from_secs(args.recovery_limit);
    if let Some(file) = &args.cluster {
        let setup = Testbed::adopt(env, file, programs, seed, limit)?;
        setup.healthy().await?;
        return Ok(setup);
    }
    let shape = Shape { gateways: 2, ..Shape::default() };
    Testbed::start(env, programs, dir.as_deref(), &shape, seed, limit).await
}
