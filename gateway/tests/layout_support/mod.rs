//! A cluster for tests of the layout: storage nodes that gossip and agree on layouts but hold no data, and gateways,
//! over TLS on loopback.
use arc_swap::ArcSwap;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::config::{Peer, Secret};
use hayloft_common::env::{BackOff, Env};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    ActiveLayout, ConsistencyMode, LayoutRegister, Parameters, StagedChanges, ZoneRedundancy,
};
use hayloft_common::limits::DEFAULT_PARTITION_BITS;
use hayloft_common::telemetry::metric::Metrics;
use hayloft_gateway::admin::health::Monitor;
use hayloft_gateway::admin::layout_changes::LayoutManager;
use hayloft_gateway::admin::{Access, Admin, Announcer, Domains};
use hayloft_gateway::daemon::{self, Core, Parts};
use hayloft_gateway::http::server::Handler as HttpHandler;
use hayloft_gateway::limits::DomainConfig;
use hayloft_gateway_testing::fixtures::request_info;
use hayloft_gateway_testing::waiting::until;
use hayloft_proto::admin::Endpoint;
use hayloft_proto::cluster::{Cluster, LayoutStore};
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::limits::Limits;
use hayloft_proto::membership::Membership;
use hayloft_proto::membership::layout_consensus::{AgreeError, Agreement};
use hayloft_proto::message::membership::{
    AcceptLayout, Exchange, LearnLayout, NodeStatus, PeerInfo, PrepareLayout, ReadStatus, StageChanges,
};
use hayloft_proto::message::{self, Message};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::{Member, Role as MemberRole, RpcSecret};
use hayloft_proto::transport::pool::Pool;
use hayloft_proto::transport::secure::tls::TlsSecure;
use hayloft_proto::transport::server::{Handler, Incoming, Server, serve};
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const TOKEN: &str = "token";

/// A storage node without data.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    peer: Peer,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) membership: Arc<Membership>,
    register: Arc<Register>,
    server: Mutex<Option<Server>>,
}

struct Register(Mutex<LayoutRegister>);

#[async_trait]
impl LayoutStore for Register {
    async fn persist(&self, layout: &ActiveLayout) -> Result<(), String> {
        self.0.lock().learn(layout).map(|_| ()).map_err(|error| error.to_string())
    }
}

fn limits() -> Limits {
    Limits {
        hello_timeout: Duration::from_secs(5),
        connect_timeout: Duration::from_secs(2),
        back_off: BackOff { first: Duration::from_millis(10), longest: Duration::from_millis(50) },
        ..Limits::default()
    }
}

fn secret() -> RpcSecret {
    RpcSecret::new([7; 32])
}

fn empty() -> ActiveLayout {
    let parameters =
        Parameters { replication_factor: 2, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
    ActiveLayout::empty(parameters, DEFAULT_PARTITION_BITS)
}

impl Node {
    /// Starts one that finds the others through `peers`.
    pub(crate) async fn start(number: usize, peers: Vec<Peer>, version: &str) -> Arc<Self> {
        let env = Env::real();
        let secure = Arc::new(TlsSecure::new(&Identity::generate().unwrap()).unwrap());
        let member = Member::new(secret(), MemberRole::Storage);
        let pool = Arc::new(Pool::new(env.clone(), secure.clone(), member.clone(), limits()));
        let id = pool.local_id();
        let listener = env.net.listen("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr();
        let register = Arc::new(Register(Mutex::new(LayoutRegister::new(empty()))));
        let mode = ConsistencyMode::Consistent;
        let cluster = Cluster::new(env.clone(), pool.clone(), None, mode, empty(), register.clone());
        let info = PeerInfo {
            id,
            addresses: vec![addr.clone()],
            hostname: format!("home{number}"),
            program: version.into(),
            incarnation: 1,
            signature: None,
        };
        let membership = Membership::new(cluster.clone(), Some(info), peers, StagedChanges::default());
        let (peer, server) = (Peer { id: Some(id), addr }, Mutex::new(None));
        let node = Arc::new(Self { id, peer, cluster, membership, register, server });
        pool.set_local(node.clone());
        *node.server.lock() = Some(serve(env, listener, None, secure, member, node.clone(), limits()));
        node.membership.start();
        node
    }

    /// Disconnects the node, so that it stops responding.
    pub(crate) async fn kill(&self) {
        let server = self.server.lock().take();
        if let Some(server) = server {
            server.stop(Duration::ZERO).await;
        }
    }

    /// Ends the phase under way, as a storage node does when all are ready.
    pub(crate) async fn advance(&self) {
        let agreement = Agreement::new(self.membership.clone());
        agreement.change(|now| Ok::<_, AgreeError>(now.next_phase()?)).await.unwrap();
    }

    fn status(&self) -> NodeStatus {
        let info = self.membership.peers().into_iter().find(|info| info.id == self.id).unwrap();
        NodeStatus {
            retired_disks: Vec::new(),
            to_fetch: None,
            info,
            epoch: self.cluster.layout().epoch,
            uptime_secs: 0,
            metadata: (1, 2),
            disks: Vec::new(),
        }
    }
}

fn read<M: Message>(call: &Incoming) -> Result<M, RpcError> {
    Ok(message::decode_request::<M>(&call.head)?.message)
}

#[async_trait]
impl Handler for Node {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        let register = &self.register.0;
        let bytes = match call.method {
            Exchange::METHOD => message::encode(&self.membership.handle_exchange(&read(&call)?)),
            StageChanges::METHOD => {
                let StageChanges { staged } = read(&call)?;
                message::encode(&self.membership.merge_staged(&staged))
            }
            PrepareLayout::METHOD => {
                let PrepareLayout { epoch, ballot } = read(&call)?;
                message::encode(&register.lock().prepare(epoch, ballot))
            }
            AcceptLayout::METHOD => {
                let AcceptLayout { ballot, layout } = read(&call)?;
                message::encode(&register.lock().accept(ballot, &layout))
            }
            LearnLayout::METHOD => {
                let LearnLayout { layout } = read(&call)?;
                if !self.cluster.learn(layout).await {
                    return Err(RpcError::remote(RemoteCode::Conflict, "not adopted"));
                }
                message::encode(&())
            }
            ReadStatus::METHOD => message::encode(&self.status()),
            _ => return Err(RpcError::remote(RemoteCode::Unsupported, "no data here")),
        };
        Ok((bytes, Body::empty()))
    }
}

/// A gateway that knows all of `nodes`.
pub(crate) async fn gateway(nodes: &[Arc<Node>]) -> Core {
    let core = daemon::start(Parts {
        env: Env::real(),
        secure: Arc::new(TlsSecure::new(&Identity::generate().unwrap()).unwrap()),
        trust: Trust::of_secret(secret()),
        zone: None,
        mode: ConsistencyMode::Consistent,
        storage_peers: nodes.iter().map(|node| node.peer.clone()).collect(),
        domain: DomainConfig::default(),
        rpc: limits(),
    });
    until("the gateway knows all nodes", async || core.membership.peers().len() == nodes.len()).await;
    core
}

pub(crate) fn manager(core: &Core) -> LayoutManager {
    LayoutManager::new(Env::real(), core.membership.clone())
}

/// The admin port of a gateway.
pub(crate) fn admin(core: &Core) -> Admin {
    Admin {
        gateway: core.gateway.clone(),
        membership: core.membership.clone(),
        layout: manager(core),
        metrics: Arc::new(Metrics::new("test").unwrap()),
        region: "test".into(),
        access: ArcSwap::from_pointee(Access { admin_token: Some(Secret::new(TOKEN)), ..Access::default() }),
        tls: None,
        domains: Domains::default(),
        monitor: Monitor::new(core.membership.clone(), core.gateway.clone(), None, None),
        announcer: Announcer::new(core.env.clone(), core.membership.clone(), None, String::new()),
    }
}

/// Calls an admin endpoint, and returns the status and the response body.
pub(crate) async fn call(admin: &Admin, endpoint: Endpoint, body: Value) -> (StatusCode, Value) {
    let body = if endpoint.method() == "GET" { Vec::new() } else { serde_json::to_vec(&body).unwrap() };
    let request = Request::builder()
        .method(endpoint.method())
        .uri(endpoint.path())
        .header("authorization", format!("Bearer {TOKEN}"))
        .body(futures::stream::iter([Ok(Bytes::from(body))]).boxed())
        .unwrap();
    let response = HttpHandler::handle(admin, request, request_info("test")).await;
    let status = response.status();
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    (status, serde_json::from_slice(&bytes).unwrap())
}

/// As [`call`], but asserts success.
pub(crate) async fn ok(admin: &Admin, endpoint: Endpoint, body: Value) -> Value {
    let (status, answer) = call(admin, endpoint, body).await;
    assert_eq!(status, StatusCode::OK, "{answer}");
    answer
}

/// Stages roles, each in a zone of its own, and removals.
pub(crate) async fn stage(admin: &Admin, assign: &[&Arc<Node>], remove: &[&Arc<Node>], parameters: Value) {
    let assigned = assign.iter().map(|node| {
        let zone = node.id.short();
        json!({"id": node.id, "zone": zone, "capacity": 1_u64 << 40, "tags": []})
    });
    let removed = remove.iter().map(|node| json!({"id": node.id, "remove": true}));
    let roles: Vec<Value> = assigned.chain(removed).collect();
    let update = json!({"roles": roles, "parameters": parameters});
    ok(admin, Endpoint::UpdateClusterLayout, update).await;
}

pub(crate) async fn apply(admin: &Admin, version: u64) -> (StatusCode, Value) {
    call(admin, Endpoint::ApplyClusterLayout, json!({"version": version})).await
}

/// Starts `count` nodes that all know each other.
pub(crate) async fn nodes(count: usize) -> Vec<Arc<Node>> {
    nodes_of_releases(&vec!["test"; count]).await
}

/// As [`nodes`], with the version that each announces.
pub(crate) async fn nodes_of_releases(versions: &[&str]) -> Vec<Arc<Node>> {
    let count = versions.len();
    let mut nodes: Vec<Arc<Node>> = Vec::new();
    for (number, version) in versions.iter().enumerate() {
        let peers = nodes.iter().map(|node| node.peer.clone()).collect();
        nodes.push(Node::start(number, peers, version).await);
    }
    until("the nodes know each other", async || {
        nodes.iter().all(|node| node.membership.peers().len() == count)
    })
    .await;
    nodes
}
