//! Lets a gateway on this machine share the node's bandwidth limits: the gateway reports its traffic, and the reply says how long it must pause.

use super::{HandlerResult, Request, Service, reply};
use hayloft_proto_rpc::message::flow::{Pause, ReportUsage};

impl Service {
    pub(super) async fn report_usage(&self, Request { message, .. }: Request<ReportUsage>) -> HandlerResult {
        let pauses = self.node.control.cluster.pool().flow().add_usage([message.upload, message.download]);
        let [upload_micros, download_micros] = pauses.map(|pause| pause.as_micros() as u64);
        reply(&Pause { upload_micros, download_micros })
    }
}
