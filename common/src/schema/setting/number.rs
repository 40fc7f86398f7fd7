//! Allocates the numbers under which documents are stored in a bucket's [`SettingsRow`](super::SettingsRow).
//!
//! Numbers are part of the stored format: never change or reuse one. Those below 10,000 are settings, which users write. The others are
//! internal records of gateways, which no API shows as a setting. Cluster-wide records use the bucket id zero, which no bucket has.

use std::ops::Range;

/// Defines the constants, and fails to compile unless they ascend, which rules out duplicates.
macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        $($(#[$doc])* pub const $name: u16 = $number;)*

        const _: () = {
            let all = [$($name,)* PURGES.start, PURGES.end, MIGRATION_LEASES.start];
            let mut i = 1;
            while i < all.len() {
                assert!(all[i - 1] < all[i], "setting numbers must be unique and listed in ascending order");
                i += 1;
            }
        };
    };
}

numbers! {
    TAGGING = 1,
    REQUEST_PAYMENT = 2,
    ACCELERATE = 3,
    CORS = 4,
    POLICY = 5,
    PUBLIC_ACCESS = 6,
    OWNERSHIP = 7,
    WEBSITE = 8,
    VERSIONING = 9,
    ACL = 10,
    OBJECT_LOCK = 11,
    LIFECYCLE = 12,
    SNAPSHOTS = 13,
    ORIGIN = 14,
    ENCRYPTION = 15,
    NOTIFICATION = 16,
    REPLICATION = 17,
    STORAGE_CLASS = 18,
    /// The bucket may be read without a quorum. The document is `{}`: only its presence counts.
    OFFLINE_READS = 19,
    /// The lease of the gateway that applies the lifecycle rules.
    LIFECYCLE_LEASE = 10_000,
    /// Records that the bucket was found empty while versioning was enabled, so that no key has a `null` version. The record is valid
    /// only for that period of enabled versioning.
    NO_NULL = 10_001,
    /// The `x-amz-transition-default-minimum-object-size` that came with the lifecycle rules, unless it is the default. It is
    /// not a field of the rules, because release 0.2 refuses rules with unknown fields.
    TRANSITION_MINIMUM = 10_012,
    /// The result of the last probe or verification of a migration.
    MIGRATION_FINDINGS = 10_014,
    /// The lease of the gateway that re-encrypts rows under a new key. Like `CONVERSION_LEASE`, it is stored under the bucket id zero.
    RESEAL_LEASE = 10_020,
    /// The lease of the gateway that encrypts existing blocks after `hayloft encrypt`. It also records when that work has finished.
    CONVERSION_LEASE = 10_021,
    /// Marks the bucket as having a change feed, and holds the feed's retention limits.
    FEED = 10_030,
    /// The targets of notifications and replication. Like `ALERTS`, they are stored under the bucket id zero.
    TARGETS = 10_031,
    /// The health alert that was last sent.
    ALERTS = 10_032,
    /// The progress of comparing a bucket with its replica.
    REPLICATION_STATE = 10_033,
    /// The lease and the progress of the gateway that converts existing objects to the erasure-coded class.
    CLASS_CONVERSION = 10_040,
    /// The items that the operator has confirmed with `hayloft review` after a gateway was removed. It is stored under the bucket id zero.
    REVIEW = 10_050,
    /// The health warnings that the operator has accepted. It is stored under the bucket id zero.
    ACCEPTED_WARNINGS = 10_051,
    /// A storage node that is being removed. Each removal has a row of its own, under a random ID.
    REMOVAL = 10_052,
    /// The ACME state of gateway pools. It is stored under IDs that follow from the certificate's names.
    ACME_ACCOUNT = 10_060,
    ACME_CERTIFICATE = 10_061,
    ACME_CHALLENGES = 10_062,
    /// An identity that an access key trusts. Each trust has a row of its own, under an ID that follows from its key and identity.
    KEY_TRUST = 10_070,
}

/// Records of purges of lost objects. The hash of the object's key selects the number, and only the document's stamp is used.
pub const PURGES: Range<u16> = 11_000..11_064;

/// One lease for each gateway that takes part in a migration.
pub const MIGRATION_LEASES: Range<u16> = 20_000..30_000;
