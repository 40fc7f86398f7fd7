//! Reads recovery points for gateways. They stay open meanwhile, because opening one reads the index of each of its files.

use super::Mirror;
use crate::meta::View;
use crate::recovery::deleted;
use crate::recovery::points::OpenPoint;
use crate::recovery::timeline::Timeline;
use crate::recovery::view::{OnDamage, StateView};
use crate::tables::{Tables, TablesError};
use hayloft_common::planted::PlantedBug;
use hayloft_proto_rpc::message::point::{FindDeleted, FindDeletedReply};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// Open files keep their space after a merge, and keep their disk from being unmounted.
const MAX_IDLE: Duration = Duration::from_secs(30);
const MAX_OPEN: usize = 16;

impl Mirror {
    /// `None` if no disk has the point. Blocks its thread.
    pub(crate) fn read_point<T, E>(
        &self,
        id: u64,
        read: impl Fn(&OpenPoint) -> Result<T, E>,
    ) -> Option<Result<T, E>> {
        if let Ok(value) = read(&*self.open_point(id)?) {
            return Some(Ok(value));
        }
        // A merge may have replaced its files.
        self.inner.lock().open_points.remove(&id);
        Some(read(&*self.open_point(id)?))
    }

    /// `now_ms` is the cluster's time. Blocks its thread.
    pub(crate) fn find_deleted(
        &self,
        database: &dyn View,
        request: &FindDeleted,
        now_ms: u64,
    ) -> Result<FindDeletedReply, TablesError> {
        let bits = self.node.control.cluster.layout().current.bits;
        let newest = if self.node.control.planted.has(PlantedBug::NewestPointOnly) { 1 } else { usize::MAX };
        self.inner.lock().last_read = Some(self.node.env.now());
        let mut attempt = 0;
        loop {
            let copies: Vec<_> = {
                let inner = self.inner.lock();
                inner.schedule.points.iter().map(|point| inner.copies_of(point.id)).collect()
            };
            let mut chosen: Vec<_> =
                copies.iter().filter_map(|all| all.get(attempt % all.len().max(1))).collect();
            chosen.retain(|(_, state)| state.partition_bits == bits);
            chosen.sort_by_key(|(_, state)| Reverse(state.sequence));
            chosen.truncate(newest);
            let reply = deleted::find(&Timeline::open(&chosen), database, request, now_ms)?;
            attempt += 1;
            // Another disk may be intact, or a merge may have replaced the files.
            if !reply.is_damaged || attempt >= copies.iter().map(Vec::len).fold(2, usize::max) {
                return Ok(reply);
            }
        }
    }

    fn open_point(&self, id: u64) -> Option<Arc<OpenPoint>> {
        let (mut inner, now) = (self.inner.lock(), self.node.env.now());
        if !inner.schedule.has_point(id) {
            return None;
        }
        inner.last_read = Some(now);
        if let Some((point, used_at)) = inner.open_points.get_mut(&id) {
            *used_at = now;
            return Some(point.clone());
        }
        let copies = inner.copies_of(id);
        drop(inner);
        let (_, state) = copies.first()?;
        let view = StateView::open(&copies, OnDamage::Fail);
        let point = Arc::new(OpenPoint { view, tables: Tables::new(state.partition_bits), node: state.node });
        let open = &mut self.inner.lock().open_points;
        if open.len() >= MAX_OPEN {
            open.clear();
        }
        open.insert(id, (point.clone(), now));
        Some(point)
    }

    pub(super) fn close_unused_points(&self) {
        let (inner, now) = (&mut *self.inner.lock(), self.node.env.now());
        inner
            .open_points
            .retain(|id, (_, used_at)| inner.schedule.has_point(*id) && now < *used_at + MAX_IDLE);
    }
}
