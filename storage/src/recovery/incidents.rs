//! The node's record of events that an operator must learn of, even after a restart: a restore, a mass deletion, and damage to recovery points.

use crate::meta::{Batch, MetaError, Space, View};
use hayloft_common::codec::{self, Format};
use hayloft_proto_rpc::message::evidence::{MassDeletion, Restore};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const KEY: &[u8] = b"incidents";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Incidents {
    pub(super) restore: Option<Restore>,
    pub(super) damaged_points: BTreeSet<u64>,
    pub(super) lost_point: Option<u64>,
    /// The last mass deletion, and the ID of the point that retains most of it.
    pub(super) deletion: Option<(MassDeletion, u64)>,
    /// The part of the recently deleted bytes that has been reported.
    reported_bytes: u64,
}

impl Format for Incidents {
    const NAME: &'static str = "record of incidents";
}

impl Incidents {
    pub(super) fn load(view: &dyn View) -> Result<Self, MetaError> {
        let Some(bytes) = view.get(Space::Node, KEY)? else { return Ok(Self::default()) };
        codec::decode(&bytes).map_err(|error| MetaError::corrupt("the record of incidents", error))
    }

    pub(super) fn to_batch(&self) -> Batch {
        Batch::of_put(Space::Node, KEY, codec::encode(self))
    }

    /// Records a mass deletion if the unreported part of `recent_bytes` is one. An accepted deletion therefore never hides the next.
    pub(super) fn observe_deletions(&mut self, point: u64, recent_bytes: u64, remaining_bytes: u64) {
        self.reported_bytes = self.reported_bytes.min(recent_bytes);
        let id = point.wrapping_add(recent_bytes);
        if MassDeletion::of(id, recent_bytes - self.reported_bytes, remaining_bytes).is_some() {
            self.deletion =
                MassDeletion::of(id, recent_bytes, remaining_bytes).map(|deletion| (deletion, point));
            self.reported_bytes = recent_bytes;
        }
    }

    /// Records that no disk has a point any more. That does not resolve a mass deletion.
    pub(super) fn lose_point(&mut self, id: u64) {
        self.lost_point = Some(id);
        if let Some((_, point)) = &mut self.deletion {
            *point = id;
        }
    }

    /// Forgets the incidents of points that have expired or were released.
    pub(super) fn retain_points(&mut self, exists: impl Fn(u64) -> bool) {
        self.damaged_points.retain(|point| exists(*point));
        self.deletion.take_if(|(_, point)| !exists(*point) && self.lost_point != Some(*point));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_is_reported_while_its_point_exists_and_the_next_one_has_another_id() {
        const GB: u64 = 1_000_000_000;
        let mut incidents = Incidents::default();
        let mut observe = |point, recent, remaining| {
            incidents.observe_deletions(point, recent * GB, remaining * GB);
            incidents.deletion.map(|(deletion, _)| deletion.id)
        };
        assert_eq!(observe(1, 10, 90), None);
        let first = observe(1, 30, 70);
        assert!(first.is_some() && observe(1, 35, 65) == first);
        let second = observe(1, 60, 40);
        assert_ne!(second, first);
        assert_eq!(observe(2, 0, 40), second, "days later");
        assert_ne!(observe(2, 20, 20), second);
        let mut after_loss = incidents.clone();
        after_loss.lose_point(2);
        after_loss.retain_points(|_| false);
        assert!(after_loss.deletion.is_some());
        incidents.retain_points(|point| point != 2);
        assert_eq!(incidents.deletion, None);
    }
}
