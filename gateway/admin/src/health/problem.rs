//! The text of a problem or warning, and its identity over time.

pub(crate) struct Problem {
    pub(crate) what: String,
    pub(crate) advice: String,
    /// The section of the manual that covers it.
    pub(super) manual: &'static str,
}

/// A problem's text without its numbers and their units, which change while it lasts.
pub(crate) fn problem_key(problem: &str) -> String {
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
    problem.split(' ').filter(|word| !is_quantity(word)).collect::<Vec<_>>().join(" ")
}
