//! Access control lists (ACLs), which grant access to a bucket or object in addition to the permissions of access keys.

use super::Setting;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The maximum number of grants in an ACL, as in S3.
pub const MAX_GRANTS: usize = 100;
/// The prefix of the text form of an ACL that is not canned.
const GRANTS_PREFIX: &str = "grants:";

/// The ACL of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Acl {
    /// A canned ACL name, or an explicit list of grants.
    pub canned: AccessList,
}

/// An ACL. It is stored by its canned name if it has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum AccessList {
    Canned(CannedAcl),
    /// Every grant, including the owner's.
    Grants(Vec<Grant>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CannedAcl {
    Private,
    PublicRead,
    PublicReadWrite,
    AuthenticatedRead,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub to: Grantee,
    pub allows: Permission,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grantee {
    AllUsers,
    /// Any caller with an access key.
    Keys,
    /// An access key, by its id.
    Key(String),
    /// The bucket's owner. This grant is informational: the owner's access comes from its key's permissions on the bucket.
    /// Release 0.2 reads it as a grant to a key that cannot exist.
    BucketOwner,
}

impl Grantee {
    /// Whether the grantee is a group. A grant to a group counts as public.
    pub fn is_group(&self) -> bool {
        matches!(self, Self::AllUsers | Self::Keys)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// On a bucket, allows listing it.
    Read,
    /// On a bucket, allows writing and deleting its objects.
    Write,
    /// Allows reading the ACL.
    ReadAcp,
    /// Allows changing the ACL.
    WriteAcp,
    FullControl,
}

impl Permission {
    const ALL: [Self; 5] = [Self::Read, Self::Write, Self::ReadAcp, Self::WriteAcp, Self::FullControl];

    /// The permission's name in the S3 API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::ReadAcp => "READ_ACP",
            Self::WriteAcp => "WRITE_ACP",
            Self::FullControl => "FULL_CONTROL",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|permission| permission.name() == name)
    }
}

impl Grant {
    fn allows(&self, wanted: Permission, key: Option<&str>) -> bool {
        let is_grantee = match &self.to {
            Grantee::AllUsers => true,
            Grantee::Keys => key.is_some(),
            Grantee::Key(id) => key == Some(id),
            Grantee::BucketOwner => false,
        };
        is_grantee && (self.allows == wanted || self.allows == Permission::FullControl)
    }
}

impl CannedAcl {
    const ALL: [Self; 4] = [Self::Private, Self::PublicRead, Self::PublicReadWrite, Self::AuthenticatedRead];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|acl| acl.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Private => "private",
            Self::PublicRead => "public-read",
            Self::PublicReadWrite => "public-read-write",
            Self::AuthenticatedRead => "authenticated-read",
        }
    }

    /// The grants of this canned ACL, apart from the owner's full control.
    fn grants(self) -> Vec<Grant> {
        let grants = |to: Grantee, allows: &[Permission]| {
            allows.iter().map(|allows| Grant { to: to.clone(), allows: *allows }).collect()
        };
        match self {
            Self::Private => Vec::new(),
            Self::PublicRead => grants(Grantee::AllUsers, &[Permission::Read]),
            Self::PublicReadWrite => grants(Grantee::AllUsers, &[Permission::Read, Permission::Write]),
            Self::AuthenticatedRead => grants(Grantee::Keys, &[Permission::Read]),
        }
    }
}

impl AccessList {
    pub const PRIVATE: Self = Self::Canned(CannedAcl::Private);

    /// The ACL with exactly these grants: a canned one if they match it.
    pub fn of_grants(owner: &str, grants: Vec<Grant>) -> Self {
        let named = CannedAcl::ALL.into_iter().find(|acl| {
            let implied = Self::Canned(*acl).grants(owner);
            implied.iter().all(|grant| grants.contains(grant))
                && grants.iter().all(|grant| implied.contains(grant))
        });
        named.map_or(Self::Grants(grants), Self::Canned)
    }

    /// All grants, given the id of the owner.
    pub fn grants(&self, owner: &str) -> Vec<Grant> {
        match self {
            Self::Canned(acl) => {
                let full = Grant { to: Grantee::Key(owner.to_owned()), allows: Permission::FullControl };
                [vec![full], acl.grants()].concat()
            }
            Self::Grants(grants) => grants.clone(),
        }
    }

    /// Whether the ACL grants the permission to a caller. `key` is `None` for anonymous callers.
    pub fn allows(&self, wanted: Permission, key: Option<&str>) -> bool {
        match self {
            Self::Canned(acl) => acl.grants().iter().any(|grant| grant.allows(wanted, key)),
            Self::Grants(grants) => grants.iter().any(|grant| grant.allows(wanted, key)),
        }
    }

    /// Whether the ACL grants anything to all users or to all access keys.
    pub fn is_public(&self) -> bool {
        match self {
            Self::Canned(acl) => *acl != CannedAcl::Private,
            Self::Grants(grants) => grants.iter().any(|grant| grant.to.is_group()),
        }
    }

    /// The ACL without its grants to groups.
    #[must_use]
    pub fn without_public(&self) -> Self {
        match self {
            Self::Canned(_) => Self::PRIVATE,
            Self::Grants(grants) => {
                let individual = grants.iter().filter(|grant| !grant.to.is_group());
                Self::Grants(individual.cloned().collect())
            }
        }
    }
}

impl Default for AccessList {
    fn default() -> Self {
        Self::PRIVATE
    }
}

impl fmt::Display for AccessList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Canned(acl) => f.write_str(acl.name()),
            Self::Grants(grants) => {
                f.write_str(GRANTS_PREFIX)?;
                for (n, Grant { to, allows }) in grants.iter().enumerate() {
                    let to = match to {
                        Grantee::AllUsers => "*",
                        Grantee::Keys => "*keys",
                        Grantee::BucketOwner => "*owner",
                        Grantee::Key(id) => id,
                    };
                    write!(f, "{}{}={to}", if n == 0 { "" } else { "," }, allows.name())?;
                }
                Ok(())
            }
        }
    }
}

impl FromStr for AccessList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(acl) = CannedAcl::named(text) {
            return Ok(Self::Canned(acl));
        }
        let unknown = || format!("`{text}` is not a valid ACL: use a canned ACL such as `public-read`");
        let list = text.strip_prefix(GRANTS_PREFIX).ok_or_else(unknown)?;
        let grant = |grant: &str| {
            let (allows, to) = grant.split_once('=')?;
            let to = match to {
                "*" => Grantee::AllUsers,
                "*keys" => Grantee::Keys,
                "*owner" => Grantee::BucketOwner,
                id => Grantee::Key(id.to_owned()),
            };
            Some(Grant { to, allows: Permission::named(allows)? })
        };
        let grants = list.split(',').filter(|grant| !grant.is_empty()).map(grant);
        grants.collect::<Option<Vec<_>>>().map(Self::Grants).ok_or_else(unknown)
    }
}

impl TryFrom<String> for AccessList {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<AccessList> for String {
    fn from(list: AccessList) -> Self {
        list.to_string()
    }
}

impl Setting for Acl {
    const NUMBER: u16 = super::number::ACL;
    const NAME: &'static str = "acl";
    const ELEMENT: &'static str = "AccessControlPolicy";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canned_acls_round_trip_through_grants_and_text() {
        for acl in CannedAcl::ALL.map(AccessList::Canned) {
            assert_eq!(AccessList::of_grants("me", acl.grants("me")), acl);
            assert_eq!(acl.to_string().parse(), Ok(acl));
        }
        let named = |name: &str| name.parse::<AccessList>().unwrap();
        assert!(!named("authenticated-read").allows(Permission::Read, None));
        assert!(named("authenticated-read").allows(Permission::Read, Some("k")));
        assert!(!named("public-read").allows(Permission::Write, Some("k")));
        assert!("open".parse::<AccessList>().is_err());
    }

    #[test]
    fn explicit_grants_round_trip_and_are_enforced() {
        let to = |id: &str, allows| Grant { to: Grantee::Key(id.into()), allows };
        let list = AccessList::of_grants(
            "me",
            vec![
                to("you", Permission::ReadAcp),
                to("them", Permission::FullControl),
                Grant { to: Grantee::AllUsers, allows: Permission::Read },
            ],
        );
        assert_eq!(list.to_string(), "grants:READ_ACP=you,FULL_CONTROL=them,READ=*");
        assert_eq!(list.to_string().parse(), Ok(list.clone()));
        assert!(
            list.allows(Permission::ReadAcp, Some("you")) && !list.allows(Permission::Write, Some("you"))
        );
        assert!(list.allows(Permission::Write, Some("them")) && list.allows(Permission::Read, None));
        let private = list.without_public();
        assert!(list.is_public() && !private.is_public() && !private.allows(Permission::Read, None));
        assert!(private.allows(Permission::WriteAcp, Some("them")));
        let empty = AccessList::of_grants("me", Vec::new());
        assert_eq!(empty.to_string().parse(), Ok(empty));
    }
}
