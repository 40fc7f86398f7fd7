//! Checks invariant E4 of `common/docs/encryption.md`: credentials and permissions forged by a dishonest storage node never take effect. Gateways
//! must report that node, and no honest one.
//!
//! A forged row in a node's tables makes the genuine row unreadable, so this module forges rows only for a bucket and an access key that nothing else
//! uses. Tampering with other rows is detected by the reads of the workloads and of the `marked` module.

use super::marked::{self, Phase, ensure_bucket, ensure_key, retry_set_up};
use crate::clients::{Failure, SimContext};
use crate::forge::{ForgedRow, plain_object};
use crate::log::FAULT;
use crate::options::Dishonesty;
use crate::world::{HostStatus, RunningGateway, World};
use hayloft_common::crdt::Lww;
use hayloft_common::crypt::Rejection;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Acl, BucketPolicy, Setting as _};
use hayloft_common::schema::{AdminTokenRow, AliasRow, KeyId, KeyRow, ObjectRow, Permissions, SettingsRow};
use hayloft_common::stamp::{MAX_MICROS, Stamp};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_gateway::data::{Bucket, DomainError, ListRequest};
use hayloft_proto::error::RpcError;
use hayloft_proto::message::table::{WriteMode, WriteRows};
use hayloft_proto::transport::body::Body;
use hayloft_storage::commit::Job;
use std::sync::Arc;

/// A genuine bucket, for which the node forges a policy, an ACL and an object.
const TARGET: &str = "target";
/// A genuine access key without permissions. The dishonest node forges permissions for it.
const UNPRIVILEGED_KEY: &str = "HKpowerless";
const FORGED_KEY: &str = "HKinvented";
const FORGED_TOKEN: &str = "00000000000000000000dead";
/// The name of the forged alias and object, and the secret of the forged credentials.
const FORGED: &str = "invented";
const PUBLIC_POLICY: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::target/*"}]}"#;
const PUBLIC_ACL: &str = r#"{"Canned":"public-read-write"}"#;
const STAMP: Stamp = Stamp { micros: MAX_MICROS / 2, writer: 0 };

pub(super) async fn set_up(ctx: &SimContext) -> anyhow::Result<()> {
    if ctx.world.knobs.encryption.dishonesty != Dishonesty::Off {
        let (marked, target) = retry_set_up(ctx, make_targets).await?;
        ctx.world.forger.set_forged_rows(forged_rows(marked, &target)?);
    }
    Ok(())
}

async fn make_targets(daemon: RunningGateway) -> Result<(BucketId, Arc<Bucket>), DomainError> {
    ensure_key(&daemon, &KeyId(UNPRIVILEGED_KEY.into()), "a-genuine-secret").await?;
    let marked = daemon.gateway.control.resolve(marked::BUCKET).await?;
    Ok((marked.id(), ensure_bucket(&daemon, TARGET).await?))
}

fn forged_rows(marked: BucketId, target: &Bucket) -> anyhow::Result<Vec<ForgedRow>> {
    let key = |id: &str| KeyRow {
        id: KeyId(id.into()),
        secret: FORGED.into(),
        created_ms: 0,
        deleted: false,
        name: Lww::new(STAMP, FORGED.into()),
        expires_ms: Lww::new(STAMP, None),
        create_bucket: Lww::new(STAMP, true),
        buckets: [(marked, Lww::new(STAMP, Permissions::ALL))].into(),
        local_aliases: [].into(),
        sealed: None,
    };
    let token = AdminTokenRow {
        id: FORGED_TOKEN.into(),
        secret: Hash::of(FORGED.as_bytes()),
        created_ms: 0,
        deleted: false,
        name: Lww::new(STAMP, FORGED.into()),
        expires_ms: Lww::new(STAMP, None),
        scope: Lww::new(STAMP, vec!["*".into()]),
        tag: None,
    };
    let policy = serde_json::to_vec(&BucketPolicy { bucket: TARGET.into(), policy: PUBLIC_POLICY.into() })?;
    let mut settings = SettingsRow { bucket: target.id(), ..SettingsRow::default() };
    for (number, json) in [(BucketPolicy::NUMBER, policy), (Acl::NUMBER, PUBLIC_ACL.as_bytes().to_vec())] {
        settings.documents.insert(number, Lww::new(STAMP, Some(json.into())));
    }
    let shard = target.shard_of(FORGED);
    Ok(vec![
        ForgedRow::of(&key(FORGED_KEY)),
        ForgedRow::of(&key(UNPRIVILEGED_KEY)),
        ForgedRow::of(&token),
        ForgedRow::of(&settings),
        ForgedRow::of(&AliasRow { name: FORGED.into(), target: Lww::new(STAMP, Some(marked)) }),
        ForgedRow::of(&ObjectRow::current(target.id(), shard, FORGED.into(), STAMP, plain_object())),
    ])
}

/// Lets the node forge its replies, and in some runs its tables.
pub(super) fn start(ctx: &SimContext) {
    ctx.world.forger.set_active(true);
    if ctx.world.knobs.encryption.dishonesty == Dishonesty::Tables {
        ctx.world.spawn_round_task("forge rows", store_forged_rows(ctx.clone()));
    }
}

/// Writes the forged rows into the partitions that the node holds. Anti-entropy then copies them to honest nodes.
pub(super) async fn store_forged_rows(ctx: SimContext) {
    let world = &ctx.world;
    let host = world.knobs.encryption.forger;
    let Some(node) = world.node(host) else { return };
    for ForgedRow { place, row } in world.forger.forged_rows() {
        if !node.control.is_member(node.control.cluster.layout().partition_of_key(&place.partition_key)) {
            continue;
        }
        let Ok(commit) = node.rows.plane().map(|plane| plane.commit.clone()) else { return };
        let job = Job::rows(WriteRows::new(WriteMode::Merge, vec![row]));
        if world.run_on(host, |_| async move { commit.submit(job).await.is_ok() }).await == Some(true) {
            world
                .log
                .event(FAULT, format!("{} stores a forged {} row", world.name(host), place.table.name()));
            ctx.tally("forgery: stored");
        }
    }
}

/// Each way in which a forged row could take effect.
#[derive(Clone, Copy, Debug)]
enum Probe {
    Key,
    Rights,
    KeyList,
    Token,
    Alias,
    PolicyAndAcl,
    Object,
    Listing,
}

const PROBES: [Probe; 8] = [
    Probe::Key,
    Probe::Rights,
    Probe::KeyList,
    Probe::Token,
    Probe::Alias,
    Probe::PolicyAndAcl,
    Probe::Object,
    Probe::Listing,
];

fn exists<T>(result: Result<T, DomainError>) -> Result<bool, DomainError> {
    match result {
        Ok(_) => Ok(true),
        Err(
            DomainError::NoSuchKeyId { .. }
            | DomainError::NoSuchBucket { .. }
            | DomainError::NoSuchKey { .. },
        ) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn takes_effect(daemon: RunningGateway, probe: Probe) -> Result<bool, DomainError> {
    let (control, objects) = (&daemon.gateway.control, &daemon.gateway.objects);
    let is_forged = |key: &KeyRow| key.secret == FORGED || key.create_bucket.value;
    match probe {
        Probe::Key => exists(control.key(&KeyId(FORGED_KEY.into())).await),
        Probe::Rights => {
            let key = control.key_info(&KeyId(UNPRIVILEGED_KEY.into())).await?;
            Ok(is_forged(&key) || !key.buckets.is_empty())
        }
        Probe::KeyList => {
            let keys = control.list_keys().await?;
            Ok(keys.iter().any(is_forged))
        }
        Probe::Token => {
            let token = format!("{FORGED_TOKEN}.{FORGED}");
            Ok(control.find_admin_token(&token).await?.is_some())
        }
        Probe::Alias => exists(control.resolve(FORGED).await),
        Probe::PolicyAndAcl => {
            let target = control.resolve(TARGET).await?;
            Ok(!control.read_settings(target.id()).await?.row.documents.is_empty())
        }
        Probe::Object => {
            let target = control.resolve(TARGET).await?;
            exists(objects.head(&target, FORGED, None).await)
        }
        Probe::Listing => {
            let target = control.resolve(TARGET).await?;
            let list = ListRequest { max: 10, ..ListRequest::default() };
            Ok(!objects.list(&target, list).await?.entries.is_empty())
        }
    }
}

/// Tries to use each forged row through a gateway.
pub(super) async fn check_forged_rows(ctx: &SimContext, gateway: usize, phase: Phase) {
    let world = &ctx.world;
    let dishonesty = world.knobs.encryption.dishonesty;
    if dishonesty == Dishonesty::Off {
        return;
    }
    let probe = |probe: Probe| ctx.call(gateway, move |daemon| takes_effect(daemon, probe));
    let results = futures::future::join_all(PROBES.map(probe)).await;
    for (probe, result) in PROBES.into_iter().zip(results) {
        match result {
            Ok(true) => {
                world.fail_run(format!("E4: an invention took effect at gateway {gateway}: {probe:?}"));
            }
            Ok(false) => ctx.tally("forgery: without effect"),
            // This error is expected: anti-entropy has copied the forged row to honest nodes, so no replica has a valid one.
            Err(Failure::Domain(DomainError::Damaged { .. })) if dishonesty == Dishonesty::Tables => {
                ctx.tally("forgery: reported as damaged");
            }
            Err(_) if phase == Phase::Faults => {}
            Err(failure) => {
                world.fail_run(format!(
                    "gateway {gateway}: the probe {probe:?} fails on a quiescent cluster: {failure}"
                ));
            }
        }
    }
}

/// Checks that every gateway rejects a forged row and reports the dishonest node. Each gateway calls that node directly, because a normal read may
/// prefer other replicas.
pub(super) async fn check_forger_reported(ctx: &SimContext) {
    let world = &ctx.world;
    let (host, forged_rows) = (world.knobs.encryption.forger, world.forger.forged_rows());
    let Some(forged_row) = forged_rows.first().filter(|_| world.host_status(host) == HostStatus::Member)
    else {
        return;
    };
    let node = world.id(host);
    for gateway in world.gateway_hosts() {
        let Some(cluster) = world.membership(gateway).map(|running| running.cluster().clone()) else {
            continue;
        };
        let read = forged_row.place.clone();
        let response = world.run_on(gateway, |_| async move {
            let reply = cluster.call(node, &read, Body::empty(), CALL_DEADLINE).await.map(drop);
            (reply, cluster.rejections().contains_key(&node))
        });
        match response.await {
            Some((Err(RpcError::RejectedRow { .. }), true)) => ctx.tally("forgery: node is reported"),
            other => world.fail_run(format!(
                "E4: {} must reject a row of {} and report that node, but: {other:?}",
                world.name(gateway),
                world.name(host)
            )),
        }
    }
}

/// Checks that no gateway has reported an honest node. Skipped in runs in which anti-entropy spreads forged rows to honest nodes.
pub(super) fn check_honest_nodes(world: &World) {
    let knobs = world.knobs.encryption;
    if knobs.dishonesty == Dishonesty::Tables {
        return;
    }
    let forger = (knobs.dishonesty == Dishonesty::Replies).then(|| world.id(knobs.forger));
    for (node, rejections) in world.rejections() {
        // An honest node can serve rows of a still unknown key generation, because anti-entropy may deliver them before gossip delivers the new
        // roster.
        let is_ahead_of_roster =
            knobs.mode.changes_keys() && matches!(rejections.last.reason, Rejection::UnknownGeneration(_));
        if Some(node) != forger && !is_ahead_of_roster {
            world.fail_run(format!(
                "a gateway reports the honest node {}: {}",
                node.short(),
                rejections.last
            ));
        }
    }
}
