//! A client that sends signed S3 and K2V requests through a gateway's API layer, to a bucket of its own.
//!
//! It moves on to new keys and reads earlier ones again, so its deletions get old enough for their tombstones to be collected. In half of the runs
//! the bucket has offline reads. A response that is marked as stale may be outdated, but must still have bytes that were written to its key.

pub(super) mod customer_keys;
mod repeated_reads;

use super::admin::handle;
use super::archive::BucketClient;
use super::clients::{Failure, SimContext};
use super::content::{CONTENT_HEADER, ContentSpec};
use super::world::RunningGateway;
use bytes::Bytes;
use customer_keys::{customer_key_of, with_customer_key};
use hayloft_common::id::BucketId;
use hayloft_common::schema::{KeyId, Permissions};
use hayloft_gateway::api::auth::AuthConfig;
use hayloft_gateway::api::k2v::K2vApi;
use hayloft_gateway::api::s3::unknown::UnknownNameHandler;
use hayloft_gateway::api::s3::{Polls, S3Api, S3Config};
use hayloft_gateway::data::{DomainError, NewKey};
use hayloft_gateway::http::server::Handler;
use hayloft_loadtest_core::check;
use hayloft_loadtest_core::history::{History, Outcome, State};
use hayloft_proto::http::signer::{Coverage, Credentials};
use http::{Method, Request, Response, StatusCode, header};
use rand::RngExt as _;
use std::time::Duration;

const BUCKET: &str = "through-api";
const ROTATED_KEY: &str = "rotated";
const REGION: &str = "simulated";
const HOST: &str = "storage.example.org";
/// The approximate number of requests in a round, and for each key.
const REQUESTS: u32 = 40;
const REQUESTS_PER_KEY: u32 = 5;

pub(super) struct ApiClient {
    ctx: SimContext,
    bucket: BucketId,
    credentials: Credentials,
    history: History,
    requests: u32,
    /// The acknowledged K2V items. Each has its number as its sort key and value.
    items: Vec<u32>,
    /// The secrets that were sent for [`ROTATED_KEY`], and whether each was acknowledged.
    secrets: Vec<(String, bool)>,
}

#[expect(clippy::default_trait_access, reason = "the type of the stop signal is no dependency of this crate")]
fn port(daemon: &RunningGateway, service: &'static str) -> Box<dyn Handler> {
    let (env, auth) = (&daemon.env, AuthConfig::new(service, REGION));
    if service == "k2v" {
        return Box::new(K2vApi::new(daemon.gateway.clone(), env.clone(), auth, Default::default()));
    }
    let (unknown, polls) =
        (UnknownNameHandler::new(Default::default(), None), Polls::new(env.clone(), Default::default()));
    let config = S3Config { auth, root_domain: None, unknown, polls };
    Box::new(daemon.offline.port(|gateway| S3Api::new(gateway, env.clone(), config.clone())))
}

impl ApiClient {
    pub(super) async fn create(ctx: &SimContext) -> Result<Self, Failure> {
        let bucket = BucketClient::create(ctx, 0, BUCKET.into()).await?.bucket.id();
        let has_offline_reads = ctx.world.rng("offline reads").random_bool(0.5);
        let credentials = ctx.call(0, |daemon| async move {
            let control = &daemon.gateway.control;
            let key = control.create_key(NewKey::default()).await?;
            control.allow(bucket, &key.id, Permissions::ALL).await?;
            control.set_offline_reads(bucket, has_offline_reads).await?;
            match control.import_key(KeyId(ROTATED_KEY.into()), "first".into(), NewKey::default()).await {
                Ok(_) | Err(DomainError::KeyExists { .. }) => {}
                Err(error) => return Err(error),
            }
            Ok(Credentials::new(REGION, &key.id.0, &key.secret))
        });
        Ok(Self {
            ctx: ctx.clone(),
            bucket,
            credentials: credentials.await?,
            history: History::new(),
            requests: 0,
            items: Vec::new(),
            secrets: vec![("first".into(), true)],
        })
    }

    /// Returns `None` if the request was not answered in full.
    async fn exchange(
        &self,
        (gateway, credentials): (usize, Credentials),
        service: &'static str,
        request: http::request::Builder,
        body: Bytes,
    ) -> Option<Response<Bytes>> {
        let world = &self.ctx.world;
        let request = request.header(header::HOST, HOST).header(header::CONTENT_LENGTH, body.len());
        let mut request =
            request.body(body.clone()).inspect_err(|error| world.fail_run(error.to_string())).ok()?;
        let (operation, target) = (format!("{service} {}", request.method()), request.uri().clone());
        let response = self.ctx.call(gateway, |daemon| async move {
            let sent = async {
                credentials.sign(
                    &mut request,
                    HOST,
                    service,
                    Coverage::Full(&body),
                    daemon.env.wall_millis() / 1000,
                )?;
                handle(&*port(&daemon, service), request).await
            };
            Ok(sent.await.ok())
        });
        let response = response.await.ok()??;
        let status = response.status();
        world.log.event("api", format!("{operation} {target}: {status}"));
        self.ctx.tally(&format!("{operation}: {}", if status.is_success() { "ok" } else { status.as_str() }));
        Some(response)
    }

    /// Returns `None` if the request was not answered in full, or failed for a reason that a client would retry.
    async fn send(
        &self,
        gateway: usize,
        service: &'static str,
        request: http::request::Builder,
        body: Bytes,
    ) -> Option<Response<Bytes>> {
        let target = format!("{service} {:?} {:?}", request.method_ref(), request.uri_ref());
        let response = self.exchange((gateway, self.credentials.clone()), service, request, body).await?;
        let (world, status) = (&self.ctx.world, response.status());
        let text = String::from_utf8_lossy(response.body());
        if status.is_success() || text.contains("NoSuchKey") {
            return Some(response);
        }
        // The gateway's clock can jump after the request was signed.
        if !(status.is_server_error()
            || status == StatusCode::CONFLICT
            || text.contains("RequestTimeTooSkewed")
            || is_stale(&response))
        {
            world.fail_run(format!("{target} is refused with {status}: {text}"));
        }
        None
    }

    /// Puts an object of `len` bytes, or deletes it.
    async fn write(&self, gateway: usize, key: &str, len: Option<u64>) {
        let (request, log) = (Request::builder().uri(format!("/{BUCKET}/{key}")), &self.ctx.world.log);
        let (state, request, body) =
            match len.map(|len| ContentSpec::fresh(key, self.history.generation(), len)) {
                Some(content) => {
                    let request = request.method(Method::PUT).header(CONTENT_HEADER, content.header());
                    let request = with_customer_key(request, customer_key_of(key));
                    (content.state(), request, content.bytes(0..content.len))
                }
                None => (State::Absent, request.method(Method::DELETE), Bytes::new()),
            };
        let pending = self.history.begin(key, state, log.now());
        let response = self.send(gateway, "s3", request, body).await;
        self.history.end(pending, response.map_or(Outcome::Unknown, |_| Outcome::Acked), log.now());
    }

    /// Returns whether a quorum answered.
    async fn read(&self, gateway: usize, key: &str) -> bool {
        let (request, start) = (get_request(key), self.ctx.world.log.now());
        let Some(response) = self.send(gateway, "s3", request, Bytes::new()).await else { return false };
        let header = response.headers().get(CONTENT_HEADER).and_then(|value| value.to_str().ok());
        let content = header.and_then(|text| ContentSpec::from_header(text, response.body().len() as u64));
        let is_intact = |content: &ContentSpec| {
            content.origin.0 == key && content.bytes(0..content.len) == response.body()
        };
        if response.status().is_success() && !content.as_ref().is_some_and(is_intact) {
            self.ctx.record_violation(key, "S3 returned bytes that nobody wrote to this key".into());
        }
        if is_stale(&response) {
            self.ctx.tally("trial: offline reads");
        }
        // A stale read is checked as one that began with the run.
        let start = if is_stale(&response) { Duration::ZERO } else { start };
        self.history.read(
            key,
            content.map_or(State::Absent, |content| content.state()),
            start,
            self.ctx.world.log.now(),
        );
        !is_stale(&response)
    }

    async fn item(&self, gateway: usize, method: Method, number: u32) -> Option<Response<Bytes>> {
        let body = if method == Method::PUT { number.to_string().into() } else { Bytes::new() };
        let request = Request::builder().method(method).uri(format!("/{BUCKET}/items?sort_key={number}"));
        self.send(gateway, "k2v", request.header(header::ACCEPT, "application/octet-stream"), body).await
    }

    async fn replace_secret(&mut self, gateway: usize, secret: String) {
        let (id, sent) = (KeyId(ROTATED_KEY.into()), secret.clone());
        let replaced = self
            .ctx
            .call(gateway, |daemon| async move { daemon.gateway.control.replace_secret(&id, sent).await });
        let is_acknowledged = replaced.await.is_ok();
        // An unanswered replacement may still take effect.
        self.secrets.retain(|(_, was_acknowledged)| !(is_acknowledged && *was_acknowledged));
        self.secrets.push((secret, is_acknowledged));
    }

    pub(super) async fn run(&mut self, until: Duration) {
        let world = self.ctx.world.clone();
        let (random, pause) = (&mut world.rng("api"), until.saturating_sub(world.log.now()) / REQUESTS);
        while world.log.now() < until {
            self.requests += 1;
            let (gateway, newest) =
                (random.random_range(0..world.knobs.gateways.len()), self.requests / REQUESTS_PER_KEY);
            let (key, len) = (format!("api{newest}"), random.random_range(0..2 * world.knobs.size_unit()));
            match random.random_range(0..10) {
                0..3 => self.write(gateway, &key, Some(len)).await,
                3..5 => self.write(gateway, &key, None).await,
                5 => self
                    .items
                    .extend(self.item(gateway, Method::PUT, self.requests).await.map(|_| self.requests)),
                6 => self.replace_secret(gateway, random.random::<u64>().to_string()).await,
                _ => {
                    let key = format!("api{}", random.random_range(0..=newest));
                    self.read_repeatedly(gateway, &key, random.random()).await;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    pub(super) async fn check_quiescent(&self) {
        // The storage nodes must have the data, whatever the gateway remembers.
        let limits = self.ctx.world.knobs.domain.cache;
        let emptied = self.ctx.call(0, move |daemon| async move {
            daemon.membership.cluster().pool().cache().reset(limits);
            Ok(())
        });
        self.ctx.count("emptying the cache", &emptied.await);
        for key in self.history.snapshot().keys() {
            if !self.read(0, key).await {
                self.ctx.world.fail_run(format!("S3 cannot read [{key}] on a quiescent cluster"));
            }
        }
        let key = self
            .ctx
            .call(
                0,
                |daemon| async move { daemon.gateway.control.key_info(&KeyId(ROTATED_KEY.into())).await },
            )
            .await;
        if !key.is_ok_and(|key| self.secrets.iter().any(|(secret, _)| *secret == key.secret)) {
            self.ctx
                .record_violation(ROTATED_KEY, "the access key lacks its last acknowledged secret".into());
        }
        for &number in &self.items {
            let response = self.item(0, Method::GET, number).await;
            if response.as_ref().is_none_or(|response| *response.body() != number.to_string()) {
                self.ctx
                    .world
                    .fail_run(format!("K2V returns {response:?} for the acknowledged item {number}"));
            }
        }
        for (name, key) in &self.history.snapshot() {
            self.ctx.violations.lock().extend(check::reads(name, key));
        }
    }
}

fn get_request(key: &str) -> http::request::Builder {
    with_customer_key(Request::get(format!("/{BUCKET}/{key}")), customer_key_of(key))
}

fn is_stale(response: &Response<Bytes>) -> bool {
    response.headers().contains_key("x-hayloft-stale")
}
