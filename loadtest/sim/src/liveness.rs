//! Checks liveness. If faults affect only one zone, every replica set has a healthy quorum, so requests through unaffected gateways must succeed
//! within a bound.
//!
//! The bound allows each step of a request one hedge delay for a silent node and one retry for a lost connection, with three blocks in flight at a
//! time. No request may wait for an RPC timeout.
//!
//! A write that must learn the outcome of its earlier attempt waits for every replica (`common/docs/conditional-writes.md`). A run's deliberately
//! tiny RPC limits can queue the calls to a distant node for seconds without any fault, so runs with both get twice the time.
//!
//! Behind NAT, a quorum counts as healthy only if none of its connections can lead through a bridge that faults affect.

use super::world::World;
use hayloft_gateway::data::DomainError;
use hayloft_loadtest_core::history::{Outcome, State, Write};
use hayloft_proto::limits::Limits;
use std::time::Duration;

/// After all faults are healed, requests must succeed again within this time.
pub(super) const AVAILABILITY_TIMEOUT: Duration = Duration::from_mins(1);
/// The time bound for a request without blocks.
const BASE: Duration = Duration::from_secs(15);
/// The additional time for each block that is read or written.
const PER_BLOCK: Duration = Duration::from_secs(1);

/// Whether a request through a gateway must be served, whatever goes wrong in this run.
pub(super) fn must_be_served(world: &World, gateway: usize) -> bool {
    let knobs = &world.knobs;
    let (affected, healthy): (Vec<_>, Vec<_>) = world.storage_hosts().partition(|host| knobs.may_fail(*host));
    let bridge_may_fail = healthy.iter().any(|host| knobs.is_behind_nat(*host))
        && affected.iter().any(|host| !knobs.is_behind_nat(*host));
    knobs.victims.is_some() && !knobs.may_fail(knobs.storage.len() + gateway) && !bridge_may_fail
}

/// The time bound for a request. It depends only on the run's settings, so that a slower product cannot raise it.
pub(super) fn bound(world: &World, bytes: u64) -> Duration {
    let knobs = &world.knobs;
    let blocks = bytes / knobs.domain.block_size as u64 + 1;
    let may_queue = knobs.rpc.max_streams < Limits::default().max_streams
        && (knobs.versions || knobs.monotonic || knobs.cas_clients > 0);
    BASE * (1 + u32::from(may_queue))
        + PER_BLOCK * u32::try_from(blocks).unwrap_or(u32::MAX)
        + knobs.queueing_time()
}

/// Records a violation if a request that had to be served failed or was too slow. `bytes` is its payload size.
pub(super) fn check_request(
    world: &World,
    gateway: usize,
    operation: &str,
    bytes: u64,
    took: Duration,
    error: Option<&DomainError>,
) {
    if !must_be_served(world, gateway) {
        return;
    }
    let bound = bound(world, bytes);
    let failed = error.filter(|error| {
        // Contention and overload are caused by other clients and by the run's small limits, not by faults.
        let is_load_error = matches!(
            error,
            DomainError::Contention | DomainError::AmbiguousConflict | DomainError::Overloaded { .. }
        );
        // If an object is overwritten during a read, its blocks may be deleted once `block_grace` has passed.
        let may_be_gone = operation == "get's body" && took > world.knobs.workers.block_grace;
        !is_load_error
            && (error.is_retryable() || (matches!(error, DomainError::Damaged { .. }) && !may_be_gone))
    });
    if let Some(error) = failed {
        world.fail_run(format!(
            "{operation} through gateway {gateway} failed though a quorum is healthy: {error}"
        ));
    } else if took > bound {
        world.fail_run(format!(
            "{operation} through gateway {gateway} took {took:.1?} though a quorum is healthy (bound {bound:?})"
        ));
    }
}

/// Whether `error` is that of a put whose blocks were collected before its retry, because another write replaced its first attempt. The gateway
/// reports this as `AmbiguousConflict` if all replicas reply, and as `Unavailable` if one is down, since that one might have the blocks.
///
/// `writes` are those of the put's key, in which `put` identifies it. Blocks unreferenced before `grace_cutoff` may have been collected.
pub(super) fn is_overwritten_put(
    error: &DomainError,
    put: State,
    writes: &[Write],
    grace_cutoff: Duration,
) -> bool {
    let Some(own) = writes.iter().find(|write| write.state == put) else { return false };
    let may_have_replaced_it = |other: &Write| {
        other != own
            && other.outcome != Outcome::Refused
            && other.end.is_none_or(|end| end > own.start)
            && other.start.max(own.start) < grace_cutoff
    };
    // The replies of the nodes are available only as text.
    error.to_string().matches("is not stored on this node").count() >= 2
        && writes.iter().any(may_have_replaced_it)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_gateway::data::store::StoreError;

    #[test]
    fn missing_blocks_excuse_a_put_only_after_a_concurrent_write_and_the_grace_period() {
        let at = Duration::from_secs;
        let put = State::Present { generation: 1, len: 1 };
        let own = Write { state: put, start: at(10), end: None, outcome: Outcome::Unknown };
        let other = Write { state: State::Absent, start: at(11), end: Some(at(12)), outcome: Outcome::Acked };
        let is_excused = |missing: usize, writes: &[Write]| {
            let error = StoreError::Unavailable("block 00 is not stored on this node; ".repeat(missing));
            is_overwritten_put(&error.into(), put, writes, at(20))
        };
        assert!(is_excused(2, &[own, other]));
        assert!(is_excused(2, &[own, Write { start: at(1), end: None, outcome: Outcome::Unknown, ..other }]));
        assert!(!is_excused(1, &[own, other]), "only one replica lacks the block");
        assert!(!is_excused(2, &[own]), "there is no other write");
        for harmless in [
            Write { start: at(1), end: Some(at(9)), ..other },
            Write { start: at(21), end: Some(at(22)), ..other },
            Write { outcome: Outcome::Refused, ..other },
        ] {
            assert!(!is_excused(2, &[own, harmless]), "{harmless:?}");
        }
    }
}
