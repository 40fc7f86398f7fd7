//! Tells gateways what has changed (`common/docs/design.md`, "Invalidation").

use super::{HandlerResult, Request, Service, reply};
use hayloft_common::schema::control_partition_key;
use hayloft_proto_rpc::message::invalidation::{
    AwaitInvalidations, CONTROL_TABLES, Invalidations, LogPosition, MAX_WAIT,
};
use std::time::Duration;

impl Service {
    pub(super) async fn await_invalidations(&self, request: Request<AwaitInvalidations>) -> HandlerResult {
        let Request { epoch, message: AwaitInvalidations { after, wait_ms }, .. } = request;
        let (control, env) = (&self.node.control, &self.node.env);
        // The message type leaves the epoch to its handler, so that it does not count as the activity of a client.
        let check_epoch = || control.check_epoch(epoch).and_then(|()| control.check_not_abandoned(epoch));
        let (began, mut epochs) = (env.now(), control.cluster.epochs());
        epochs.mark_unchanged();
        check_epoch()?;
        let invalidations = &self.node.rows.plane()?.commit.watchers().invalidations;
        let log = *self.invalidation_log.get_or_init(|| env.random_u64());
        let position = after.filter(|after| after.log == log).map(|after| after.position);
        if let Some(position) = position.filter(|_| wait_ms > 0) {
            tokio::select! { biased;
                () = invalidations.urgent_after(position) => {}
                _ = epochs.changed() => {}
                () = tokio::time::sleep(Duration::from_millis(wait_ms).min(MAX_WAIT)) => {}
            }
        }
        let waited_ms = env.now().saturating_sub(began).as_millis() as u64;
        let (position, changes) = invalidations.after(position);
        check_epoch()?;
        let layout = control.cluster.layout();
        let serves_control = CONTROL_TABLES.into_iter().all(|table| {
            let partition = layout.partition_of_key(&control_partition_key(table));
            !layout.holds(control.id, partition) || control.serves(partition)
        });
        reply(&Invalidations { end: LogPosition { log, position }, changes, waited_ms, serves_control })
    }
}
