//! Checks that the simulator is deterministic: the same seed run twice must give the same log, in one process and in two.

use super::options::Options;
use super::run::simulate;
use anyhow::{Context as _, bail};
use std::path::Path;
use std::process::Command;

/// Describes the first lines that differ. `None` if the logs are equal.
pub(super) fn difference(one: &str, other: &str) -> Option<String> {
    if one == other {
        return None;
    }
    let (mut a, mut b) = (one.lines(), other.lines());
    for number in 1.. {
        let (a, b) = (a.next(), b.next());
        if a != b || a.is_none() {
            let (a, b) = (a.unwrap_or("(the end)"), b.unwrap_or("(the end)"));
            return Some(format!("line {number}:\n  {a}\n  {b}"));
        }
    }
    None
}

/// Runs a seed twice in this process, and returns the hash of the log if both runs match.
pub(super) fn in_one_process(options: &Options) -> anyhow::Result<String> {
    let (one, other) = (simulate(options), simulate(options));
    match difference(&one.log, &other.log) {
        None => Ok(one.hash()),
        Some(location) => bail!("seed {}: two runs in one process differ at {location}", options.seed),
    }
}

/// Runs a seed in two processes of `program`.
pub(super) fn in_two_processes(program: &Path, options: &Options) -> anyhow::Result<String> {
    let run = || -> anyhow::Result<String> {
        let mut command = Command::new(program);
        command.args(["sim", "--print-log"]).args(options.arguments().split(' '));
        let output = command.output().with_context(|| format!("cannot run {}", program.display()))?;
        String::from_utf8(output.stdout).context("the log is not text")
    };
    let (one, other) = (run()?, run()?);
    if one.is_empty() {
        bail!("the simulator printed no log");
    }
    match difference(&one, &other) {
        None => Ok(super::log::hash(&one)),
        Some(location) => bail!("seed {}: two processes differ at {location}", options.seed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_are_found_where_they_begin() {
        assert_eq!(difference("a\nb\n", "a\nb\n"), None);
        assert!(difference("a\nb\n", "a\nc\n").unwrap().starts_with("line 2"));
        assert!(difference("a\n", "a\nb\n").unwrap().contains("(the end)"));
    }
}
