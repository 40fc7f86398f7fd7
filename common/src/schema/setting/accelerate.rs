//! The transfer acceleration setting. Hayloft has no acceleration, so only `Suspended` is accepted.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Accelerate {
    pub status: Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Enabled,
    Suspended,
}

impl Setting for Accelerate {
    const NUMBER: u16 = super::number::ACCELERATE;
    const NAME: &'static str = "accelerate";
    const ELEMENT: &'static str = "AccelerateConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        match self.status {
            Status::Suspended => Ok(()),
            Status::Enabled => Err(Refusal::NotSupported("the Status `Enabled`")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_can_only_be_suspended() {
        assert_eq!(Accelerate { status: Status::Suspended }.check(), Ok(()));
        assert!(matches!(Accelerate { status: Status::Enabled }.check(), Err(Refusal::NotSupported(_))));
    }
}
