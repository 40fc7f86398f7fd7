//! The versioning state of a bucket.

use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Versioning {
    pub status: VersioningStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mfa_delete: Option<MfaDelete>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersioningStatus {
    Enabled,
    /// Existing versions remain, and new writes replace the `null` version.
    Suspended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MfaDelete {
    Enabled,
    Disabled,
}

impl Setting for Versioning {
    const NUMBER: u16 = super::number::VERSIONING;
    const NAME: &'static str = "versioning";
    const ELEMENT: &'static str = "VersioningConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        match self.mfa_delete {
            Some(MfaDelete::Enabled) => Err(Refusal::NotSupported("MfaDelete `Enabled`")),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enabling_mfa_delete_is_rejected() {
        let with = |mfa_delete| Versioning { status: VersioningStatus::Enabled, mfa_delete }.check();
        assert_eq!((with(None), with(Some(MfaDelete::Disabled))), (Ok(()), Ok(())));
        assert!(with(Some(MfaDelete::Enabled)).is_err());
    }
}
