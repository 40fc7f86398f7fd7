//! The storage node's RPC service: dispatches each message to its handler.
//!
//! This is the layer above the node and its workers. Messages with `CHECKS_EPOCH` are refused unless they carry this node's layout epoch. Each
//! handler checks for itself whether the node serves the partition. Both checks are in `node::Control`.

mod activity;
mod block;
mod bridge;
mod cas;
mod collect;
mod confirm;
mod feed;
mod flow;
mod foreign_dials;
mod invalidation;
mod k2v;
mod membership;
mod operate;
mod point;
mod recovery;
mod repair_row;
mod reseal;
mod rollback_gate;
mod roster;
mod shares;
mod single_block;
mod stale;
mod sync;
mod table;
mod undecided;

use crate::leases::Leases;
use crate::limits::{MAX_RELAY_BYTES, MAX_WATCHERS};
use crate::node::Node;
use crate::workers::Background;
use async_trait::async_trait;
use bytes::Bytes;
use foreign_dials::ForeignDials;
use hayloft_common::id::NodeId;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::block::{GetBlock, PutBlock};
use hayloft_proto_rpc::message::{self, Head, Message};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_proto_rpc::transport::bridge::Bridge;
use hayloft_proto_rpc::transport::handshake::hello::Role;
use hayloft_proto_rpc::transport::join::Registrar;
use hayloft_proto_rpc::transport::server::{Connection, Handler, Incoming};
use hayloft_proto_rpc::transport::trace;
use rollback_gate::RollbackGate;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;
use tracing::Instrument as _;

/// Handles all RPCs to a storage node.
pub struct Service {
    node: Arc<Node>,
    background: Arc<Background>,
    /// The memory budget, in bytes, for blocks that are being relayed to other nodes.
    relay_budget: Arc<Semaphore>,
    /// Held while a corrupt row is being replaced.
    repairing_row: Arc<Semaphore>,
    watch_slots: Semaphore,
    /// Identifies the log of invalidations, which lasts only as long as the process.
    invalidation_log: OnceLock<u64>,
    leases: Leases,
    rollback_gate: Arc<RollbackGate>,
    foreign_dials: ForeignDials,
}

/// A request and the layout epoch at which it was admitted. Its writes must commit at that epoch.
struct Request<M> {
    epoch: u64,
    peer: NodeId,
    /// The version of the protocol on the peer's connection.
    protocol: u16,
    message: M,
    body: Body,
    /// The time remaining until the call's deadline.
    time_left: Duration,
    /// The caller accepts a hash in place of the reply's rows.
    may_confirm: bool,
}

/// The encoded reply and its body.
type HandlerResult = Result<(Bytes, Body), RpcError>;

/// Declares the handler of each message.
macro_rules! handlers {
    ($($module:ident { $($message:ident => $function:ident,)* })*) => {
        impl Service {
            async fn dispatch(&self, mut call: Incoming) -> HandlerResult {
                if checks_epoch(call.method) && let Some(epoch) = message::request_epoch(&call.head) {
                    call.deadline = call.deadline.saturating_sub(self.node.control.await_epoch(epoch).await);
                }
                // Each handler's future is boxed separately. Otherwise every call would move a future as large as the largest one.
                let response: futures::future::BoxFuture<'_, HandlerResult> = match call.method {
                    $($(message::$module::$message::METHOD => Box::pin(self.$function(self.admit(call)?)),)*)*
                    other => {
                        return Err(RpcError::remote(RemoteCode::Unsupported, format!("unknown message type {other}")));
                    }
                };
                response.await
            }
        }

        fn checks_epoch(method: u16) -> bool {
            match method {
                $($(message::$module::$message::METHOD => message::$module::$message::CHECKS_EPOCH,)*)*
                _ => false,
            }
        }

        /// A message's name, for spans.
        fn name_of(method: u16) -> &'static str {
            match method {
                $($(message::$module::$message::METHOD => message::$module::$message::NAME,)*)*
                _ => "unknown",
            }
        }
    };
}

handlers! {
    activity {
        RecordActivity => record_activity,
        ReadActivity => read_activity,
    }
    table {
        WriteRows => write_rows,
        CheckSpace => check_space,
        CountKeys => count_keys,
        ReadRow => read_row,
        ReadRange => read_range,
        ReadFolders => read_folders,
        ListKeys => list_keys,
        ReadCounters => read_counters,
        CountLocked => count_locked,
    }
    stale {
        ReadStaleRow => read_stale_row,
        ReadStaleRange => read_stale_range,
        ListStaleKeys => list_stale_keys,
    }
    cas {
        PrepareRow => prepare_row,
        AcceptRow => accept_row,
        ReleasePromises => release_promises,
        MarkDecided => mark_decided,
        ReadPromises => read_promises,
    }
    feed {
        ReadEvents => read_events,
        CountEvents => count_events,
        AwaitChange => await_change,
        UseLease => use_lease,
    }
    invalidation {
        AwaitInvalidations => await_invalidations,
    }
    k2v {
        ReadK2vItems => read_k2v_items,
        ReadK2vRange => read_k2v_range,
        ReadK2vItemsWithin => read_k2v_items_within,
        ReadK2vRangeWithin => read_k2v_range_within,
        ReadK2vIndex => read_k2v_index,
        ReadK2vTotals => read_k2v_totals,
        WatchK2v => watch_k2v,
        PollK2v => poll_k2v,
    }
    block {
        PutBlock => put_block,
        PutWhole => put_single_block_object,
        PassBlock => put_and_relay_block,
        AwaitBlock => await_block,
        WriteAfterBlock => write_after_block,
        ReferBlocks => refer_blocks,
        FindBlock => find_block,
        GetBlock => get_block,
        GetSlice => get_slice,
        ReportBlock => report_block,
        ShowShares => show_shares,
    }
    sync {
        HaveBlocks => have_blocks,
        ReadAhead => read_ahead,
        ReadTotals => read_totals,
        ReadLeaves => read_leaves,
        SyncRows => sync_rows,
        SumReferences => sum_references,
        HoldTombstones => confirm_tombstones,
        CollectTombstones => collect_tombstones,
        ExchangeRounds => exchange_rounds,
        ReadIncomplete => read_incomplete,
        WorkDone => work_done,
        ReadHeads => read_heads,
        ReadRenewals => read_renewals,
        AreQueued => are_queued,
    }
    completeness {
        ReadCompleteness => read_completeness,
    }
    reseal {
        ScanRows => scan_rows,
    }
    operate {
        ListWorkers => list_workers,
        ReadVariables => variables,
        SetVariable => set_variable,
        LaunchRepair => launch_repair,
        ListBlockErrors => list_block_errors,
        ReadBlockInfo => block_info,
        RetryBlocks => retry_blocks,
        AcceptDisk => accept_disk,
        SyncCompliance => sync_compliance,
        TakeSnapshot => take_snapshot,
        ReadFindings => findings,
    }
    point {
        ReadPointCoverage => read_point_coverage,
        ReadPointRow => read_point_row,
        ReadPointRange => read_point_range,
        ListPointKeys => list_point_keys,
        ReadPointK2vIndex => read_point_k2v_index,
        GetRetainedBlock => get_retained_block,
        EnsurePoint => ensure_point,
        FindDeleted => find_deleted,
    }
    recovery {
        ReadRecovery => read_recovery,
        EnablePoints => enable_points,
        TakePoint => take_point,
        ReleasePoints => release_points,
    }
    membership {
        Exchange => exchange,
        StageChanges => stage_changes,
        ReadLayout => read_layout,
        MergeRoster => merge_roster,
        PrepareLayout => prepare_layout,
        AcceptLayout => accept_layout,
        LearnLayout => learn_layout,
        ReadInventory => inventory,
        ReadStatus => status,
        ReadReport => report,
        ReadBandwidth => bandwidth,
        AnnounceGateway => announce_gateway,
        DeregisterGateway => deregister_gateway,
        ListGateways => list_gateways,
        SyncRoster => sync_roster,
    }
    flow {
        ReportUsage => report_usage,
    }
    bridge {
        AwaitCallers => await_callers,
        OpenBridge => open_bridge,
        Punch => punch,
        ListDirectPeers => list_direct_peers,
    }
}

impl Service {
    pub fn new(background: Arc<Background>) -> Self {
        Self {
            node: background.node.clone(),
            background,
            relay_budget: Arc::new(Semaphore::new(MAX_RELAY_BYTES)),
            repairing_row: Arc::new(Semaphore::new(1)),
            watch_slots: Semaphore::new(MAX_WATCHERS),
            invalidation_log: OnceLock::new(),
            leases: Leases::default(),
            rollback_gate: RollbackGate::new(),
            foreign_dials: ForeignDials::default(),
        }
    }

    /// Decodes a request, checks its epoch if the message type requires that, and checks that the peer may send it.
    fn admit<M: Message>(&self, call: Incoming) -> Result<Request<M>, RpcError> {
        let Head { epoch, message } = message::decode_request::<M>(&call.head)?;
        if M::CHECKS_EPOCH {
            self.node.control.check_epoch(epoch)?;
            if call.peer_role == Role::Gateway {
                self.node.control.check_not_abandoned(epoch)?;
            }
        }
        // After the epoch check, so that the sender is authorized under a layout on which both sides agree.
        self.authorize(call.peer, M::SENDERS, M::NAME)?;
        if M::CHECKS_EPOCH {
            // Anti-entropy between nodes runs continuously and no client waits for it, so it does not count as client activity.
            let is_for_client = call.peer_role == Role::Gateway || M::METHOD == PutBlock::METHOD;
            let now = self.node.env.now();
            if is_for_client {
                self.node.last_client_use.record(now);
            }
            if is_for_client || M::METHOD == GetBlock::METHOD {
                self.node.last_data_request.record(now);
            }
        }
        Ok(Request {
            epoch,
            peer: call.peer,
            protocol: call.protocol,
            message,
            body: call.body,
            time_left: call.deadline,
            may_confirm: message::confirmation::is_permitted(&call.head),
        })
    }
}

/// Rejects a request with more than `max` items. `what` names the items in the error message.
fn check_at_most(count: usize, max: usize, what: &str) -> Result<(), RpcError> {
    if count <= max { Ok(()) } else { Err(RpcError::bad_request(format!("more than {max} {what}"))) }
}

/// Answers with an encoded reply and no body.
#[expect(clippy::unnecessary_wraps, reason = "matches the return type of the handlers")]
fn reply<T: serde::Serialize>(value: &T) -> HandlerResult {
    Ok((message::encode(value), Body::empty()))
}

#[async_trait]
impl Handler for Service {
    async fn handle(&self, call: Incoming) -> HandlerResult {
        let span = tracing::debug_span!("serve", message = name_of(call.method), peer = %call.peer.short(), otel.name = name_of(call.method));
        if let Some(context) = &call.trace {
            trace::set_parent(&span, context);
        }
        self.rollback_gate.wait_for_check(call.peer, call.method).await;
        self.dispatch(call).instrument(span).await.map_err(|error| self.with_full_disk_remedy(error))
    }

    fn connected(&self, connection: &Connection<'_>) {
        let Connection { number, peer, peer_role, protocol, from } = *connection;
        if peer_role == Role::Gateway {
            self.node.control.cluster.releases().gateway_connected(number, peer, protocol, from);
            self.rollback_gate.gateway_connected(&self.node, peer);
        }
    }

    fn disconnected(&self, number: u64) {
        self.node.control.cluster.releases().disconnected(number);
    }

    fn refused_foreign_member(&self) {
        self.foreign_dials.record(self.node.env.now());
    }

    fn bridge(&self) -> Option<&Bridge> {
        Some(self.node.control.cluster.pool().bridge())
    }

    fn registrar(&self) -> Option<&dyn Registrar> {
        Some(self)
    }
}
