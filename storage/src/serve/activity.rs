//! Records and reports the use of keys and buckets.

use super::{HandlerResult, Request, Service, reply};
use hayloft_proto_rpc::message::activity::{ReadActivity, RecordActivity};

impl Service {
    pub(super) async fn record_activity(&self, request: Request<RecordActivity>) -> HandlerResult {
        self.background.activity.lock().record(self.node.env.wall_millis(), request.message.entries);
        self.background.has_activity.notify_one();
        reply(&())
    }

    pub(super) async fn read_activity(&self, request: Request<ReadActivity>) -> HandlerResult {
        let recorded = self.background.activity.lock().read(request.message.party);
        reply(&recorded)
    }
}
