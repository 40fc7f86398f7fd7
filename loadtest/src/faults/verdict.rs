//! The last line of a fault test's output: PASS or FAIL, with the seed.

use anyhow::{Result, bail, ensure};

/// Reports the result of one test. `claim` describes the tested property, and is printed on success.
pub(crate) fn of_test(name: &str, seed: u64, result: Result<()>, claim: &str) -> Result<()> {
    if let Err(error) = result {
        println!("FAIL (seed {seed}): {error:#}");
        bail!("FAIL: {name} (seed {seed})");
    }
    println!("PASS: {claim} (seed {seed})");
    Ok(())
}

/// Reports the result of several scenarios, given the names of those that failed.
pub(crate) fn of_scenarios(failed: &[String], seed: u64) -> Result<()> {
    ensure!(failed.is_empty(), "FAIL: {} (seed {seed})", failed.join(", "));
    println!("PASS: all scenarios passed (seed {seed})");
    Ok(())
}
