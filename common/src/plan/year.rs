//! Time conversions for capacity planning, which measures rates and durations in years.

pub(super) const DAY_SECS: u64 = 86_400;
pub(super) const YEAR_HOURS: f64 = 365.25 * 24.0;
pub(super) const YEAR_SECS: f64 = YEAR_HOURS * 3600.0;

/// The probability of at least one event in a year, for events at `rate` a year.
pub(super) fn within_a_year(rate: f64) -> f64 {
    // This is `1 - exp(-rate)`. It uses `abs`, because a negation could turn 0 into -0.
    (-rate).exp_m1().abs()
}
