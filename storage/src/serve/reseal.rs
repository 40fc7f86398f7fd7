//! The handler of the scan for old rows and plain blocks (`tables::scan`).
//!
//! A gateway retires keys when no node reports a row, so a reply must cover every write that this node has admitted, and must say which
//! partitions it leaves out.

use super::{Answer, Request, Service, reply};
use crate::node::Rows;
use crate::tables::scan;
use hayloft_common::layout::Partition;
use hayloft_proto::error::RpcError;
use hayloft_proto::message::reseal::{ScanRows, ScanRowsReply};
use std::collections::BTreeSet;

impl Service {
    pub(super) async fn scan_rows(&self, Request { message: request, .. }: Request<ScanRows>) -> Answer {
        let control = &self.node.control;
        self.check_generation(request.generation)?;
        self.node.rows.plane()?.commit.barrier().await?;
        let assigned = control.cluster.layout().current.partitions_of(control.id);
        let is_complete = |partition: &&Partition| control.is_member(**partition);
        let complete: BTreeSet<u16> =
            assigned.iter().filter(is_complete).map(|partition| partition.0).collect();
        let incomplete = (assigned.len() - complete.len()) as u32;
        let read = move |rows: &Rows| {
            scan::page(&*rows.engine.snapshot(), &request, &complete).map_err(RpcError::from)
        };
        let page = self.node.rows.blocking(read).await?;
        if let Some(row) = page.corrupt {
            self.repair_row(row);
        }
        reply(&ScanRowsReply { incomplete, ..page.reply })
    }
}
