//! Times the computation of layouts for many nodes.

use crate::knobs::{ZONES, replacement_count, rng};
use crate::world::{PARAMETERS, role};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Layout, compute, partition_bits_for};
use hayloft_loadtest_core::usage::usage_of;
use rand::RngExt as _;
use std::collections::BTreeMap;

/// Prints the time to compute an initial layout for identical nodes in three zones, and a second layout with a tenth of the nodes replaced.
pub(super) fn time(seed: u64, nodes: usize) -> Result<()> {
    let (clock, bits) = (Env::real(), partition_bits_for(nodes));
    let timed = |what: &str, previous: Option<&Layout>, ids: &[NodeId]| -> Result<Layout> {
        let roles: BTreeMap<_, _> =
            ids.iter().enumerate().map(|(number, id)| (*id, role(number % ZONES, 1 << 40))).collect();
        let start = clock.now();
        let (layout, _) = compute(previous, &roles, &PARAMETERS, bits).context("no layout was found")?;
        let took = clock.now().saturating_sub(start).as_secs_f64();
        let peak = usage_of("self")?.peak_kib >> 10;
        println!("{what}: {nodes} nodes, {} partitions, {took:.2} s, peak memory {peak} MiB", 1_u32 << bits);
        Ok(layout)
    };
    let mut random = rng(seed, "node IDs");
    let mut ids: Vec<NodeId> = (0..nodes).map(|_| NodeId(random.random())).collect();
    let first = timed("first layout", None, &ids)?;
    for id in ids.iter_mut().take(replacement_count(nodes)) {
        *id = NodeId(random.random());
    }
    timed("a tenth replaced", Some(&first), &ids)?;
    Ok(())
}
