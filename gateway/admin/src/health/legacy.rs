//! Recognises what release 0.5 has stored. It identified events, alerts and acceptances by their text, without the numbers.
//!
//! The texts here are those of standing risks that read differently now. They are a stored format, and never change.

use super::problem::Problem;
use hayloft_proto::admin::ProblemKey;

/// Stands for the key of an event or an alert that has only a sentence, until a present problem with that sentence is seen.
pub(crate) fn legacy_key(what: &str) -> ProblemKey {
    ProblemKey { kind: String::new(), subject: text_key(what) }
}

/// A text without its numbers and their units.
pub(super) fn text_key(text: &str) -> String {
    const UNITS: [&str; 12] = ["B", "kB", "MB", "GB", "TB", "PB", "EB", "s", "min", "h", "days", "years"];
    // A node without a name appears as its short ID, which may begin with a digit.
    let is_id = |word: &str| {
        word.get(..8)
            .is_some_and(|id| id.bytes().all(|b| b.is_ascii_hexdigit()) && id.parse::<u32>().is_err())
    };
    let is_quantity = |word: &&str| {
        word.starts_with(|c: char| c.is_ascii_digit()) && !is_id(word)
            || UNITS.contains(&word.trim_end_matches(['.', ',']))
    };
    text.split(' ').filter(|word| !is_quantity(word)).collect::<Vec<_>>().join(" ")
}

pub(super) fn only_bridge(problem: &Problem) -> String {
    format!(
        "{} Forward the RPC port of a second machine and set its rpc_public_addr (in a container: HAYLOFT_PUBLIC_ADDRESS, and -p \
         3901:3901), or add a bridge with `hayloft invite NAME --bridge`.",
        problem.what()
    )
}

pub(super) fn halved_uplink(problem: &Problem) -> String {
    if problem.advice.contains(", which cannot be reached: check the router's") {
        return problem.text();
    }
    format!(
        "{} If this lasts for a minute, a router prevents it: forward the RPC port (TCP 3901 by default) to one of them, and set its \
         rpc_public_addr (in a container: HAYLOFT_PUBLIC_ADDRESS, and -p 3901:3901).",
        problem.what()
    )
}

pub(super) fn only_gateway(problem: &Problem) -> String {
    format!("{} Add one in another zone with `hayloft invite NAME --gateway`.", problem.what())
}

pub(super) fn capacity_above_limit(problem: &Problem, node: &str, flag: &str) -> String {
    format!(
        "{} Lower it with `hayloft layout assign {node} {flag} SIZE`, or have `hayloft capacity SIZE` run on that machine.",
        problem.what()
    )
}

pub(super) fn capacity_above_disks(problem: &Problem, short_id: &str, flag: &str) -> String {
    format!("{} Add a disk, or lower it with `hayloft layout assign {short_id} {flag} SIZE`.", problem.what())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_id_is_not_a_quantity() {
        let key = |id: &str, count: u32| text_key(&format!("Storage node {id}: {count} blocks are missing."));
        assert_ne!(key("3fa91c07", 5), key("7b20e4d1", 5));
        assert_eq!(key("3fa91c07", 5), key("3fa91c07", 12_345_678));
    }
}
