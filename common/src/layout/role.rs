//! The operator's input to a layout: the role of each storage node and the parameters of the layout. Gateways have no role.

use serde::{Deserialize, Serialize};

/// The role of a storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The node's site: nodes of one zone may fail together. Not empty.
    pub zone: String,
    /// The bytes that the node offers for data; never zero. For a witness, this is the size of its spool (its temporary block storage).
    pub capacity: u64,
    /// Free-form labels for operators.
    pub tags: Vec<String>,
    /// Whether the node is a witness: it stores all metadata, but keeps a block only until both other zones have it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl Role {
    /// The tag of a node that is one disk of a machine.
    pub const DISK_TAG: &'static str = "disk";

    /// Whether these roles are the disks of one machine. Each node is then a failure domain of its own.
    pub fn are_disks_of_one_machine<'a>(roles: impl IntoIterator<Item = &'a Self>) -> bool {
        let mut roles = roles.into_iter().peekable();
        let Some(first) = roles.peek().copied() else { return false };
        roles.all(|role| role.zone == first.zone && role.tags.iter().any(|tag| tag == Self::DISK_TAG))
    }
}

/// The number of zones across which the copies of a partition must be spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ZoneRedundancy {
    /// As many zones as possible, up to the replication factor.
    Maximum,
    /// At least this many zones (1 up to the replication factor).
    AtLeast(usize),
}

/// Settings that apply to the whole layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Parameters {
    /// Copies of each partition, one of [`crate::limits::REPLICATION_FACTORS`].
    pub replication_factor: usize,
    pub zone_redundancy: ZoneRedundancy,
    /// Blocks of the coded storage class are stored with 2+1 erasure coding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub coding: bool,
}

impl Parameters {
    /// The number of zones each partition must touch when the cluster has `zones` of them. May exceed
    /// `zones` for [`ZoneRedundancy::AtLeast`]: then no layout exists.
    pub fn effective_zone_redundancy(&self, zones: usize) -> usize {
        match self.zone_redundancy {
            ZoneRedundancy::Maximum => zones.min(self.replication_factor),
            ZoneRedundancy::AtLeast(n) => n,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_redundancy_json_matches_the_admin_api() {
        for (value, json) in
            [(ZoneRedundancy::Maximum, r#""maximum""#), (ZoneRedundancy::AtLeast(2), r#"{"atLeast":2}"#)]
        {
            assert_eq!(serde_json::to_string(&value).unwrap(), json);
            assert_eq!(serde_json::from_str::<ZoneRedundancy>(json).unwrap(), value);
            let packed = rmp_serde::to_vec(&value).unwrap();
            assert_eq!(rmp_serde::from_slice::<ZoneRedundancy>(&packed).unwrap(), value);
        }
    }

    #[test]
    fn maximum_redundancy_is_bounded_by_zones_and_by_copies() {
        let maximum =
            Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
        assert_eq!([1, 2, 3, 9].map(|zones| maximum.effective_zone_redundancy(zones)), [1, 2, 3, 3]);
    }
}
