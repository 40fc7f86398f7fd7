//! Block files of one node are damaged while it runs: every read still returns the right bytes, and the node repairs
//! what was read. To verify the repair, the disks of all other nodes are removed, so that every block must come
//! from the damaged node. (Their disks are put back afterwards.)

use super::args::CrashArgs;
use crate::cluster::Daemon;
use crate::testbed::{Testbed, collect_files, data_dirs, no_failures, verify, verify_from_node};
use crate::workload::{Keys, Mix, run_concurrently};
use anyhow::{Context as _, Result, bail};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

/// The time allowed for read repair.
const REPAIR_TIME: Duration = Duration::from_secs(10);
/// The maximum number of damaged files. The rest stay intact, so that reads of undamaged blocks are tested too.
const MAX_FILES: usize = 100;

pub(super) async fn run(setup: &mut Testbed, args: &CrashArgs) -> Result<String> {
    let (ctx, prefix) = setup.workload_context("damage");
    let keys = Keys::new(&prefix, args.keys.min(200));
    let mix = Mix::default();
    let writers = (0..8u32).map(|writer| {
        let (ctx, keys) = (ctx.clone(), keys.clone());
        let mut random = SmallRng::seed_from_u64(setup.seed ^ u64::from(writer));
        async move {
            for index in (writer..keys.count()).step_by(8) {
                ctx.write(&keys.name(index), mix.size(&mut random), None).await;
            }
        }
    });
    run_concurrently(&setup.env, "writer", writers).await;
    no_failures(&ctx)?;
    verify(setup, &ctx, &keys, args.monotonic).await.context("before the damage")?;

    let node = setup.processes.member(Daemon::storage(0))?;
    let mut files = Vec::new();
    for dir in data_dirs(&node.config)? {
        collect_files(&dir, &mut files)?;
    }
    files.sort();
    if files.is_empty() {
        bail!("{} has no block files to damage", node.name);
    }
    let mut random = SmallRng::seed_from_u64(setup.seed);
    let mut counts = [0; 3];
    while !files.is_empty() && counts.iter().sum::<usize>() < MAX_FILES {
        let path = files.swap_remove(random.random_range(0..files.len()));
        let kind = random.random_range(0..3);
        if damage_file(&path, kind, &mut random).with_context(|| path.display().to_string())? {
            counts[kind] += 1;
        }
    }
    let [flipped, truncated, removed] = counts;
    println!("  {}: {flipped} files with a flipped bit, {truncated} truncated, {removed} removed", node.name);
    for _ in 0..3 {
        verify(setup, &ctx, &keys, args.monotonic).await.context("after the damage")?;
    }
    no_failures(&ctx)?;
    tokio::time::sleep(REPAIR_TIME).await;
    let verified = verify_from_node(setup, Daemon::storage(0), &ctx, &keys, args.monotonic).await;
    let verified = verified.context("from the damaged node alone")?;
    no_failures(&ctx)?;
    verify(setup, &ctx, &keys, args.monotonic).await.context("with all disks again")?;
    Ok(format!(
        "{} damaged files ({flipped} flipped, {truncated} truncated, {removed} removed), every read correct; repaired: {} reads verified from that \
         node alone",
        counts.iter().sum::<usize>(),
        verified.reads
    ))
}

/// Flips a bit (`kind` 0), truncates the file (1) or deletes it (2). Returns false if the file is empty or missing.
fn damage_file(path: &Path, kind: usize, random: &mut SmallRng) -> std::io::Result<bool> {
    let Ok(file) = std::fs::OpenOptions::new().read(true).write(true).open(path) else { return Ok(false) };
    let len = file.metadata()?.len();
    if len == 0 {
        return Ok(false);
    }
    let at = random.random_range(0..len);
    match kind {
        0 => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at)?;
            byte[0] ^= 1 << random.random_range(0..8);
            file.write_all_at(&byte, at)?;
        }
        1 => file.set_len(at)?,
        _ => std::fs::remove_file(path)?,
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_damage_changes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("block");
        let mut random = SmallRng::seed_from_u64(1);
        for kind in 0..3 {
            std::fs::write(&path, [7; 100]).unwrap();
            assert!(damage_file(&path, kind, &mut random).unwrap());
            assert_ne!(std::fs::read(&path).ok(), Some(vec![7; 100]), "{kind}");
        }
        assert!(!damage_file(&path, 0, &mut random).unwrap(), "the file is gone");
    }
}
