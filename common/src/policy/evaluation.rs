//! The state of one policy evaluation: the request's condition values, and a budget that limits the CPU time.
//!
//! Callers choose both the patterns (session policies) and the text (headers, object keys), and wildcard matching is
//! quadratic in the worst case. Every compared character and every fetched byte is therefore counted.

use super::PolicyContext;
use super::condition_key::ConditionKey;
use std::cell::Cell;

/// The step budget of one authorization, which amounts to a few milliseconds. A policy of the maximum size needs about half of the
/// budget for an object key of the maximum length.
pub const MAX_STEPS: usize = 1 << 20;

/// The condition values of a request, and its remaining evaluation budget.
pub struct Evaluation<'a> {
    context: &'a dyn PolicyContext,
    /// `None` once the limit is exceeded.
    steps_left: Cell<Option<usize>>,
    /// Set only for a hypothetical request ([`Evaluation::assuming`]).
    assumption: Option<Assumption>,
}

/// The result to assume for conditions on unknown values, from the caller's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assumption {
    /// Conditions hold in `Allow` statements and fail in `Deny` statements.
    BestCase,
    /// Conditions fail in `Allow` statements and hold in `Deny` statements.
    WorstCase,
}

impl<'a> Evaluation<'a> {
    pub fn new(context: &'a dyn PolicyContext, max_steps: usize) -> Self {
        Self { context, steps_left: Cell::new(Some(max_steps)), assumption: None }
    }

    /// Creates a hypothetical evaluation, for reports on what a caller could do. Never authorize a request with it.
    pub fn assuming(context: &'a dyn PolicyContext, assumption: Assumption) -> Self {
        Self { assumption: Some(assumption), ..Self::new(context, MAX_STEPS) }
    }

    /// The assumed result of a test on these keys, in a `Deny` or `Allow` statement. `None` if the test must be evaluated.
    pub(super) fn assumed<'f>(
        &self,
        is_denial: bool,
        mut keys: impl Iterator<Item = &'f ConditionKey>,
    ) -> Option<bool> {
        let is_best_case = self.assumption? == Assumption::BestCase;
        keys.any(|key| self.context.is_unknown(key)).then_some(is_best_case != is_denial)
    }

    pub(super) fn was_checked(&self, key: &ConditionKey) -> bool {
        self.context.was_checked(key)
    }

    /// Whether the limit was exceeded. Matches are unreliable from then on, so the request must be denied.
    pub fn is_exhausted(&self) -> bool {
        self.steps_left.get().is_none()
    }

    /// Deducts `steps` from the budget. Returns `false` once it is exhausted.
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.steps_left.set(self.steps_left.get().and_then(|left| left.checked_sub(steps)));
        !self.is_exhausted()
    }

    pub(super) fn values(&self, key: &ConditionKey) -> Vec<String> {
        if self.is_exhausted() {
            return Vec::new();
        }
        let values = self.context.values(key);
        if self.spend(values.iter().map(|value| value.len() + 1).sum()) { values } else { Vec::new() }
    }
}
