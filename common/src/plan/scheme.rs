//! The redundancy schemes that capacity planning compares, and the layout parameters of each.

use crate::layout::{Layout, Parameters, ZoneRedundancy};
use crate::schema::StorageClass;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A way to store data: whole copies, two copies with a witness, or erasure coding, which survives one loss, not two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Scheme {
    OneCopy,
    TwoCopies,
    Witness,
    Coded,
    ThreeCopies,
    FiveCopies,
}

impl Scheme {
    pub(super) const ALL: [Self; 6] =
        [Self::OneCopy, Self::TwoCopies, Self::Witness, Self::Coded, Self::ThreeCopies, Self::FiveCopies];

    /// The schemes that a layout uses. A layout with erasure coding uses two, because objects of the standard class keep three copies.
    pub fn of_layout(layout: &Layout) -> Vec<Self> {
        let has_witness = layout.roles.values().any(|role| role.witness);
        let is_used = |scheme: &Self| {
            scheme.parameters().replication_factor == layout.parameters.replication_factor
                && (*scheme == Self::Witness) == has_witness
                && (*scheme != Self::Coded || layout.parameters.coding)
        };
        Self::ALL.into_iter().filter(is_used).collect()
    }

    pub(super) fn parameters(self) -> Parameters {
        let replication_factor = match self {
            Self::OneCopy => 1,
            Self::TwoCopies => 2,
            Self::Witness | Self::Coded | Self::ThreeCopies => 3,
            Self::FiveCopies => 5,
        };
        let coding = self == Self::Coded;
        Parameters { replication_factor, zone_redundancy: ZoneRedundancy::Maximum, coding }
    }

    pub(super) fn class(self) -> StorageClass {
        if self == Self::Coded { StorageClass::Coded } else { StorageClass::Standard }
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OneCopy => "1 copy",
            Self::TwoCopies => "2 copies",
            Self::Witness => "2 copies + witness",
            Self::Coded => "coded 2+1",
            Self::ThreeCopies => "3 copies",
            Self::FiveCopies => "5 copies",
        })
    }
}
