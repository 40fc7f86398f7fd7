//! The parameters, request and response of every endpoint. `loadtest/clients/test_openapi.py` checks them against a gateway.

use crate::admin::{self as api, Endpoint};
use hayloft_common::hash::Hash;
use hayloft_common::plan::{Plan, PlanRequest};
use schemars::schema::Schema;
use schemars::{JsonSchema, SchemaGenerator};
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

impl Operation {
    fn new<Response: JsonSchema>(tag: &'static str, summary: &'static str) -> Self {
        let response = SchemaGenerator::subschema_for::<Response>;
        Self { tag, summary, parameters: &[], request: None, is_request_optional: false, response }
    }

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
            E::GetClusterStatus => Self::new::<api::ClusterStatus>(
                "Cluster",
                "List the storage nodes with their roles and disks",
            ),
            E::GetClusterHealth => {
                Self::new::<api::ClusterHealth>("Cluster", "Get the cluster's health, problems and capacity")
            }
            E::GetClusterStatistics => {
                Self::new::<api::ClusterStatistics>("Cluster", "Get the totals of stored data and free space")
            }
            E::ConnectClusterNodes => Self::new::<Vec<api::ConnectionResult>>(
                "Cluster",
                "Connect to nodes, each given as `HOST:PORT` or `ID@HOST:PORT`",
            )
            .body::<Vec<String>>(),
            E::ForgetClusterNode => {
                Self::new::<api::ForgetClusterNode>("Cluster", "Forget a node that is down and has no role")
                    .body::<api::ForgetClusterNode>()
            }
            E::GetClusterTopology => Self::new::<api::ClusterTopology>(
                "Cluster",
                "List the gateways and the round-trip times between zones",
            ),
            E::GetClusterTraffic => Self::new::<api::ClusterTraffic>(
                "Cluster",
                "Get the requests, errors and latency of the last hour",
            ),
            E::ListEvents => {
                Self::new::<api::EventList>("Cluster", "List incidents and administrative changes")
                    .query(&[EVENT_LIMIT, BEFORE])
            }
            E::GetRoster => {
                Self::new::<api::RosterInfo>("Machines", "List the machines and the open invitations")
            }
            E::ImportRoster => Self::new::<api::RosterDelivery>(
                "Machines",
                "Merge a roster that was signed with the recovery key; needs the scope `*`",
            )
            .body::<api::ImportRoster>(),
            E::CreateInvitation => Self::new::<api::CreatedInvitation>(
                "Machines",
                "Create a token with which one machine can join; needs the scope `*`",
            )
            .body::<api::CreateInvitation>(),
            E::RemoveMachine => Self::new::<api::RemovedMachine>(
                "Machines",
                "Cut a machine off and stage the removal of its role, or cancel an invitation",
            )
            .body::<api::RemoveMachine>(),
            E::GetEncryption => Self::new::<api::EncryptionInfo>(
                "Cluster",
                "Get the state of encryption, the progress of a key change, and the rejected rows",
            )
            .query(&[RECHECK]),
            E::GetClusterLayout => {
                Self::new::<api::ClusterLayout>("Layout", "Get the newest layout and the staged changes")
            }
            E::GetClusterLayoutHistory => {
                Self::new::<api::ClusterLayoutHistory>("Layout", "Get the progress of a layout change")
            }
            E::UpdateClusterLayout => {
                Self::new::<api::ClusterLayout>("Layout", "Stage changes to the layout")
                    .body::<api::UpdateClusterLayout>()
            }
            E::PreviewClusterLayoutChanges => Self::new::<api::LayoutPreview>(
                "Layout",
                "Compute the layout that the staged changes would give",
            ),
            E::ApplyClusterLayout => Self::new::<api::AppliedLayout>("Layout", "Apply the staged changes")
                .body::<api::ApplyClusterLayout>(),
            E::RevertClusterLayout => Self::new::<api::ClusterLayout>("Layout", "Discard the staged changes"),
            E::ClusterLayoutSkipDeadNodes => Self::new::<api::SkippedDeadNodes>(
                "Layout",
                "Continue a layout change without the nodes that are down",
            )
            .body::<api::SkipDeadNodes>(),
            E::PlanCluster => Self::new::<Plan>(
                "Layout",
                "Estimate the usable space, risk of data loss, downtime and repair time of each scheme",
            )
            .body::<PlanRequest>(),
            E::ListAdminTokens => Self::new::<Vec<api::AdminToken>>("Admin tokens", "List the admin tokens"),
            E::GetAdminTokenInfo => {
                Self::new::<api::AdminToken>("Admin tokens", "Get an admin token by `id` or `search`")
                    .query(&[OPTIONAL_ID, SEARCH])
            }
            E::GetCurrentAdminTokenInfo => {
                Self::new::<api::AdminToken>("Admin tokens", "Get the token that authenticated this request")
            }
            E::CreateAdminToken => Self::new::<api::AdminToken>("Admin tokens", "Create an admin token")
                .body::<api::AdminTokenSettings>(),
            E::UpdateAdminToken => Self::new::<api::AdminToken>("Admin tokens", "Change an admin token")
                .query(&[ID])
                .body::<api::AdminTokenSettings>(),
            E::DeleteAdminToken => Self::new::<()>("Admin tokens", "Delete an admin token").query(&[ID]),
            E::ListKeys => Self::new::<Vec<api::KeyListItem>>("Access keys", "List the access keys")
                .query(&[OFFSET, LIMIT]),
            E::ListKeysInfo => {
                Self::new::<Vec<api::KeyInfo>>("Access keys", "List the access keys with their details")
                    .query(&[OFFSET, LIMIT])
            }
            E::GetKeyInfo => {
                Self::new::<api::KeyInfo>("Access keys", "Get an access key by `id` or `search`").query(&[
                    OPTIONAL_ID,
                    SEARCH,
                    SHOW_SECRET,
                    ACCESS,
                ])
            }
            E::CreateKey => {
                Self::new::<api::KeyInfo>("Access keys", "Create an access key").body::<api::KeySettings>()
            }
            E::ImportKey => {
                Self::new::<api::KeyInfo>("Access keys", "Create an access key with a given ID and secret")
                    .body::<api::ImportKey>()
            }
            E::UpdateKey => Self::new::<api::KeyInfo>("Access keys", "Change an access key")
                .query(&[ID])
                .body::<api::KeySettings>(),
            E::DeleteKey => Self::new::<()>("Access keys", "Delete an access key").query(&[ID]),
            E::ListBuckets => Self::new::<Vec<api::BucketListItem>>("Buckets", "List the buckets")
                .query(&[OFFSET, LIMIT, IDS, SIZES, ACCESS]),
            E::ListBucketsInfo => {
                Self::new::<Vec<api::BucketInfo>>("Buckets", "List the buckets with their details")
                    .query(&[OFFSET, LIMIT])
            }
            E::GetBucketInfo => {
                Self::new::<api::BucketInfo>("Buckets", "Get a bucket by `id`, `globalAlias` or `search`")
                    .query(&[OPTIONAL_ID, GLOBAL_ALIAS, SEARCH, ACCESS])
            }
            E::CreateBucket => {
                Self::new::<api::BucketInfo>("Buckets", "Create a bucket").body::<api::CreateBucket>()
            }
            E::UpdateBucket => {
                Self::new::<api::BucketInfo>("Buckets", "Change a bucket's quotas and settings")
                    .query(&[ID])
                    .body::<api::UpdateBucket>()
            }
            E::DeleteBucket => Self::new::<()>("Buckets", "Delete an empty bucket").query(&[ID]),
            E::AddBucketAlias => {
                Self::new::<api::BucketInfo>("Buckets", "Add a name to a bucket").body::<api::BucketAlias>()
            }
            E::RemoveBucketAlias => Self::new::<api::BucketInfo>("Buckets", "Remove a name from a bucket")
                .body::<api::BucketAlias>(),
            E::AllowBucketKey => Self::new::<api::BucketInfo>("Buckets", "Grant a key rights on a bucket")
                .body::<api::BucketKeyPermissions>(),
            E::DenyBucketKey => Self::new::<api::BucketInfo>("Buckets", "Revoke a key's rights on a bucket")
                .body::<api::BucketKeyPermissions>(),
            E::CleanupIncompleteUploads => {
                Self::new::<api::CleanedUploads>("Objects and snapshots", "Abort old multipart uploads")
                    .body::<api::CleanupIncompleteUploads>()
            }
            E::InspectObject => {
                Self::new::<api::InspectedObject>("Objects and snapshots", "Show how an object is stored")
                    .query(&[BUCKET_ID, KEY])
            }
            E::RestoreObjects => Self::new::<api::RestoredObjects>(
                "Objects and snapshots",
                "Restore objects to an earlier point in time",
            )
            .body::<api::RestoreObjects>(),
            E::CreateBucketSnapshot => Self::new::<api::BucketSnapshot>(
                "Objects and snapshots",
                "Take a snapshot of a versioned bucket",
            )
            .body::<api::CreateBucketSnapshot>(),
            E::DeleteBucketSnapshot => {
                Self::new::<Empty>("Objects and snapshots", "Delete a bucket snapshot")
                    .body::<api::DeleteBucketSnapshot>()
            }
            E::ScheduleBucketSnapshots => {
                Self::new::<Empty>("Objects and snapshots", "Set a bucket's snapshot schedule")
                    .body::<api::ScheduleBucketSnapshots>()
            }
            E::GetNodeInfo => {
                Self::new::<api::PerNode<api::NodeInfo>>("Nodes", "Get the version, role and disks of nodes")
                    .query(&[NODE])
            }
            E::GetNodeStatistics => Self::new::<api::PerNode<api::NodeUsage>>(
                "Nodes",
                "Get the disk usage and resync queue of nodes",
            )
            .query(&[NODE]),
            E::LaunchRepairOperation => {
                Self::new::<api::PerNode<()>>("Nodes", "Start a repair, a scrub or a verification")
                    .query(&[NODE])
                    .body::<api::LaunchRepairOperation>()
            }
            E::GetMetadataTrustPreview => Self::new::<api::PerNode<api::MetadataTrustPreview>>(
                "Nodes",
                "Show what the repair `trustLost` would lose",
            )
            .query(&[NODE]),
            E::GetVerification => Self::new::<api::PerNode<api::Verification>>(
                "Nodes",
                "Get the findings of the latest verification",
            )
            .query(&[NODE]),
            E::CreateMetadataSnapshot => {
                Self::new::<api::PerNode<api::Snapshot>>("Nodes", "Take a snapshot of the nodes' metadata")
                    .query(&[NODE])
            }
            E::ListWorkers => {
                Self::new::<api::WorkerList>("Workers", "List the background workers")
                    .query(&[NODE])
                    .optional_body::<api::ListWorkersRequest>()
            }
            E::GetWorkerInfo => {
                Self::new::<api::PerNode<api::Worker>>("Workers", "Get one background worker")
                    .query(&[NODE])
                    .body::<api::GetWorkerInfo>()
            }
            E::GetWorkerVariable => Self::new::<api::PerNode<Strings>>(
                "Workers",
                "Get worker variables, as a map of names to values",
            )
            .query(&[NODE])
            .optional_body::<api::GetWorkerVariable>(),
            E::SetWorkerVariable => Self::new::<api::PerNode<Strings>>(
                "Workers",
                "Set a worker variable. Nodes return `variable` and `value`",
            )
            .query(&[NODE])
            .body::<api::SetWorkerVariable>(),
            E::ListBlockErrors => Self::new::<api::PerNode<Vec<api::BlockError>>>(
                "Blocks",
                "List the blocks that could not be fetched",
            )
            .query(&[NODE]),
            E::GetBlockInfo => Self::new::<api::PerNode<api::BlockDetails>>(
                "Blocks",
                "Get a block's location and the object versions that use it",
            )
            .query(&[NODE])
            .body::<api::GetBlockInfo>(),
            E::RetryBlockResync => {
                Self::new::<api::PerNode<api::Retried>>("Blocks", "Retry fetching blocks now")
                    .query(&[NODE])
                    .body::<api::RetryBlockResync>()
            }
            E::PurgeBlocks => Self::new::<api::PurgedBlocks>(
                "Blocks",
                "Permanently delete every object version that uses one of these blocks, unless one of the blocks can be read. Versions under a lock or snapshot are kept, and their loss is acknowledged",
            )
            .query(&[NODE])
            .body::<Vec<Hash>>(),
            E::GetBucketOrigin => {
                Self::new::<api::BucketOrigin>("Migration", "Get the progress of a bucket's migration")
                    .query(&[ID])
            }
            E::SetBucketOrigin => {
                Self::new::<api::BucketOrigin>("Migration", "Start migrating a bucket from another store")
                    .body::<api::SetBucketOrigin>()
            }
            E::VerifyBucketOrigin => {
                Self::new::<api::Comparison>("Migration", "Compare a bucket with its origin")
                    .body::<api::VerifyBucketOrigin>()
            }
            E::RemoveBucketOrigin => Self::new::<api::BucketOrigin>("Migration", "End a bucket's migration")
                .body::<api::RemoveBucketOrigin>(),
            E::ExportObjects => {
                Self::new::<api::ExportedObjects>("Migration", "Copy a bucket's objects to another store")
                    .body::<api::ExportObjects>()
            }
            E::VerifyReplica => Self::new::<api::ReplicaComparison>("Targets and feeds", "Compare a bucket with its replica")
                .body::<api::VerifyReplica>(),
            E::RepairObject => Self::new::<api::RepairedObject>("Targets and feeds", "Fetch a lost object from the bucket's replica")
                .body::<api::RepairObject>(),
            E::ListTargets => Self::new::<Vec<api::TargetInfo>>("Targets and feeds", "List the targets"),
            E::GetTargetInfo => {
                Self::new::<api::TargetInfo>("Targets and feeds", "Get a target").query(&[TARGET])
            }
            E::CreateTarget => Self::new::<api::TargetInfo>(
                "Targets and feeds",
                "Add a webhook or an S3 store; use by buckets needs the scope `ExportObjects`, and alerts `GetClusterHealth`",
            )
            .query(&[TARGET])
            .body::<api::TargetSettings>(),
            E::UpdateTarget => Self::new::<api::TargetInfo>(
                "Targets and feeds",
                "Change a target; needs the further scopes that creating the result would need",
            )
            .query(&[TARGET, FORCE])
            .body::<api::TargetSettings>(),
            E::DeleteTarget => Self::new::<()>("Targets and feeds", "Delete a target that no bucket uses")
                .query(&[TARGET, FORCE]),
            E::TestTarget => Self::new::<api::TargetTest>(
                "Targets and feeds",
                "Send a test message to a webhook, or check access to an S3 store",
            )
            .query(&[TARGET])
            .optional_body::<api::TestTarget>(),
            E::ListBucketFeeds => Self::new::<Vec<api::BucketFeed>>(
                "Targets and feeds",
                "List the buckets that have notifications or replication, with their backlogs",
            ),
            E::GetBucketFeed => Self::new::<api::BucketFeed>(
                "Targets and feeds",
                "Get the subscribers and limits of a bucket's change feed",
            )
            .query(&[ID]),
            E::UpdateBucketFeed => {
                Self::new::<api::BucketFeed>("Targets and feeds", "Set the limits of a bucket's change feed")
                    .query(&[ID])
                    .body::<api::UpdateBucketFeed>()
            }
            E::SkipFeedEvents => Self::new::<api::SkippedEvents>(
                "Targets and feeds",
                "Drop notifications that a webhook does not accept",
            )
            .body::<api::SkipFeedEvents>(),
        }
    }
}
