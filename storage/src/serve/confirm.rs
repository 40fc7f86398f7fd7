//! Answers a read with a confirmation where its caller permits one (`proto::message::confirmation`).

use super::{HandlerResult, Service};
use hayloft_common::codec;
use hayloft_common::k2v::WriterState;
use hayloft_common::schema::{K2vItemRow, ObjectRow, PartRow, TableId, UploadRow};
use hayloft_proto_rpc::message::{self, confirmation};
use hayloft_proto_rpc::transport::body::Body;

impl Service {
    /// Answers with `reply`, whose `rows` are of `table`, or with its confirmation.
    #[expect(clippy::unnecessary_wraps, reason = "matches the return type of the handlers")]
    pub(super) fn reply_or_confirm<'a>(
        &self,
        may_confirm: bool,
        reply: &impl serde::Serialize,
        table: TableId,
        mut rows: impl Iterator<Item = &'a [u8]>,
    ) -> HandlerResult {
        let mut head = message::encode(reply);
        if may_confirm {
            // Wrong clocks cost only bytes or a round trip, since either answer is correct.
            let now = self.node.env.wall_millis();
            let is_recent = |at: u64| u128::from(at.abs_diff(now)) < confirmation::RECENT.as_millis();
            head =
                confirmation::confirm(head, || rows.any(|row| written_ms(table, row).is_some_and(is_recent)));
        }
        Ok((head, Body::empty()))
    }
}

/// When a row was last written, by its writer's clock. `None` for the tables that clients seldom change while they read them.
fn written_ms(table: TableId, row: &[u8]) -> Option<u64> {
    match table {
        TableId::Object => Some(codec::decode::<ObjectRow>(row).ok()?.stamp.micros / 1000),
        TableId::Part => Some(codec::decode::<PartRow>(row).ok()?.stamp.micros / 1000),
        TableId::Upload => Some(codec::decode::<UploadRow>(row).ok()?.created_ms),
        TableId::K2vItem => {
            codec::decode::<K2vItemRow>(row).ok()?.item.writers().values().map(WriterState::latest).max()
        }
        _ => None,
    }
}
