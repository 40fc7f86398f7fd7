//! Capabilities: features that may be used only when all members of the cluster are new enough
//! (`common/docs/design.md`, "Capabilities").

use crate::id::NodeId;
use std::fmt;

/// The maximum number of members that a message lists by name. The rest are only counted.
const MAX_LISTED: usize = 8;

/// The major and minor numbers of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32);

impl Release {
    /// The release of a version such as `0.3.1`.
    pub fn of(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The members that must understand a capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    StorageNodes,
    /// Gateways and storage nodes. The nodes must be upgraded too, because an older node cannot detect outdated gateways.
    AllMembers,
}

/// The release beside which this one runs during an upgrade.
pub const PREVIOUS_RELEASE: Release = Release(0, 5);
/// The oldest release that the handshake admits, because it speaks the protocol of [`PREVIOUS_RELEASE`]. Every member has the capabilities up to this release.
pub const OLDEST_ADMITTED: Release = Release(0, 4);

macro_rules! capabilities {
    (
        checked { $($variant:ident since $release:expr, $scope:ident, $description:literal;)* }
        retired { $($retired:ident since $retired_release:expr, $retired_scope:ident, $retired_description:literal;)* }
    ) => {
        /// A feature that members of earlier releases would mishandle.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Capability {
            $(#[doc = $retired_description] #[deprecated = "every member has this capability"] $retired,)*
            $(#[doc = $description] $variant,)*
        }

        #[expect(deprecated)]
        impl Capability {
            /// The capabilities that a member may lack.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The release that introduced this capability.
            pub fn since(self) -> Release {
                match self { $(Self::$variant => $release,)* $(Self::$retired => $retired_release,)* }
            }

            pub fn scope(self) -> Scope {
                match self { $(Self::$variant => Scope::$scope,)* $(Self::$retired => Scope::$retired_scope,)* }
            }

            /// A noun phrase for messages.
            pub fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)* $(Self::$retired => $retired_description,)* }
            }
        }
    };
}

capabilities! {
    checked {
        SecretReplacement since Release(0, 5), StorageNodes, "a new secret for an existing access key";
        PointReads since Release(0, 5), StorageNodes, "reading recovery points through a gateway";
        AbandonedChanges since Release(0, 6), AllMembers, "cancelling a layout change (`hayloft layout cancel`)";
        RecentlyDeleted since Release(0, 6), AllMembers, "finding recently deleted objects, and undoing a restore by its ID";
        BlockFrames since Release(0, 6), AllMembers, "range reads of compressed, encrypted blocks";
        FolderSkipping since Release(0, 6), StorageNodes, "listing versions by folder without reading the folders";
        Invalidations since Release(0, 6), StorageNodes, "idle gateways that do not poll their buckets and feeds";
        WideBatches since Release(0, 6), StorageNodes, "K2V batches that read all their partition keys at once";
        GrantRemoval since Release(0, 6), AllMembers, "removing the rights on deleted buckets from access keys";
        KeyTrusts since Release(0, 6), AllMembers, "access keys that trust an identity (`hayloft key trust`)";
    }
    // Released names, which other programs may use.
    retired {
        BucketSettings since Release(0, 2), StorageNodes, "bucket settings";
        AdminTokens since Release(0, 2), StorageNodes, "admin tokens and console sign-outs";
        ForgetNode since Release(0, 3), StorageNodes, "`hayloft node forget`";
        ExtendedPolicies since Release(0, 3), AllMembers,
            "new actions, condition keys and principals in bucket policies";
        OriginOptions since Release(0, 3), AllMembers,
            "origins with a session token, virtual-host style or CA certificates";
        Roster since Release(0, 3), AllMembers, "membership by machine key (`hayloft init --existing`)";
        ServerSideEncryption since Release(0, 3), AllMembers, "encryption with customer-provided keys (SSE-C)";
        ChangeFeed since Release(0, 3), AllMembers, "change feeds (notifications, `hayloft watch` and replication)";
        Shares since Release(0, 3), AllMembers, "erasure coding and witnesses";
        PartitionCount since Release(0, 3), AllMembers, "a number of partitions other than 256";
        StagedRows since Release(0, 3), StorageNodes, "uploads of small files with one disk sync";
        TargetOptions since Release(0, 4), AllMembers,
            "targets with server-side encryption, a storage class or the Gotify format";
        DiskCoding since Release(0, 4), AllMembers, "erasure coding across the disks of one machine";
        Signatures since Release(0, 4), AllMembers, "signed layouts (`hayloft require-signatures`)";
    }
}

/// One use of a capability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    pub capability: Capability,
    /// The feature that needs the capability, as a noun phrase: "the condition key `s3:TlsVersion`".
    pub feature: String,
}

impl From<Capability> for Requirement {
    fn from(capability: Capability) -> Self {
        Self { capability, feature: capability.description().to_owned() }
    }
}

/// A member that must be upgraded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OldMember {
    Node {
        id: NodeId,
        host: String,
        version: String,
    },
    /// Gateways do not announce a version.
    Gateway {
        id: NodeId,
        host: String,
    },
}

impl fmt::Display for OldMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node { id, host, version } => write!(f, "node {} runs {version} on {host}", id.short()),
            Self::Gateway { id, host } => {
                write!(f, "gateway {} runs an earlier release on {host}", id.short())
            }
        }
    }
}

/// Lists members for a message.
pub fn list_members(members: &[OldMember]) -> String {
    let mut listed: Vec<String> = members.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    if members.len() > MAX_LISTED {
        listed.push(format!("and {} more", members.len() - MAX_LISTED));
    }
    listed.join(", ")
}

/// A capability cannot be used until these members are upgraded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} cannot be used yet, because every {} must run release {} or later: {}. Finish the upgrade first",
    .requirement.feature,
    match .requirement.capability.scope() {
        Scope::StorageNodes => "storage node",
        Scope::AllMembers => "storage node and gateway",
    },
    .requirement.capability.since(),
    list_members(.members)
)]
pub struct UpgradeRequired {
    pub requirement: Requirement,
    /// Never empty.
    pub members: Vec<OldMember>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_first_two_numbers() {
        for (version, release) in
            [("0.1.7", Some((0, 1))), ("0.10.0-rc.1", Some((0, 10))), ("2", None), ("test", None), ("", None)]
        {
            assert_eq!(
                Release::of(version),
                release.map(|(major, minor)| Release(major, minor)),
                "{version}"
            );
        }
        assert!(Release::of("0.9.9") < Release::of("0.10.0"));
    }

    #[test]
    fn this_release_has_every_capability() {
        for capability in Capability::ALL {
            assert!(Some(capability.since()) <= Release::of(env!("CARGO_PKG_VERSION")), "{capability:?}");
        }
    }

    #[test]
    fn the_previous_release_directly_precedes_this_one() {
        let Release(major, minor) = PREVIOUS_RELEASE;
        let this = Release::of(env!("CARGO_PKG_VERSION")).unwrap();
        assert!([Release(major, minor + 1), Release(major + 1, 0)].contains(&this));
    }

    #[test]
    fn no_capability_is_checked_that_every_admitted_member_has() {
        for capability in Capability::ALL {
            assert!(capability.since() > OLDEST_ADMITTED, "retire {capability:?}, and delete its checks");
        }
    }

    #[test]
    fn a_refusal_names_the_feature_the_release_and_a_bounded_number_of_members() {
        let gateway = |n| OldMember::Gateway { id: NodeId([n; 32]), host: format!("host{n}") };
        let requirement = Requirement { capability: Capability::KeyTrusts, feature: "a token".into() };
        let text = UpgradeRequired { requirement, members: (0..10).map(gateway).collect() }.to_string();
        let start = "a token cannot be used yet, because every storage node and gateway must run release 0.6";
        assert!(text.starts_with(start) && text.contains("on host7, and 2 more."), "{text}");
    }
}
