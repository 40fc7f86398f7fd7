//! Object ownership controls, which decide whether ACLs are enabled.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnershipControls {
    #[serde(rename = "Rule")]
    pub rules: Vec<OwnershipRule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct OwnershipRule {
    pub object_ownership: ObjectOwnership,
}

/// `BucketOwnerPreferred` and `ObjectWriter` differ only in the owner that ACLs report, because a key's bucket permissions cover every object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectOwnership {
    /// There are no ACLs.
    BucketOwnerEnforced,
    BucketOwnerPreferred,
    ObjectWriter,
}

impl ObjectOwnership {
    /// Parses the value of `x-amz-object-ownership`.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "BucketOwnerEnforced" => Some(Self::BucketOwnerEnforced),
            "BucketOwnerPreferred" => Some(Self::BucketOwnerPreferred),
            "ObjectWriter" => Some(Self::ObjectWriter),
            _ => None,
        }
    }
}

impl OwnershipControls {
    pub fn new(object_ownership: ObjectOwnership) -> Self {
        Self { rules: vec![OwnershipRule { object_ownership }] }
    }

    /// The configured ownership. A valid setting has exactly one rule.
    pub fn ownership(&self) -> Option<ObjectOwnership> {
        self.rules.first().map(|rule| rule.object_ownership)
    }
}

impl Setting for OwnershipControls {
    const NUMBER: u16 = super::number::OWNERSHIP;
    const NAME: &'static str = "ownershipControls";
    const ELEMENT: &'static str = "OwnershipControls";

    fn check(&self) -> Result<(), Refusal> {
        match self.rules.len() {
            1 => Ok(()),
            len => Err(Refusal::Malformed(format!("expected exactly one rule, found {len}"))),
        }
    }
}
