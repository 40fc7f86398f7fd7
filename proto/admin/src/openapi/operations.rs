//! The parameters, request and response of every endpoint. `loadtest/acceptance/test_openapi.py` checks them against a gateway.

use crate::{self as api, Endpoint};
use hayloft_common::hash::Hash;
use hayloft_common::plan::{Plan, PlanRequest};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use std::collections::BTreeMap;

/// Returns a type's schema, and adds the named types that it uses to the generator.
type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

type Strings = BTreeMap<String, String>;

/// An object without fields.
#[derive(JsonSchema)]
struct Empty {}

/// A query parameter.
pub(super) struct Parameter {
    pub name: &'static str,
    pub json_type: &'static str,
    pub description: &'static str,
    pub is_required: bool,
}

const fn optional(name: &'static str, json_type: &'static str, description: &'static str) -> Parameter {
    Parameter { name, json_type, description, is_required: false }
}

const fn required(name: &'static str, description: &'static str) -> Parameter {
    Parameter { name, json_type: "string", description, is_required: true }
}

const ID: Parameter = required("id", "The full ID.");
const BUCKET_ID: Parameter = required("bucketId", "The bucket's ID.");
const KEY: Parameter = required("key", "The object's key.");
const ACCESS_KEY_ID: Parameter = optional("accessKeyId", "string", "The ID of an access key.");
const OPTIONAL_BUCKET_ID: Parameter = optional("bucketId", "string", "The ID of a bucket.");
const OPTIONAL_ID: Parameter = optional("id", "string", "The full ID.");
const GLOBAL_ALIAS: Parameter = optional("globalAlias", "string", "The bucket's name.");
const SEARCH: Parameter =
    optional("search", "string", "A name or the start of an ID. It must match exactly one.");
const OFFSET: Parameter = optional("offset", "integer", "The number of entries to skip.");
const LIMIT: Parameter = optional("limit", "integer", "The maximum number of entries.");
const IDS: Parameter = optional("ids", "string", "Return only these buckets: IDs separated by commas.");
const SIZES: Parameter = optional("sizes", "boolean", "Include sizes and quotas.");
const ACCESS: Parameter = optional("access", "boolean", "Include the effective access.");
const SHOW_SECRET: Parameter =
    optional("showSecretKey", "boolean", "Include the secret. Needs the scope `ShowSecretKey`.");
const EVENT_LIMIT: Parameter =
    optional("limit", "integer", "The maximum number of events: 100 by default, at most 1000.");
const BEFORE: Parameter = optional("before", "string", "The `next` of the previous response.");
const RECHECK: Parameter =
    optional("recheck", "boolean", "Make a blocked conversion check now whether it can continue.");
const FORCE_ROLES: Parameter = optional(
    "force",
    "boolean",
    "Apply the layout even if it cannot hold the stored data, or gives new roles to nodes that are down.",
);
const CONSENT: Parameter = optional(
    "consent",
    "string",
    "The owner's signature of this request, which the `hayloft` command adds if locked versions are at stake.",
);
const REPLACE_SECRET: Parameter = optional(
    "replaceSecret",
    "boolean",
    "Give this secret to the existing key of that ID. Needs the scope to show secret keys.",
);
const MEMBER_SALT: Parameter =
    optional("showMemberSalt", "boolean", "Include `memberSalt`, for the configured admin token only.");
const PAST_FOLDER: &[Parameter] = &[
    required("bucket", "The name or ID of a bucket, which may have been deleted."),
    optional("at", "string", "A date or an age. By default, the newest points are read."),
    optional("prefix", "string", "The folder, with its final slash."),
    optional("after", "string", "The `next` of the previous response."),
];
const DELETED: &[Parameter] = &[
    optional(
        "bucket",
        "string",
        "The name or ID of a bucket, which may have been deleted. Without it, the deleted buckets are listed.",
    ),
    optional("prefix", "string", "The folder, with its final slash."),
    optional("since", "string", "A date or an age. Leaves out earlier deletions."),
    optional("after", "string", "The `next` of the previous response."),
];
const TARGET: Parameter = required("name", "The target's name.");
const FORCE: Parameter =
    optional("force", "boolean", "Proceed although buckets use the target. Their deliveries then fail.");
const NODE: Parameter = optional(
    "node",
    "string",
    "A node's ID or its start, a machine or host name, `self` for the nearest node, or `*` (the default) for all.",
);

pub(super) struct Operation {
    pub tag: &'static str,
    pub summary: &'static str,
    pub parameters: &'static [Parameter],
    pub request: Option<SchemaOf>,
    pub is_request_optional: bool,
    pub response: SchemaOf,
}

/// A section of the API reference.
#[derive(Clone, Copy)]
struct Tag(&'static str);

const CLUSTER: Tag = Tag("Cluster");
const MACHINES: Tag = Tag("Machines");
const LAYOUT: Tag = Tag("Layout");
const TOKENS: Tag = Tag("Admin tokens");
const KEYS: Tag = Tag("Access keys");
const BUCKETS: Tag = Tag("Buckets");
const OBJECTS: Tag = Tag("Objects and snapshots");
const NODES: Tag = Tag("Nodes");
const WORKERS: Tag = Tag("Workers");
const BLOCKS: Tag = Tag("Blocks");
const MIGRATION: Tag = Tag("Migration");
const TARGETS: Tag = Tag("Targets and feeds");

impl Tag {
    fn op<Response: JsonSchema>(self, summary: &'static str) -> Operation {
        let (tag, response) = (self.0, SchemaGenerator::subschema_for::<Response>);
        Operation { tag, summary, parameters: &[], request: None, is_request_optional: false, response }
    }

    /// An operation that takes `?node=`, and returns a `Response` for each node.
    fn per_node<Response: JsonSchema>(self, summary: &'static str) -> Operation {
        self.op::<api::PerNode<Response>>(summary).query(&[NODE])
    }
}

impl Operation {
    fn query(self, parameters: &'static [Parameter]) -> Self {
        Self { parameters, ..self }
    }

    fn body<Request: JsonSchema>(self) -> Self {
        Self { request: Some(SchemaGenerator::subschema_for::<Request>), ..self }
    }

    fn optional_body<Request: JsonSchema>(self) -> Self {
        Self { is_request_optional: true, ..self.body::<Request>() }
    }

    #[expect(
        clippy::too_many_lines,
        reason = "one arm per endpoint, so that the compiler finds a missing one"
    )]
    pub(super) fn of(endpoint: Endpoint) -> Self {
        use Endpoint as E;
        match endpoint {
            E::GetClusterStatus => {
                CLUSTER.op::<api::ClusterStatus>("List the storage nodes with their roles and disks")
            }
            E::GetClusterHealth => {
                CLUSTER.op::<api::ClusterHealth>("Get the cluster's health, problems and capacity")
            }
            E::GetClusterStatistics => {
                CLUSTER.op::<api::ClusterStatistics>("Get the totals of stored data and free space")
            }
            E::ConnectClusterNodes => CLUSTER
                .op::<Vec<api::ConnectionResult>>(
                    "Connect to nodes, each given as `HOST:PORT` or `ID@HOST:PORT`",
                )
                .body::<Vec<String>>(),
            E::AcceptWarnings => CLUSTER
                .op::<Vec<api::WarningDetail>>("Accept standing risks or incidents, until they change")
                .body::<api::AcceptWarnings>(),
            E::ForgetClusterNode => CLUSTER
                .op::<api::ForgetClusterNode>("Forget a node that is down and has no role")
                .body::<api::ForgetClusterNode>(),
            E::GetClusterTopology => {
                CLUSTER.op::<api::ClusterTopology>("List the gateways and the round-trip times between zones")
            }
            E::GetClusterTraffic => {
                CLUSTER.op::<api::ClusterTraffic>("Get the requests, errors and latency of the last hour")
            }
            E::ListEvents => CLUSTER
                .op::<api::EventList>("List incidents and administrative changes")
                .query(&[EVENT_LIMIT, BEFORE]),
            E::GetRoster => MACHINES.op::<api::RosterInfo>("List the machines and the open invitations").query(&[MEMBER_SALT]),
            E::ImportRoster => MACHINES
                .op::<api::RosterDelivery>(
                    "Merge a roster that was signed with the recovery key; needs the scope `*`",
                )
                .query(&[CONSENT])
                .body::<api::ImportRoster>(),
            E::CreateInvitation => MACHINES
                .op::<api::CreatedInvitation>(
                    "Create a token with which one machine can join; needs the scope `*`",
                )
                .body::<api::CreateInvitation>(),
            E::RemoveMachine => MACHINES
                .op::<api::RemovedMachine>(
                    "Cut a machine off and stage the removal of its role, or cancel an invitation",
                )
                .body::<api::RemoveMachine>(),
            E::GetReview => MACHINES
                .op::<api::ReviewInfo>("List what a removed gateway could have left behind; needs the scope `*`"),
            E::ConfirmReview => MACHINES
                .op::<api::ReviewInfo>("Confirm items of the review, which resumes them; needs the scope `*`")
                .body::<api::ConfirmReview>(),
            E::GetEncryption => CLUSTER
                .op::<api::EncryptionInfo>(
                    "Get the state of encryption, the progress of a key change, and the rejected rows",
                )
                .query(&[RECHECK]),
            E::GetClusterLayout => {
                LAYOUT.op::<api::ClusterLayout>("Get the newest layout and the staged changes")
            }
            E::GetClusterLayoutHistory => {
                LAYOUT.op::<api::ClusterLayoutHistory>("Get the progress of a layout change")
            }
            E::UpdateClusterLayout => LAYOUT
                .op::<api::ClusterLayout>("Stage changes to the layout")
                .body::<api::UpdateClusterLayout>(),
            E::PreviewClusterLayoutChanges => {
                LAYOUT.op::<api::LayoutPreview>("Compute the layout that the staged changes would give")
            }
            E::ApplyClusterLayout => {
                LAYOUT.op::<api::AppliedLayout>("Apply the staged changes").query(&[FORCE_ROLES]).body::<api::ApplyClusterLayout>()
            }
            E::RevertClusterLayout => LAYOUT.op::<api::ClusterLayout>("Discard the staged changes"),
            E::CancelClusterLayoutChange => LAYOUT
                .op::<api::AppliedLayout>("Abandon a layout change that is still copying, and the queued layouts")
                .body::<api::CancelClusterLayoutChange>(),
            E::ClusterLayoutSkipDeadNodes => LAYOUT
                .op::<api::SkippedDeadNodes>("Continue a layout change without the nodes that are down")
                .query(&[CONSENT])
                .body::<api::SkipDeadNodes>(),
            E::PlanCluster => LAYOUT
                .op::<Plan>(
                    "Estimate the usable space, risk of data loss, downtime and repair time of each scheme",
                )
                .body::<PlanRequest>(),
            E::ListAdminTokens => TOKENS.op::<Vec<api::AdminToken>>("List the admin tokens"),
            E::GetAdminTokenInfo => TOKENS
                .op::<api::AdminToken>("Get an admin token by `id` or `search`")
                .query(&[OPTIONAL_ID, SEARCH]),
            E::GetCurrentAdminTokenInfo => {
                TOKENS.op::<api::AdminToken>("Get the token that authenticated this request")
            }
            E::CreateAdminToken => {
                TOKENS.op::<api::AdminToken>("Create an admin token").body::<api::AdminTokenSettings>()
            }
            E::UpdateAdminToken => TOKENS
                .op::<api::AdminToken>("Change an admin token")
                .query(&[ID])
                .body::<api::AdminTokenSettings>(),
            E::DeleteAdminToken => TOKENS.op::<()>("Delete an admin token").query(&[ID]),
            E::ListKeys => KEYS.op::<Vec<api::KeyListItem>>("List the access keys").query(&[OFFSET, LIMIT]),
            E::ListKeysInfo => KEYS
                .op::<Vec<api::KeyInfo>>("List the access keys with their details")
                .query(&[OFFSET, LIMIT]),
            E::GetKeyInfo => KEYS.op::<api::KeyInfo>("Get an access key by `id` or `search`").query(&[
                OPTIONAL_ID,
                SEARCH,
                SHOW_SECRET,
                ACCESS,
            ]),
            E::CreateKey => KEYS.op::<api::KeyInfo>("Create an access key").body::<api::KeySettings>(),
            E::ImportKey => KEYS
                .op::<api::KeyInfo>("Create an access key with a given ID and secret")
                .query(&[REPLACE_SECRET])
                .body::<api::ImportKey>(),
            E::UpdateKey => {
                KEYS.op::<api::KeyInfo>("Change an access key").query(&[ID]).body::<api::KeySettings>()
            }
            E::DeleteKey => KEYS.op::<()>("Delete an access key").query(&[ID]),
            E::ListKeyTrusts => KEYS
                .op::<Vec<api::KeyTrustInfo>>("List the identities that one key, or any key, trusts")
                .query(&[ACCESS_KEY_ID]),
            E::AddKeyTrust => KEYS
                .op::<api::KeyTrustInfo>("Let an identity act as an access key; also needs the scope `ShowSecretKey`")
                .body::<api::AddKeyTrust>(),
            E::RemoveKeyTrust => KEYS.op::<()>("Remove a trust, and end its sessions").query(&[ID]),
            E::GetActivity => KEYS
                .op::<api::ActivityReport>("Get the use of one key or bucket, or else the last use of all keys")
                .query(&[ACCESS_KEY_ID, OPTIONAL_BUCKET_ID]),
            E::ListBuckets => BUCKETS
                .op::<Vec<api::BucketListItem>>("List the buckets")
                .query(&[OFFSET, LIMIT, IDS, SIZES, ACCESS]),
            E::ListBucketsInfo => BUCKETS
                .op::<Vec<api::BucketInfo>>("List the buckets with their details")
                .query(&[OFFSET, LIMIT]),
            E::GetBucketInfo => BUCKETS
                .op::<api::BucketInfo>("Get a bucket by `id`, `globalAlias` or `search`")
                .query(&[OPTIONAL_ID, GLOBAL_ALIAS, SEARCH, ACCESS]),
            E::CreateBucket => BUCKETS.op::<api::BucketInfo>("Create a bucket").body::<api::CreateBucket>(),
            E::UpdateBucket => BUCKETS
                .op::<api::BucketInfo>("Change a bucket's quotas and settings")
                .query(&[ID])
                .body::<api::UpdateBucket>(),
            E::DeleteBucket => BUCKETS.op::<Option<api::DeletedBucket>>("Delete an empty bucket").query(&[ID]),
            E::AddBucketAlias => {
                BUCKETS.op::<api::BucketInfo>("Add a name to a bucket").body::<api::BucketAlias>()
            }
            E::RemoveBucketAlias => {
                BUCKETS.op::<api::BucketInfo>("Remove a name from a bucket").body::<api::BucketAlias>()
            }
            E::AllowBucketKey => BUCKETS
                .op::<api::BucketInfo>("Grant a key rights on a bucket")
                .body::<api::BucketKeyPermissions>(),
            E::DenyBucketKey => BUCKETS
                .op::<api::BucketInfo>("Revoke a key's rights on a bucket")
                .body::<api::BucketKeyPermissions>(),
            E::CleanupIncompleteUploads => OBJECTS
                .op::<api::CleanedUploads>("Abort old multipart uploads")
                .body::<api::CleanupIncompleteUploads>(),
            E::InspectObject => {
                OBJECTS.op::<api::InspectedObject>("Show how an object is stored").query(&[BUCKET_ID, KEY])
            }
            E::ReadRecoveryPoint => OBJECTS.op::<api::PastFolder>("List a folder as recovery points have it").query(PAST_FOLDER),
            E::ListDeletedObjects => OBJECTS.op::<api::RecentlyDeleted>("List the deleted buckets, or the missing objects of a folder").query(DELETED),
            E::RestoreObjects => OBJECTS
                .op::<api::RestoredObjects>("Restore objects to an earlier point in time")
                .body::<api::RestoreObjects>(),
            E::CreateBucketSnapshot => OBJECTS
                .op::<api::BucketSnapshot>("Take a snapshot of a versioned bucket")
                .body::<api::CreateBucketSnapshot>(),
            E::DeleteBucketSnapshot => {
                OBJECTS.op::<Empty>("Delete a bucket snapshot").body::<api::DeleteBucketSnapshot>()
            }
            E::ScheduleBucketSnapshots => {
                OBJECTS.op::<Empty>("Set a bucket's snapshot schedule").body::<api::ScheduleBucketSnapshots>()
            }
            E::GetNodeInfo => NODES.per_node::<api::NodeInfo>("Get the version, role and disks of nodes"),
            E::GetNodeStatistics => {
                NODES.per_node::<api::NodeUsage>("Get the disk usage and resync queue of nodes")
            }
            E::LaunchRepairOperation => NODES
                .per_node::<()>("Start a repair, a scrub or a verification")
                .query(&[NODE, CONSENT])
                .body::<api::LaunchRepairOperation>(),
            E::GetMetadataTrustPreview => {
                NODES.per_node::<api::MetadataTrustPreview>("Show what the repair `trustLost` would lose")
            }
            E::GetVerification => {
                NODES.per_node::<api::Verification>("Get the findings of the latest verification")
            }
            E::AcceptDisk => NODES.per_node::<()>("Use a new disk in place of a failed one").body::<api::AcceptDisk>(),
            E::CreateMetadataSnapshot => {
                NODES.per_node::<api::Snapshot>("Take a snapshot of the nodes' metadata")
            }
            E::ListRecoveryPoints => NODES.per_node::<api::NodeRecoveryPoints>("List the nodes' recovery points"),
            E::EnableRecoveryPoints => NODES.per_node::<()>("Turn daily recovery points on"),
            E::CreateRecoveryPoint => NODES.per_node::<api::RecoveryPointInfo>("Take an extra recovery point"),
            E::ReleaseRecoveryPoints => NODES.per_node::<api::ReleasedRecoveryPoints>("Release recovery points by a signed order").body::<api::ReleaseRecoveryPoints>(),
            E::ListWorkers => WORKERS
                .op::<api::WorkerList>("List the background workers")
                .query(&[NODE])
                .optional_body::<api::ListWorkersRequest>(),
            E::GetWorkerInfo => {
                WORKERS.per_node::<api::Worker>("Get one background worker").body::<api::GetWorkerInfo>()
            }
            E::GetWorkerVariable => WORKERS
                .per_node::<Strings>("Get worker variables, as a map of names to values")
                .optional_body::<api::GetWorkerVariable>(),
            E::SetWorkerVariable => WORKERS
                .per_node::<Strings>("Set a worker variable. Nodes return `variable` and `value`")
                .body::<api::SetWorkerVariable>(),
            E::ListBlockErrors => {
                BLOCKS.per_node::<Vec<api::BlockError>>("List the blocks that could not be fetched")
            }
            E::GetBlockInfo => BLOCKS
                .per_node::<api::BlockDetails>("Get a block's location and the object versions that use it")
                .body::<api::GetBlockInfo>(),
            E::RetryBlockResync => {
                BLOCKS.per_node::<api::Retried>("Retry fetching blocks now").body::<api::RetryBlockResync>()
            }
            E::PurgeBlocks => BLOCKS
                .op::<api::PurgedBlocks>(
                    "Permanently delete every object version that uses one of these blocks, unless one of the blocks can be read. Versions under a lock or snapshot are kept, and their loss is acknowledged",
                )
                .query(&[NODE, CONSENT])
                .body::<Vec<Hash>>(),
            E::GetBucketOrigin => {
                MIGRATION.op::<api::BucketOrigin>("Get the progress of a bucket's migration").query(&[ID])
            }
            E::SetBucketOrigin => MIGRATION
                .op::<api::BucketOrigin>("Start migrating a bucket from another store")
                .body::<api::SetBucketOrigin>(),
            E::VerifyBucketOrigin => MIGRATION
                .op::<api::Comparison>("Compare a bucket with its origin")
                .body::<api::VerifyBucketOrigin>(),
            E::RemoveBucketOrigin => MIGRATION
                .op::<api::BucketOrigin>("End a bucket's migration")
                .body::<api::RemoveBucketOrigin>(),
            E::ExportObjects => MIGRATION
                .op::<api::ExportedObjects>("Copy a bucket's objects to another store")
                .body::<api::ExportObjects>(),
            E::VerifyReplica => TARGETS
                .op::<api::ReplicaComparison>("Compare a bucket with its replica")
                .body::<api::VerifyReplica>(),
            E::RepairObject => TARGETS
                .op::<api::RepairedObject>("Fetch a lost object from the bucket's replica")
                .query(&[CONSENT])
                .body::<api::RepairObject>(),
            E::ListTargets => TARGETS.op::<Vec<api::TargetInfo>>("List the targets"),
            E::GetTargetInfo => TARGETS.op::<api::TargetInfo>("Get a target").query(&[TARGET]),
            E::CreateTarget => TARGETS
                .op::<api::TargetInfo>(
                    "Add a webhook or an S3 store; use by buckets needs the scope `ExportObjects`, and alerts `GetClusterHealth`",
                )
                .query(&[TARGET])
                .body::<api::TargetSettings>(),
            E::UpdateTarget => TARGETS
                .op::<api::TargetInfo>(
                    "Change a target; needs the further scopes that creating the result would need",
                )
                .query(&[TARGET, FORCE])
                .body::<api::TargetSettings>(),
            E::DeleteTarget => {
                TARGETS.op::<()>("Delete a target that no bucket uses").query(&[TARGET, FORCE])
            }
            E::TestTarget => TARGETS
                .op::<api::TargetTest>("Send a test message to a webhook, or check access to an S3 store")
                .query(&[TARGET])
                .optional_body::<api::TestTarget>(),
            E::ListBucketFeeds => TARGETS.op::<Vec<api::BucketFeed>>(
                "List the buckets that have notifications or replication, with their backlogs",
            ),
            E::GetBucketFeed => TARGETS
                .op::<api::BucketFeed>("Get the subscribers and limits of a bucket's change feed")
                .query(&[ID]),
            E::UpdateBucketFeed => TARGETS
                .op::<api::BucketFeed>("Set the limits of a bucket's change feed")
                .query(&[ID])
                .body::<api::UpdateBucketFeed>(),
            E::SkipFeedEvents => TARGETS
                .op::<api::SkippedEvents>("Drop notifications that a webhook does not accept")
                .body::<api::SkipFeedEvents>(),
        }
    }
}
