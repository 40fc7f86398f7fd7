//! Handles the scan for rows of old key generations and for unencrypted blocks (`tables::scan`).
//!
//! A gateway retires old keys once no node reports a row that uses them. A reply must therefore cover every write that this node has admitted, and
//! must report the partitions that it could not scan.

use super::{HandlerResult, Request, Service, reply, undecided};
use crate::commit::Job;
use crate::meta::{Batch, Space};
use crate::tables::{scan, staged};
use hayloft_common::layout::Partition;
use hayloft_proto_rpc::message::reseal::{ScanRows, ScanRowsReply};
use std::collections::BTreeSet;

impl Service {
    pub(super) async fn scan_rows(&self, Request { message, .. }: Request<ScanRows>) -> HandlerResult {
        let control = &self.node.control;
        self.check_generation(message.generation)?;
        // Refuse while crash recovery has rows left to apply, because they may need the keys that the caller wants to retire.
        if !control.staged.is_empty() {
            return Err(undecided::refusal());
        }
        // Durably record the scanned generation. Crash recovery then never replays a row of an older generation, which this reply would have
        // missed.
        let mut batch = Batch::new();
        batch.put(Space::Node, staged::SCANNED_GENERATION, message.generation.to_be_bytes().to_vec());
        let stored_generation =
            self.node.rows.blocking(|rows| Ok(rows.engine.get(Space::Node, staged::SCANNED_GENERATION)?));
        let commit = &self.node.rows.plane()?.commit;
        if stored_generation
            .await?
            .is_none_or(|stored_generation| stored_generation[..] != message.generation.to_be_bytes())
        {
            commit.submit(Job::entries(batch)).await?;
        }
        commit.barrier().await?;
        let assigned = control.cluster.layout().current.partitions_of(control.id);
        let is_complete = |partition: &&Partition| control.is_member(**partition);
        let complete: BTreeSet<u16> =
            assigned.iter().filter(is_complete).map(|partition| partition.0).collect();
        let incomplete = (assigned.len() - complete.len()) as u32;
        let page = self.node.rows.read_tables(move |_, view| scan::page(view, &message, &complete)).await?;
        if let Some(row) = page.corrupt {
            self.repair_row(row);
        }
        reply(&ScanRowsReply { incomplete, ..page.reply })
    }
}
