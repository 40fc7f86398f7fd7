//! The create race: in each round, many clients create the same object with `If-None-Match: *`, and exactly one must win.

use super::shared::{CreateResult, RaceArgs, Shared};
use crate::workload::run_concurrently;
use anyhow::{Context as _, Result, bail, ensure};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The result of all rounds.
#[derive(Default)]
pub(super) struct Created {
    /// The winning client of each round.
    pub(super) winners: BTreeMap<u32, u32>,
    /// The number of winners that received a success response.
    pub(super) acked: usize,
}

fn key_of(prefix: &str, round: u32) -> String {
    format!("{prefix}lock-{round:05}")
}

fn name_of(client: u32) -> String {
    format!("client {client}")
}

/// The client whose name the object contains.
async fn winner(shared: &Shared, key: &str, first_gateway: u32) -> Result<u32> {
    let text = String::from_utf8_lossy(&shared.read(key, first_gateway).await?).into_owned();
    let client = text.strip_prefix("client ").and_then(|n| n.parse().ok());
    client.with_context(|| format!("{key} holds {text:?}, which no client wrote"))
}

/// Runs one round. Returns the winner, and whether it received a success response.
async fn round(shared: &Shared, key: &str, clients: u32) -> Result<(u32, bool)> {
    let race: Vec<_> = (0..clients)
        .map(|client| shared.clone().create(key.to_owned(), client, name_of(client).into()))
        .collect();
    let responses = run_concurrently(&shared.env, "racer", race).await;
    let responses: Vec<CreateResult> = responses
        .into_iter()
        .map(|response| response.context("a client panicked").and_then(|response| response))
        .collect::<Result<_>>()?;
    let winner = winner(shared, key, clients).await?;
    let won: Vec<usize> = (0..responses.len()).filter(|n| responses[*n].won).collect();
    match won[..] {
        [] => {
            let unknown = responses.get(winner as usize).is_some_and(|response| response.unknown);
            ensure!(unknown, "{key}: client {winner} won, but received a definite failure");
            Ok((winner, false))
        }
        [one] => {
            ensure!(
                one == winner as usize,
                "{key}: client {one} received a success, but the object names {winner}"
            );
            Ok((winner, true))
        }
        _ => bail!("{key}: clients {won:?} all received a success"),
    }
}

/// Runs all rounds, several concurrently.
pub(super) async fn run(shared: &Shared, prefix: &str, args: &RaceArgs) -> Result<Created> {
    let next = Arc::new(AtomicU32::new(0));
    let (rounds, clients) = (args.rounds, args.clients);
    let workers = (0..args.lanes.max(1)).map(|_| {
        let (shared, prefix, next) = (shared.clone(), prefix.to_owned(), next.clone());
        async move {
            let mut results = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= rounds {
                    return Ok::<_, anyhow::Error>(results);
                }
                let (winner, acked) = round(&shared, &key_of(&prefix, number), clients).await?;
                results.push((number, winner, acked));
                if number % 50 == 49 {
                    println!("round {} of {rounds}", number + 1);
                }
            }
        }
    });
    let mut created = Created::default();
    for worker in run_concurrently(&shared.env, "rounds", workers.collect::<Vec<_>>()).await {
        for (round, winner, acked) in worker.context("a lane panicked")?? {
            created.winners.insert(round, winner);
            created.acked += usize::from(acked);
        }
    }
    Ok(created)
}

/// Checks through all gateways, after the faults, that each object still names its winner.
pub(super) async fn verify(shared: &Shared, prefix: &str, created: &Created) -> Result<()> {
    for (round, expected) in &created.winners {
        for gateway in 0..u32::try_from(shared.s3.endpoints())? {
            let found = winner(shared, &key_of(prefix, *round), gateway).await?;
            ensure!(
                found == *expected,
                "round {round}: client {expected} won, but the object now names {found}"
            );
        }
    }
    Ok(())
}
