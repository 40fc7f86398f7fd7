//! The kinds of problems and warnings, each with its section of the manual and its sentence.
//!
//! A kind's name is released: the admin API shows it, and events, alerts and acceptances are stored under it. Its sentence may change. A
//! sentence uses the problem's `{subject}`, its `{measure}`, what that is compared with (`{of}`), and a `{detail}` that does not identify it.

use hayloft_common::installation::Installation;

/// The section of the manual for this installation. The guide has the steps for containers.
pub(super) fn manual_for(installation: Installation, section: &mut String) {
    if installation != Installation::Package && section.starts_with("installation.md#") {
        Kind::OnlyEntry.manual().clone_into(section);
    }
}

/// The texts that a sentence is made from.
pub(super) struct Parts<'a> {
    pub(super) subject: &'a str,
    pub(super) measure: &'a str,
    pub(super) of: &'a str,
    pub(super) detail: &'a str,
}

macro_rules! kinds {
    ($($manual:literal { $($variant:ident $sentence:literal)* })*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Kind { $($($variant,)*)* }

        impl Kind {
            pub(super) fn name(self) -> &'static str {
                match self { $($(Self::$variant => stringify!($variant),)*)* }
            }

            pub(super) fn manual(self) -> &'static str {
                match self { $($(Self::$variant => $manual,)*)* }
            }

            pub(super) fn sentence(self, parts: &Parts<'_>) -> String {
                // The empty suffix uses every argument, so that a sentence does not have to.
                match self {
                    $($(Self::$variant => format!(
                        concat!($sentence, "{subject:.0}{measure:.0}{of:.0}{detail:.0}"),
                        subject = parts.subject, measure = parts.measure, of = parts.of, detail = parts.detail,
                    ),)*)*
                }
            }
        }
    };
}

kinds! {
    "troubleshooting.md#a-node-is-down-or-does-not-join" {
        NoQuorum "Requests fail: too few storage nodes are reachable for a quorum."
        NodeDown "Storage node {subject} is down."
        WitnessDown "Witness {subject} is down."
        NodeUnresponsive "Storage node {subject} is connected, but has not reported its state."
        BridgeDown "Bridge {subject} is down{detail}."
        UnassignedNodeDown "Node {subject} has no role and is down{detail}."
        NeededNodeDown "Node {subject} has no role and is down{detail}."
    }
    "troubleshooting.md#a-node-is-unreachable" {
        NodeWithoutRoute "Storage node {subject} is up, but it has no open port, and no bridge connects it to every member."
        NodeOneWay "Storage node {subject} reaches us, but we cannot reach it at {detail}."
        NodeUnreachable "Storage node {subject} is up, but {detail}."
    }
    "disaster-recovery.md#recover-from-the-loss-of-the-only-open-port" {
        BridgesLost "Storage node {subject} has no public address, and every bridge to it is down: {detail}."
    }
    "layout.md#cancel-a-change" {
        LayoutChangeBlocked "The change to layout version {detail} cannot finish, because {subject} lacks the space for its share."
    }
    "layout.md#remove-a-machine" {
        GatewayRemoved "This gateway no longer belongs to the cluster, so it cannot see its state."
        RemovedNodeInLayout "Machine {subject} was removed, but still has a role in the layout."
    }
    "troubleshooting.md#two-copies-of-a-node-are-running" {
        NodeCloned "Two copies of storage node {subject} are running."
    }
    "disaster-recovery.md#undo-a-forced-cluster" {
        NodeForced "Storage node {subject} was forced into a cluster of its own."
        NodeAbandoned "Storage node {subject} refuses this cluster's forced layout, and keeps the data from before."
        ForceUndone "This gateway follows a forced layout that was undone, so it cannot use storage node {subject}."
    }
    "disaster-recovery.md#choose-a-side-of-a-split-cluster" {
        SideAbandoned "The cluster is split: nodes with its abandoned data are running, and serve nothing: {detail}."
        NodeMustRejoin "The cluster is split: storage node {subject} still has the abandoned side, and serves nothing."
        ChosenLayoutMissing "The cluster is split: the layout of {detail} was chosen with the recovery key, but no running node has it."
        ChoicesConflict "The cluster is split: several machines were made its last survivor: {detail}."
    }
    "monitoring.md#read-the-status" {
        NodeCatchingUp "Storage node {subject} is catching up and does not count as a copy yet."
        NodeRefilling "Storage node {subject} is being refilled and does not count as a copy yet."
    }
    "disaster-recovery.md#a-node-waits-after-a-crash" {
        UploadsInterrupted "Storage node {subject} cannot complete uploads that a crash interrupted, and withholds their keys."
    }
    "troubleshooting.md#an-object-cannot-be-read" {
        BlocksLost "Some blocks have no good copy on any node, so their objects cannot be read."
        VerificationFailed "The last verification on {subject} found problems."
    }
    "disaster-recovery.md#replace-a-failed-disk" {
        DiskMissing "Disk {subject} is not mounted, or was emptied."
        DiskNotIndexed "Disk {subject} appeared after the node had rebuilt its metadata."
        DiskHanging "Disk {subject} does not respond."
        DiskReadOnly "Disk {subject} is read-only."
        DiskFailed "Disk {subject} has failed."
    }
    "disks.md#retire-a-disk" {
        DiskRetiring "Disk {subject} is being retired."
    }
    "disks.md#a-disk-is-missing" {
        DiskUnlisted "Disk {subject} is missing: it has {measure} of data, but is not listed in `data_dir`."
    }
    "disks.md#disk-errors" {
        DiskErrors "Disk {subject} has had errors: {measure}."
    }
    "disaster-recovery.md#recover-lost-or-corrupt-metadata" {
        MetadataUnwritable "The metadata disk on {subject} takes no writes."
    }
    "troubleshooting.md#a-disk-is-full" {
        DiskFull "Disk {subject} is full."
        DiskNearlyFull "Disk {subject} is nearly full: {measure} of {of} left."
        MetadataExhausted "The metadata disk on {subject} is full, and refuses even deletions."
        MetadataFull "The metadata disk on {subject} is full."
        MetadataNearlyFull "The metadata disk on {subject} is nearly full: {measure} of {of} left."
    }
    "hosting.md#limit-the-space" {
        HostLimitReached "The space that the host of {subject} offers is full."
        HostLimitNear "The space that the host of {subject} offers is nearly full: {measure} of {of} left."
    }
    "space.md#zfs-and-btrfs-snapshots" {
        SpaceNotFreed "Deleting data on {subject} frees no space."
    }
    "space.md#the-forecast" {
        NodeFillingUp "Storage node {subject} will be full in about {measure}."
    }
    "troubleshooting.md#a-witness-spool-is-full" {
        SpoolFull "The spool of witness {subject} is full."
        SpoolNearlyFull "The spool of witness {subject} is nearly full."
    }
    "networking.md#clocks" {
        ClockWrong "Storage node {subject}: its clock is {measure} {detail}."
        ClocksDisputed "The nodes' clocks have no majority: compared with the others, that of {subject} is {measure} {detail}."
    }
    "tls.md#tls-in-the-gateway" {
        CertificateExpired "The certificate of this gateway has expired."
        CertificateExpiring "The certificate of this gateway expires in {measure}."
    }
    "tls.md#troubleshoot-acme" {
        AcmeCertificateMissing "This gateway has no certificate yet, so TLS connections to it fail."
        AcmeCertificateExpired "The certificate of this gateway has expired."
        AcmeRenewalFailed "The certificate of this gateway could not be renewed."
    }
    "troubleshooting.md#a-gateway-waits-for-the-key" {
        KeysMissing "This gateway has not received the cluster's keys, so it cannot serve requests."
    }
    "troubleshooting.md#rows-are-rejected" {
        RowsForged "Storage node {subject} sent rows that were altered or forged, which the gateway rejected."
        RowsNotEncrypted "Storage node {subject} sent rows that are not encrypted, which the gateway rejected."
    }
    "encryption.md#restore-an-older-metadata-snapshot" {
        RowsRetired "Storage node {subject} sent rows of a retired key generation, which the gateway rejected."
    }
    "encryption.md#revoke-a-stolen-gateway" {
        RemovedGatewayHasKey "The gateway of the removed machine {subject} may still hold the current key."
        ReviewOpen "The review after a gateway's removal is not confirmed."
    }
    "encryption.md#encrypt-an-existing-cluster" {
        EncryptionBlocked "The encryption of existing data is waiting for {detail}."
        EncryptionFailing "The encryption of existing data has failed, and is being retried."
    }
    "encryption.md#rotate-the-keys" {
        RotationBlocked "The key rotation is waiting for {detail}."
        RotationFailing "The key rotation has failed, and is being retried."
    }
    "encryption.md" {
        GatewaysWithoutKey "The gateway on {subject} has not received the cluster's keys."
        PlaintextRemains "The storage nodes still hold plaintext from before the conversion, and are erasing it."
    }
    "monitoring.md#background-workers" {
        WorkerFailing "The worker {subject} keeps failing."
        LifecycleBehind "The lifecycle rules of bucket {subject} are behind: their daily pass has taken {measure}."
    }
    "monitoring.md#notification-and-replication-lag" {
        EventsLost "{subject} has lost events at the limits of the feed."
        DeliveryFailing "{subject} has been failing for {measure}."
        ObjectsNotSent "{subject} cannot send {measure} of the objects."
        EventsRejected "{subject} has dropped {measure} events that the webhook rejected."
        DeliveryBehind "{subject} is far behind."
    }
    "replication.md#lifecycle-rules" {
        ExpiryDelayed "{subject} delays the expiry of {measure} objects or versions."
    }
    "hosting.md#leave-the-cluster" {
        HostLeaving "The host of {subject} wants to leave the cluster."
    }
    "recovery-points.md#recover-from-ransomware" {
        MassDeletion "A large part of the data was recently deleted or overwritten."
    }
    "disaster-recovery.md#roll-back-a-virtual-machine" {
        MetadataRolledBack "The metadata of {subject} was rolled back, so recent changes may be lost."
        MetadataRestored "The metadata of {subject} was restored, so recent changes may be lost."
    }
    "troubleshooting.md#writes-may-be-lost" {
        WritesAbandoned "{detail} may be lost, because {subject} continued without the other nodes."
        MetadataTrusted "{detail} may be lost, because the metadata of {subject} was declared complete."
        MachineRestored "{detail} may be lost, because the metadata of {subject} was restored from the data disks."
    }
    "troubleshooting.md#machines-of-another-cluster-keep-dialling" {
        OtherClusterDials "Machines of another cluster keep dialling {subject}, and this cluster is empty."
    }
    "recovery-points.md#damaged-points" {
        PointsDamaged "Recovery points on {subject} are damaged."
        PointsLost "Recovery points on {subject} were lost."
    }
    "recovery-points.md#what-points-keep" {
        HourlyPointsPaused "Node {subject} takes no hourly recovery points, because it is low on space."
    }
    "recovery-points.md#the-metadata-mirror" {
        MirrorStale "The metadata mirror on {subject} is not up to date."
    }
    "configuration.md#warnings-about-settings" {
        GatewaySetting "{detail}"
        NodeSetting "Node {subject} reports: {detail}"
    }
    "layout.md" {
        OneCopy "The layout keeps only 1 copy, spread over {measure} nodes: losing any of them loses data."
        TwoCopies "The layout keeps only 2 copies: writes fail while any zone is down."
        CopiesShareZone "The layout keeps several copies of some data in one zone, so that zone's failure can interrupt service."
        LeavingNodeNeeded "This layout leaves out {subject}, but the other nodes cannot rebuild all data without it."
        LeavingNodesDown "This layout leaves out nodes that are down."
        CapacityTiny "Node {subject} has a {detail} of {measure} in the layout."
        CapacityAboveLimit "Node {subject} has a {detail} of {measure} in the layout, but its host offers only {of}."
        CapacityAboveDisks "Node {subject} has a {detail} of {measure} in the layout, but its disks can hold only {of}."
        CapacityOutgrown "Node {subject} has a capacity of {of} in the layout, but already stores {measure}."
    }
    "several-disks.md#grow-to-three-homes" {
        ZoneHasMajority "Zone {subject} has {measure} of {of} nodes, so the layout could not be changed after its loss."
    }
    "installation.md#open-a-second-port" {
        OnlyBridge "{subject} is a single point of failure: it is the only bridge between {detail}."
    }
    "networking.md#direct-connections" {
        UplinkHalved "Uploads from zone {subject} get half of its uplink, because {detail} have no direct connection."
    }
    "installation.md#add-a-gateway" {
        OnlyGateway "Zone {subject} is a single point of failure: it has the only gateway, so its failure stops S3 and all alerts."
        OnlyRunningGateway "Zone {subject} is a single point of failure: it has the only gateway, so its failure stops S3 and all alerts."
    }
    "guide/gateways.md#keep-s3-running-without-your-home" {
        OnlyEntry "Zone {subject} is a single point of failure: it has the only gateway, and the only bridge between {detail}."
        PoolNeedsZone "The gateways of the pool {subject} cannot start while {detail} is down, because they know no other address."
    }
    "guide/first-bucket.md#save-the-recovery-key" {
        RecoveryKeyOnMachine "The recovery key is still on this gateway's machine, and would be lost with it."
    }
    "upgrading.md#rolling-upgrade" {
        UpgradeUnfinished "The upgrade is not finished: {detail}."
    }
    "upgrading.md#convert-to-a-roster" {
        ConversionUnfinished "The conversion to a roster is not finished: rpc_secret still gives full access."
    }
}
