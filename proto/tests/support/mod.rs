//! A node with a handler made for tests, over real TLS on loopback or over in-memory streams with a
//! plaintext stand-in for TLS.

use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::env::{Accepted, BackOff, BoxStream, Clock, Entropy, Env, Listener, Net};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{self, ActiveLayout, ConsistencyMode, Parameters, ZoneRedundancy};
use hayloft_proto::cluster::{Cluster, NoLayoutStore};
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::limits::Limits;
use hayloft_proto::message::membership::PeerInfo;
use hayloft_proto::message::{Class, Message, decode_request};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::{Member, Role, RpcSecret};
use hayloft_proto::transport::pool::{CallOptions, Pool};
use hayloft_proto::transport::secure::tls::TlsSecure;
use hayloft_proto::transport::secure::{Secure, SecureError, Secured, SocketKind};
use hayloft_proto::transport::server::{Handler, Incoming, Server, serve};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};

/// Answers with the head and streams the body back.
pub(crate) const ECHO: u16 = 1;
/// Never answers; [`TestHandler::started`] and [`TestHandler::dropped`] count.
pub(crate) const HANG: u16 = 2;
/// Answers with a body of as many zero bytes as the head says (u64).
pub(crate) const PRODUCE: u16 = 3;
/// Reads the body and answers with its length and hash.
pub(crate) const DIGEST: u16 = 4;
/// Answers with a body that fails midway.
pub(crate) const BREAK_OFF: u16 = 5;
pub(crate) const PANIC: u16 = 6;
/// Answers with a head that exceeds the size limit.
pub(crate) const HUGE_HEAD: u16 = 7;
pub(crate) const REFUSE: u16 = 8;
/// Answers with an endless body.
pub(crate) const ENDLESS: u16 = 9;
/// Answers without reading the body.
pub(crate) const IGNORE_BODY: u16 = 10;
/// Answers with the trace context it was called with.
pub(crate) const TRACE: u16 = 11;

pub(crate) struct TestHandler {
    pub(crate) started: Semaphore,
    pub(crate) dropped: Semaphore,
    env: Env,
}

struct CountDrop<'a>(&'a Semaphore);

impl Drop for CountDrop<'_> {
    fn drop(&mut self) {
        self.0.add_permits(1);
    }
}

pub(crate) fn digest(bytes: &[u8]) -> Bytes {
    blake3::hash(bytes).as_bytes().to_vec().into()
}

#[async_trait]
impl Handler for TestHandler {
    async fn handle(&self, mut call: Incoming) -> Result<(Bytes, Body), RpcError> {
        match call.method {
            ECHO => Ok((call.head, call.body)),
            HANG => {
                self.started.add_permits(1);
                let _dropped = CountDrop(&self.dropped);
                std::future::pending().await
            }
            PRODUCE => {
                let length = u64::from_be_bytes(call.head[..].try_into().unwrap());
                let chunk = Bytes::from(vec![0; 100_000]);
                let chunks = (0..length.div_ceil(100_000)).map(move |i| {
                    Ok(chunk.slice(..chunk.len().min(usize::try_from(length - i * 100_000).unwrap())))
                });
                Ok((Bytes::new(), Body::from_stream(Some(length), futures::stream::iter(chunks))))
            }
            DIGEST => {
                let mut hasher = blake3::Hasher::new();
                while let Some(chunk) = call.body.next().await {
                    hasher.update(&chunk?);
                }
                Ok((hasher.finalize().as_bytes().to_vec().into(), Body::empty()))
            }
            BREAK_OFF | ENDLESS => {
                let (tx, body) = Body::channel(None);
                let endless = call.method == ENDLESS;
                self.env.spawn("writer", async move {
                    let chunk = Bytes::from(vec![7; 10_000]);
                    while tx.send(chunk.clone()).await.is_ok() && endless {}
                });
                Ok((Bytes::new(), body))
            }
            PANIC => panic!("intentional handler panic for this test"),
            HUGE_HEAD => Ok((vec![0; 17 << 20].into(), Body::empty())),
            TRACE => Ok((format!("{:?}", call.trace).into(), Body::empty())),
            IGNORE_BODY => Ok((Bytes::from_static(b"no thanks"), Body::empty())),
            _ => Err(RpcError::remote(RemoteCode::NoSpace, "disk full")),
        }
    }
}

pub(crate) fn secret(n: u8) -> RpcSecret {
    RpcSecret::new([n; 32])
}

/// A storage node of the cluster with secret `n`.
pub(crate) fn member(n: u8) -> Member {
    Member::new(secret(n), Role::Storage)
}

/// Reconnects quickly. The timeouts are long, because a handshake on a busy machine can take seconds.
pub(crate) fn quick_limits() -> Limits {
    Limits {
        hello_timeout: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(20),
        back_off: BackOff { first: Duration::from_millis(10), longest: Duration::from_millis(50) },
        ..Limits::default()
    }
}

/// A node that serves and calls.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) pool: Pool,
    pub(crate) server: Server,
    pub(crate) handler: Arc<TestHandler>,
}

impl Node {
    pub(crate) async fn tls(member: Member, limits: Limits) -> Self {
        Self::tls_as(&Identity::generate().unwrap(), member, limits).await
    }

    pub(crate) async fn tls_as(identity: &Identity, member: Member, limits: Limits) -> Self {
        let secure = Arc::new(TlsSecure::new(identity).unwrap());
        Self::start_with(Env::real(), secure, "127.0.0.1:0", member, limits, None).await
    }

    /// Storage node `n` of the cluster with secret 1, without TLS.
    pub(crate) async fn in_memory(env: &Env, n: u8, addr: &str, limits: Limits) -> Self {
        Self::start_with(env.clone(), Arc::new(Plaintext(NodeId([n; 32]))), addr, member(1), limits, None)
            .await
    }

    /// Listens on `local` too.
    pub(crate) async fn start_with(
        env: Env,
        secure: Arc<dyn Secure>,
        addr: &str,
        member: Member,
        limits: Limits,
        local: Option<Box<dyn Listener>>,
    ) -> Self {
        let handler = Arc::new(TestHandler {
            started: Semaphore::new(0),
            dropped: Semaphore::new(0),
            env: env.clone(),
        });
        let listener = env.net.listen(addr).await.unwrap();
        let (answers, to) = (handler.clone(), member.clone());
        let server = serve(env.clone(), listener, local, secure.clone(), to, answers, limits.clone());
        let pool = Pool::new(env, secure, member, limits);
        Self { id: pool.local_id(), pool, server, handler }
    }

    pub(crate) fn knows(&self, other: &Node) {
        self.pool.set_addresses(other.id, vec![other.server.local_addr().to_owned()]);
    }

    pub(crate) async fn call(&self, to: &Node, method: u16, head: &[u8], body: Body) -> Answer {
        let head = Bytes::copy_from_slice(head);
        self.pool.call(to.id, options(Class::Small), method, head, body).await
    }
}

pub(crate) type Answer = Result<(Bytes, Body), RpcError>;

pub(crate) fn options(class: Class) -> CallOptions {
    CallOptions { class, deadline: Duration::from_secs(30), trace: None }
}

/// Two storage nodes of one cluster over TLS; the first knows the second.
pub(crate) async fn tls_pair(limits: Limits) -> (Node, Node) {
    let (a, b) = (Node::tls(member(1), limits.clone()).await, Node::tls(member(1), limits).await);
    a.knows(&b);
    (a, b)
}

/// As [`tls_pair`], over in-memory streams with small buffers.
pub(crate) async fn memory_pair(limits: Limits) -> (Node, Node) {
    let env = memory_env();
    let a = Node::in_memory(&env, 1, "a", limits.clone()).await;
    let b = Node::in_memory(&env, 2, "b", limits).await;
    a.knows(&b);
    (a, b)
}

/// Follows tokio's time, which tests pause.
struct TokioClock(tokio::time::Instant);

impl Clock for TokioClock {
    fn wall_micros(&self) -> u64 {
        1_900_000_000_000_000 + self.monotonic().as_micros() as u64
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
}

struct SeededEntropy(Mutex<blake3::OutputReader>);

impl Entropy for SeededEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().unwrap().fill(bytes);
    }
}

/// Deterministic on paused time. With the real clock, the machine's load would decide round trips, and so which node is asked first.
pub(crate) fn memory_env() -> Env {
    Env {
        clock: Arc::new(TokioClock(tokio::time::Instant::now())),
        entropy: Arc::new(SeededEntropy(Mutex::new(blake3::Hasher::new().finalize_xof()))),
        net: Arc::new(MemoryNet::default()),
        ..Env::real()
    }
}

/// Serves `handler` without TLS until the test ends.
pub(crate) async fn serve_at(env: &Env, addr: &str, id: NodeId, member: Member, handler: Arc<dyn Handler>) {
    let listener = env.net.listen(addr).await.unwrap();
    serve(env.clone(), listener, None, Arc::new(Plaintext(id)), member, handler, quick_limits());
}

pub(crate) fn gateway_pool(env: &Env) -> Pool {
    let gateway = Member::new(secret(1), Role::Gateway);
    Pool::new(env.clone(), Arc::new(Plaintext(NodeId([9; 32]))), gateway, quick_limits())
}

/// A view of the cluster that does not store its layouts.
pub(crate) fn cluster_of(env: &Env, pool: Arc<Pool>, layout: ActiveLayout) -> Arc<Cluster> {
    Cluster::new(env.clone(), pool, None, ConsistencyMode::Consistent, layout, Arc::new(NoLayoutStore))
}

pub(crate) fn peer_info(id: NodeId, addr: &str, incarnation: u64) -> PeerInfo {
    let addresses = vec![addr.to_owned()];
    PeerInfo { id, addresses, hostname: String::new(), program: String::new(), incarnation, signature: None }
}

pub(crate) fn message_of<M: Message>(call: &Incoming) -> Result<M, RpcError> {
    Ok(decode_request::<M>(&call.head)?.message)
}

/// Polls `done`, and fails the test after a minute.
pub(crate) async fn until(done: impl Fn() -> bool) {
    let wait = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), wait).await.expect("the condition never held");
}

/// The layout after `before`, with three copies of 16 partitions on these nodes, each given with its zone.
pub(crate) fn layout_on(before: Option<&ActiveLayout>, nodes: [(NodeId, u8); 3]) -> ActiveLayout {
    let parameters =
        Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
    let role = |zone| layout::Role { zone, capacity: 1 << 30, tags: Vec::new(), witness: false };
    let roles = nodes.map(|(id, zone)| (id, role(format!("z{zone}")))).into();
    let next = layout::compute(before.map(|before| &before.current), &roles, &parameters, 4).unwrap().0;
    before.unwrap_or(&ActiveLayout::empty(parameters, 4)).introduce(next).unwrap()
}

/// A stand-in for TLS that exchanges node IDs without authentication.
pub(crate) struct Plaintext(pub NodeId);

impl Plaintext {
    async fn exchange(&self, mut stream: BoxStream) -> Result<Secured, SecureError> {
        stream.write_all(&self.0.0).await?;
        let mut peer = NodeId([0; 32]);
        stream.read_exact(&mut peer.0).await?;
        Ok(Secured { stream, peer, binding: [0; 32] })
    }
}

#[async_trait]
impl Secure for Plaintext {
    async fn client(
        &self,
        stream: BoxStream,
        _: SocketKind,
        _: Option<NodeId>,
    ) -> Result<Secured, SecureError> {
        self.exchange(stream).await
    }

    async fn server(&self, stream: BoxStream, _: SocketKind) -> Result<Secured, SecureError> {
        self.exchange(stream).await
    }

    fn local_id(&self) -> NodeId {
        self.0
    }
}

/// Streams in memory, by listener name.
#[derive(Default)]
pub(crate) struct MemoryNet(Mutex<BTreeMap<String, mpsc::UnboundedSender<BoxStream>>>);

struct MemoryListener(tokio::sync::Mutex<mpsc::UnboundedReceiver<BoxStream>>, String);

#[async_trait]
impl Net for MemoryNet {
    async fn dial(&self, addr: &str) -> io::Result<BoxStream> {
        let (near, far) = tokio::io::duplex(1500);
        let listeners = self.0.lock().unwrap();
        let listener = listeners.get(addr).ok_or(io::ErrorKind::ConnectionRefused)?;
        listener.send(Box::new(far)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(near))
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Listener>> {
        let (tx, rx) = mpsc::unbounded_channel();
        self.0.lock().unwrap().insert(addr.to_owned(), tx);
        Ok(Box::new(MemoryListener(tokio::sync::Mutex::new(rx), addr.to_owned())))
    }
}

#[async_trait]
impl Listener for MemoryListener {
    async fn accept(&self) -> io::Result<Accepted> {
        match self.0.lock().await.recv().await {
            Some(stream) => Ok(Accepted::new(stream, "memory".into())),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> String {
        self.1.clone()
    }
}
