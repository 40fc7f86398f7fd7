//! Chooses the write path (route) by which a PUT commits its version. No I/O: [`super::commit`] executes the route.

use crate::control::types::VersioningMode;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// A conditional write, whose prepare phase overlaps with the transfer of the body.
    Conditional,
    /// A plain write that adds a version, and so skips the prepare phase.
    AddVersion,
    /// A plain write, after all blocks are stored.
    Plain,
    /// A plain write that overlaps with the put of the only block (`common/docs/single-block.md`).
    WithBlock,
    /// The row and the only block in one request, because one node stores everything.
    SingleNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Payload {
    /// The declared length is small enough to store the data in the row.
    Inline,
    /// One block that has not been sent, and can be stored as it is.
    SingleBlock,
    Other,
}

/// What the route depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteInputs {
    pub(super) has_condition: bool,
    pub(super) versioning: VersioningMode,
    /// Whether versioning is enabled, and no current object is a `null` version that the write would have to preserve.
    pub(super) has_no_null_versions: bool,
    pub(super) payload: Payload,
    pub(super) is_single_node: bool,
}

pub(super) fn choose(put: RouteInputs) -> Route {
    match put.payload {
        _ if put.has_condition => Route::Conditional,
        // Only inline objects skip the prepare phase. For larger ones, it overlaps with the block transfer and adds no latency.
        Payload::Inline if put.has_no_null_versions => Route::AddVersion,
        _ if put.versioning != VersioningMode::Unversioned => Route::Conditional,
        Payload::SingleBlock if put.is_single_node => Route::SingleNode,
        Payload::SingleBlock => Route::WithBlock,
        Payload::Inline | Payload::Other => Route::Plain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Payload::{Inline, Other, SingleBlock};
    use Route::{AddVersion, Conditional, Plain, SingleNode, WithBlock};

    const UNVERSIONED: RouteInputs = RouteInputs {
        has_condition: false,
        versioning: VersioningMode::Unversioned,
        has_no_null_versions: false,
        payload: Other,
        is_single_node: false,
    };

    #[test]
    fn only_writes_that_depend_on_the_current_object_are_conditional() {
        let routes = |put| [Inline, SingleBlock, Other].map(|payload| choose(RouteInputs { payload, ..put }));
        let versioned = RouteInputs { versioning: VersioningMode::Enabled, ..UNVERSIONED };
        let without_null = RouteInputs { has_no_null_versions: true, ..versioned };
        assert_eq!(routes(UNVERSIONED), [Plain, WithBlock, Plain]);
        assert_eq!(routes(RouteInputs { is_single_node: true, ..UNVERSIONED }), [Plain, SingleNode, Plain]);
        assert_eq!(routes(versioned), [Conditional; 3]);
        assert_eq!(routes(without_null), [AddVersion, Conditional, Conditional]);
        for put in [UNVERSIONED, without_null] {
            assert_eq!(
                routes(RouteInputs { has_condition: true, is_single_node: true, ..put }),
                [Conditional; 3]
            );
        }
    }
}
