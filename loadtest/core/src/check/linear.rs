//! Reports a key's history that is not linearizable as a violation.

use super::violation::{Fault, Violation};
pub use hayloft_linearizability::*;

/// As [`linearizable`] for a key that held nothing at first. `Err`: it could not be decided.
pub fn order(key: &str, calls: &[Call], max_states: usize) -> Result<Option<Violation>, String> {
    match linearizable(calls, None, max_states) {
        Verdict::Linearizable => Ok(None),
        Verdict::Undecided => Err(format!("[{key}]: too many orders of {} operations", calls.len())),
        Verdict::Broken { explained } => {
            let what = Fault::Order { calls: calls.len(), explained };
            Ok(Some(Violation { key: key.to_owned(), what }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_violation_says_how_many_answers_are_explained() {
        let call = |when, new, at, ended| Call {
            when,
            new,
            start: Duration::from_secs(at),
            end: Duration::from_secs(at + 1),
            ended,
        };
        let put = call(Predicate::Always, Some(1), 0, Ended::Done);
        let stale_read = call(Predicate::Never, None, 2, Ended::Failed(Observation::Exactly(None)));
        let violation = order("k", &[put, stale_read], 100).unwrap().unwrap();
        assert_eq!(
            violation.to_string(),
            "k: no order explains the answers to 2 operations; at most 1 of them"
        );
    }
}
