//! The webhook's receiver: an HTTP server on the simulated network, which fails, hangs and limits its rate while faults are injected.

use super::check::{self, Received, ReportedGap};
use super::shared::{Shared, Task};
use crate::clients::BUCKET;
use crate::knobs::Trimming;
use anyhow::Context as _;
use bytes::Bytes;
use hayloft_common::date::read_iso;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Longer than a gateway waits for a response.
const HANG: Duration = Duration::from_mins(2);

pub(super) struct Receiver {
    shared: Arc<Shared>,
    random: Mutex<StdRng>,
    /// The fraction of the requests that fail while faults are injected.
    failure_rate: f64,
    /// The events that the receiver has acknowledged with 200.
    pub(super) received: Mutex<Received>,
}

enum Behaviour {
    Accept { after: Duration },
    Fail,
    LimitRate { retry_after_secs: u16 },
    Disconnect { after: Duration },
}

impl Receiver {
    pub(super) fn new(shared: Arc<Shared>) -> Arc<Self> {
        let mut random = shared.ctx.world.rng("webhook receiver");
        let failure_rate = [0.05, 0.3, 0.9][random.random_range(0..3)];
        Arc::new(Self { shared, random: Mutex::new(random), failure_rate, received: Mutex::default() })
    }

    /// An address on the tester's host, which has the highest host number.
    fn address(&self) -> String {
        format!("host{}:80", self.shared.ctx.world.hosts().end)
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}/hook", self.address())
    }

    pub(super) async fn listen(self: Arc<Self>) -> anyhow::Result<Task> {
        let shared = self.shared.clone();
        let listener = shared.ctx.world.tester.net.listen(&self.address()).await?;
        Ok(shared.spawn("webhook receiver", async move {
            while let Ok(accepted) = listener.accept().await {
                let this = self.clone();
                self.shared.ctx.world.tester.spawn("webhook connection", async move {
                    let service = service_fn(|request| this.clone().serve(request));
                    // Connection errors are expected, because faults break connections.
                    let _ = http1::Builder::new()
                        .auto_date_header(false)
                        .serve_connection(TokioIo::new(accepted.stream), service)
                        .await;
                });
            }
        }))
    }

    fn behaviour(&self) -> Behaviour {
        let mut random = self.random.lock();
        if !self.shared.has_faults() || !random.random_bool(self.failure_rate) {
            return Behaviour::Accept { after: Duration::from_millis(random.random_range(0..20)) };
        }
        match random.random_range(0..10) {
            0..4 => Behaviour::Fail,
            4 => Behaviour::LimitRate { retry_after_secs: random.random_range(0..6) },
            5..7 => Behaviour::Accept { after: Duration::from_millis(random.random_range(0..8_000)) },
            7..9 => Behaviour::Disconnect { after: Duration::ZERO },
            _ => Behaviour::Disconnect { after: HANG },
        }
    }

    async fn serve(self: Arc<Self>, request: Request<Incoming>) -> io::Result<Response<Empty<Bytes>>> {
        let body = request.into_body().collect().await.map_err(io::Error::other)?.to_bytes();
        let mut response = Response::new(Empty::new());
        match self.behaviour() {
            Behaviour::Accept { after } => {
                tokio::time::sleep(after).await;
                if let Err(error) = self.accept(&body) {
                    let body = String::from_utf8_lossy(&body);
                    self.shared
                        .ctx
                        .world
                        .fail_run(format!("the webhook got an invalid message: {error:#}: {body}"));
                }
            }
            Behaviour::Fail => *response.status_mut() = StatusCode::BAD_GATEWAY,
            Behaviour::LimitRate { retry_after_secs } => {
                *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                response.headers_mut().insert(http::header::RETRY_AFTER, retry_after_secs.into());
            }
            Behaviour::Disconnect { after } => {
                tokio::time::sleep(after).await;
                return Err(io::ErrorKind::ConnectionReset.into());
            }
        }
        Ok(response)
    }

    fn accept(&self, body: &[u8]) -> anyhow::Result<()> {
        let (shared, message) = (&self.shared, serde_json::from_slice::<Value>(body)?);
        let record = &message["Records"][0];
        if record["eventName"] == "hayloft:Gap" {
            // In this mode, events are trimmed as soon as the stored cursor passes them. A gateway that has lost the delivery lease may still be
            // behind that cursor and report a gap. Ignore the gap, so that it cannot excuse a missing event.
            if shared.knobs.trimming == Trimming::ReadEvents && !shared.knobs.may_lose_events(true) {
                return Ok(());
            }
            anyhow::ensure!(
                shared.knobs.may_lose_events(true),
                "N3: a gap, although its events must be retained"
            );
            let millis = |name: &str| {
                record["gap"][name].as_str().and_then(read_iso).context("a gap without its times")
            };
            let dates = millis("from")? * 1000..=millis("to")? * 1000 + 999;
            self.received.lock().gaps.push(ReportedGap { dates, at: shared.now() });
            shared.ctx.tally("webhook: gap");
            return Ok(());
        }
        let request = record["responseElements"]["x-amz-request-id"].as_str().context("no request id")?;
        let version = record["s3"]["object"]["versionId"].as_str();
        let (position, write) = shared.ctx.journal.read(|writes| {
            let position = check::write_of(writes, request, version).context("it matches no client write")?;
            anyhow::Ok((position, writes[position].clone()))
        })?;
        anyhow::ensure!(
            message["Key"] == format!("{BUCKET}/{}", write.key),
            "its key does not match {write}"
        );
        shared.log("hook", format!("[{}] event of request {request}", write.key));
        shared.ctx.tally("webhook: event");
        self.received.lock().writes.insert(position);
        Ok(())
    }
}
