//! The client side of a connection: the task that owns it, and the [`ConnectionHandle`] through which calls reach that task. Dropping a call's
//! future, or the body of its reply, cancels the call at the peer.

use crate::error::RpcError;
use crate::limits::Limits;
use crate::transport::body::{Body, BodyError, BodyEvent, Call, Command, ReadFeedback};
use crate::transport::frame::{Frame, Request};
use crate::transport::handshake::Established;
use crate::transport::handshake::hello::Negotiated;
use crate::transport::multiplex::{End, Event};
use crate::transport::peer_stats::PeerMeter;
use crate::transport::socket::{CloseReason, FramedSocket, GOAWAY_VIOLATION, MAX_POLL_ROUNDS, body_header};
use bytes::Bytes;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::map::HashMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// A handle to an open connection; cheap to clone. The connection closes when the last clone is dropped and no call is in flight.
#[derive(Clone)]
pub(crate) struct ConnectionHandle {
    commands: mpsc::UnboundedSender<Command>,
    state: Arc<HandleState>,
    negotiated: Negotiated,
}

struct HandleState {
    next_call: AtomicU64,
    /// No new calls: the connection is lost or the peer is stopping.
    closed: AtomicBool,
}

/// Cancels a call whose future is dropped.
struct CancelOnDrop<'a> {
    commands: &'a mpsc::UnboundedSender<Command>,
    number: u64,
    armed: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.armed {
            // A closed connection has nothing to cancel.
            let _ = self.commands.send(Command::CancelCall(self.number));
        }
    }
}

impl ConnectionHandle {
    pub(crate) fn is_open(&self) -> bool {
        !self.state.closed.load(Ordering::Acquire)
    }

    pub(crate) fn protocol(&self) -> u16 {
        self.negotiated.protocol
    }

    /// Closes the connection now, and fails the calls in flight.
    pub(crate) fn close(&self) {
        // Ignore the error: the connection may have closed already.
        let _ = self.commands.send(Command::Close);
    }

    pub(crate) fn close_if_idle(&self) {
        // Ignore the error: the connection may have closed already.
        let _ = self.commands.send(Command::CloseIfIdle);
    }

    /// Sends a call and waits for its reply. The caller must enforce the deadline. If `measured`, the duration is a sample of the peer's
    /// latency.
    pub(crate) async fn call(
        &self,
        mut request: Request,
        body: Body,
        measured: bool,
    ) -> Result<(Bytes, Body), RpcError> {
        let cap = self.negotiated.params.max_head as usize;
        if request.head.len() > cap {
            return Err(RpcError::bad_request(format!(
                "the request header of {} bytes exceeds the peer's limit of {cap}",
                request.head.len()
            )));
        }
        request.body = body_header(&body);
        let body = request.body.is_some().then_some(body);
        let (reply, response) = oneshot::channel();
        let number = self.state.next_call.fetch_add(1, Ordering::Relaxed);
        let call = Call { number, request, body, reply, measured };
        if self.commands.send(Command::Call(Box::new(call))).is_err() {
            return Err(RpcError::Unreachable { sent: false, reason: "the connection closed".into() });
        }
        let mut guard = CancelOnDrop { commands: &self.commands, number, armed: true };
        let response = response.await;
        guard.armed = false;
        response.unwrap_or_else(|_| Err(RpcError::connection_lost("the connection closed")))
    }
}

/// A call that was sent.
struct Pending {
    number: u64,
    reply: Option<oneshot::Sender<Result<(Bytes, Body), RpcError>>>,
    /// Forwards the reply's body to its reader.
    body_sender: Option<mpsc::UnboundedSender<BodyEvent>>,
    sent: Duration,
    measured: bool,
}

struct ClientConnection {
    socket: FramedSocket,
    state: MarkClosedOnDrop,
    inbox: mpsc::UnboundedReceiver<Command>,
    /// The sender through which reply bodies report how much was read. It is weak, so that the task does not keep its own connection open.
    commands: mpsc::WeakUnboundedSender<Command>,
    calls: HashMap<u32, Pending>,
    /// Calls that are queued because the peer's stream limit is reached.
    waiting: VecDeque<Box<Call>>,
    limits: Arc<Limits>,
    peer: NodeId,
    stopping: bool,
    /// Tells the pool's reconnect task to open another connection.
    ended: Option<oneshot::Sender<CloseReason>>,
}

/// Spawns the task of a connection. The returned receiver reports when and why the connection stops accepting calls. Calls in flight still finish if the
/// connection is alive.
pub(crate) fn start(
    env: &Env,
    established: Established,
    limits: Arc<Limits>,
    meter: Option<Arc<PeerMeter>>,
) -> (ConnectionHandle, oneshot::Receiver<CloseReason>) {
    let (commands, inbox) = mpsc::unbounded_channel();
    let (ended, end) = oneshot::channel();
    let state = Arc::new(HandleState { next_call: AtomicU64::new(0), closed: AtomicBool::new(false) });
    let Established { peer, negotiated, .. } = established;
    let socket = FramedSocket::new(env.clone(), established, End::Client, limits.clone(), meter);
    let client = ClientConnection {
        socket,
        state: MarkClosedOnDrop(state.clone()),
        inbox,
        commands: commands.downgrade(),
        calls: HashMap::default(),
        waiting: VecDeque::new(),
        limits,
        peer,
        stopping: false,
        ended: Some(ended),
    };
    env.spawn("rpc caller", client.run());
    (ConnectionHandle { commands, state, negotiated }, end)
}

/// Marks the connection closed even if its task is aborted, as in a simulated crash.
struct MarkClosedOnDrop(Arc<HandleState>);

impl Drop for MarkClosedOnDrop {
    fn drop(&mut self) {
        self.0.closed.store(true, Ordering::Release);
    }
}

impl ClientConnection {
    async fn run(mut self) {
        if let Some(meter) = &self.socket.meter {
            meter.connection_opened(self.socket.env.now());
        }
        let mut frames = Vec::new();
        let close_reason = std::future::poll_fn(|cx| self.poll(cx, &mut frames)).await;
        self.state.0.closed.store(true, Ordering::Release);
        if let Some(meter) = &self.socket.meter {
            meter.connection_closed();
        }
        self.fail_all(&close_reason.to_string());
        if close_reason.is_violation() {
            tracing::warn!(peer = %self.peer, error = %close_reason, "closing a connection: protocol violation by the peer");
        }
        let goaway = close_reason.goaway();
        self.notify_ended(close_reason);
        self.socket.close(goaway).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>, frames: &mut Vec<Frame>) -> Poll<CloseReason> {
        match self.poll_all(cx, frames) {
            Ok(()) => Poll::Pending,
            Err(close_reason) => Poll::Ready(close_reason),
        }
    }

    /// Processes commands, reads and writes until there is no more progress, for at most [`MAX_POLL_ROUNDS`].
    fn poll_all(&mut self, cx: &mut Context<'_>, frames: &mut Vec<Frame>) -> Result<(), CloseReason> {
        self.socket.poll_timer(cx)?;
        for _ in 0..MAX_POLL_ROUNDS {
            let mut progressed = self.poll_inbox(cx)?;
            if let Poll::Ready(read) = self.socket.poll_frames(cx, frames) {
                // Frames received before a read error are still processed.
                for frame in frames.drain(..) {
                    if let Some(event) = self.socket.mux.receive(frame)? {
                        self.on_event(event);
                    }
                }
                read?;
                progressed = true;
            }
            self.send_queued();
            progressed |= self.socket.poll_bodies(cx);
            while let Some((stream, error)) = self.socket.take_failed() {
                self.on_request_body_error(stream, error);
                progressed = true;
            }
            if self.socket.defers_write() {
                break;
            }
            progressed |= self.socket.poll_write(cx)?;
            if self.stopping && self.calls.is_empty() && self.waiting.is_empty() {
                return Err(CloseReason::Done);
            }
            if !progressed {
                return Ok(());
            }
        }
        // Work remains, but yield to other tasks.
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn poll_inbox(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        let mut progressed = false;
        while let Poll::Ready(command) = self.inbox.poll_recv(cx) {
            // `None`: all handles and reply bodies have been dropped.
            match command {
                None | Some(Command::Close) => return Err(CloseReason::Done),
                Some(Command::CloseIfIdle) if self.calls.is_empty() && self.waiting.is_empty() => {
                    return Err(CloseReason::Done);
                }
                Some(command) => self.on_command(command),
            }
            progressed = true;
        }
        Ok(progressed)
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Call(call) => {
                let queued = self.socket.mux.queued_bytes() + call.request.head.len();
                if self.waiting.len() >= self.limits.max_queued_calls {
                    reject_overloaded(
                        *call,
                        format!("{} calls are queued for this peer", self.waiting.len()),
                    );
                } else if queued > self.limits.max_queued_bytes {
                    reject_overloaded(*call, format!("{queued} bytes are queued for this peer"));
                } else {
                    self.waiting.push_back(call);
                }
            }
            Command::CancelCall(number) => {
                self.waiting.retain(|call| call.number != number);
                let found = self.calls.iter().find(|(_, call)| call.number == number);
                if let Some(stream) = found.map(|(stream, _)| *stream) {
                    self.cancel(stream);
                }
            }
            Command::Consumed { stream, bytes } => self.socket.mux.consumed(stream, u64::from(bytes)),
            Command::BodyDropped { stream } => self.cancel(stream),
            Command::Stop => self.stopping = true,
            // `Respond` occurs only on the server side, and `poll_inbox` handles the close commands.
            Command::Respond { .. } | Command::Close | Command::CloseIfIdle => {}
        }
    }

    /// Sends queued calls, up to the peer's stream limit.
    fn send_queued(&mut self) {
        while !self.waiting.is_empty() && self.socket.mux.can_open() {
            let Some(call) = self.waiting.pop_front() else { return };
            if call.reply.is_closed() {
                continue;
            }
            self.socket.probe();
            let Call { number, request, body, reply, measured } = *call;
            let stream = self.socket.mux.open(request);
            if let Some(body) = body {
                self.socket.send_body(stream, body);
            }
            let sent = self.socket.env.now();
            self.calls
                .insert(stream, Pending { number, reply: Some(reply), body_sender: None, sent, measured });
        }
        if self.socket.mux.is_exhausted() {
            self.retire();
        }
    }

    fn notify_ended(&mut self, close_reason: CloseReason) {
        if let Some(ended) = self.ended.take() {
            // The receiver may have been dropped.
            let _ = ended.send(close_reason);
        }
    }

    /// Stops accepting calls. Those in flight finish.
    fn retire(&mut self) {
        self.stopping = true;
        self.notify_ended(CloseReason::Closed);
        self.state.0.closed.store(true, Ordering::Release);
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Response { stream, error, body, head } => {
                let Some(call) = self.calls.get_mut(&stream) else { return };
                if let (true, Some(meter)) = (call.measured, &self.socket.meter) {
                    let now = self.socket.env.now();
                    meter.record_latency(now.saturating_sub(call.sent), now);
                }
                let Some(reply) = call.reply.take() else { return };
                let response = if error {
                    Err(RpcError::decode(&head).unwrap_or_else(|e| {
                        RpcError::internal(format!("cannot decode the peer's error: {e}"))
                    }))
                } else {
                    match (body, self.commands.upgrade()) {
                        (Some(body_header), Some(commands)) => {
                            let feedback = ReadFeedback::new(commands, stream, self.limits.stream_window);
                            let (events, body) = Body::from_peer(body_header.0, feedback);
                            call.body_sender = Some(events);
                            Ok((head, body))
                        }
                        _ => Ok((head, Body::empty())),
                    }
                };
                // Ignore the error. A caller that is gone has cancelled the call already, or dropping the body here cancels it.
                let _ = reply.send(response);
                if body.is_none() {
                    self.finish(stream);
                }
            }
            Event::Data { stream, end, bytes } => {
                if let Some(events) = self.calls.get(&stream).and_then(|call| call.body_sender.as_ref()) {
                    // A dropped reader has already cancelled the call.
                    let _ = events.send(BodyEvent::Data(bytes));
                    if end {
                        let _ = events.send(BodyEvent::End);
                    }
                }
                if end {
                    self.finish(stream);
                }
            }
            Event::Failed { stream, reason } => {
                let reason = String::from_utf8_lossy(&reason).into_owned();
                if let Some(events) = self.calls.get(&stream).and_then(|call| call.body_sender.as_ref()) {
                    let _ = events.send(BodyEvent::Error(BodyError::Failed(reason)));
                }
                self.finish(stream);
            }
            Event::Pong(number) => self.socket.pong(number),
            Event::GoAway { code, reason } => {
                let reason = String::from_utf8_lossy(&reason).into_owned();
                if code == GOAWAY_VIOLATION {
                    tracing::warn!(peer = %self.peer, reason, "the peer is closing the connection, reporting a protocol violation by this node");
                }
                self.retire();
            }
            // The multiplexer emits these on the server side only.
            Event::Request { .. } | Event::Cancelled { .. } => {}
        }
    }

    fn finish(&mut self, stream: u32) {
        self.calls.remove(&stream);
        self.socket.drop_body(stream);
    }

    fn cancel(&mut self, stream: u32) {
        self.socket.mux.cancel(stream);
        self.finish(stream);
    }

    /// Fails and cancels a call whose request body cannot be read.
    fn on_request_body_error(&mut self, stream: u32, error: BodyError) {
        if let Some(call) = self.calls.get_mut(&stream) {
            if let Some(reply) = call.reply.take() {
                let _ = reply.send(Err(error.into()));
            } else if let Some(events) = &call.body_sender {
                let _ = events.send(BodyEvent::Error(error));
            }
        }
        self.cancel(stream);
    }

    fn fail_all(&mut self, reason: &str) {
        for call in self.waiting.drain(..) {
            let _ = call.reply.send(Err(RpcError::Unreachable { sent: false, reason: reason.into() }));
        }
        for (_, call) in self.calls.drain() {
            if let Some(reply) = call.reply {
                let _ = reply.send(Err(RpcError::connection_lost(reason)));
            } else if let Some(events) = call.body_sender {
                let _ = events.send(BodyEvent::Error(BodyError::Disconnected(reason.into())));
            }
        }
    }
}

fn reject_overloaded(call: Call, what: String) {
    // The caller may have cancelled.
    let _ = call.reply.send(Err(RpcError::Overloaded { what }));
}
