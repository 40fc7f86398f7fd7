//! Health alerts: sends a message to subscribed webhooks when a problem begins, and when it ends.
//!
//! Every gateway monitors the cluster, but only the holder of the alert lease reports cluster-wide problems. Sent alerts are stored in a
//! shared record, so that they are not repeated after a restart or a change of lease holder.
//!
//! The lease is kept in a storage node's memory and needs no quorum. A gateway that cannot request the lease sends alerts anyway, because a
//! duplicate alert is better than a missed one.

mod message;
mod state;
#[cfg(test)]
mod tests;

use super::health::{Monitor, assess, unresolved_failures};
use hayloft_common::env::BackOff;
use hayloft_common::schema::setting::number::ALERTS;
use hayloft_common::schema::setting::{Destination, Targets, Webhook};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::{DomainError, Gateway, Shard};
use hayloft_gateway_jobs::delivery::{Throttles, WebhookClient, waiting_alerts};
use hayloft_gateway_jobs::lease::NodeLease;
use hayloft_proto::admin::ClusterHealth;
use message::Message;
use parking_lot::Mutex;
use state::{Alert, AlertScope, Record, Tracker};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const LEASE: &str = "alerts";
const LEASE_SHARD: Shard = Shard { bucket: Targets::BUCKET, index: 0 };
/// The interval between observations.
const INTERVAL: Duration = Duration::from_secs(2);
/// The maximum age of node reports while something changes. It exceeds the admin API's poll interval, so that a gateway with an admin port does not poll twice.
const REPORT_MAX_AGE: Duration = Duration::from_secs(6);
/// How often to refresh the change feeds' status and the cached record of sent alerts. The cache is used when the quorum is lost.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// The longest that reading and writing the record may delay an alert.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// The backoff after failed deliveries.
const RETRY: BackOff = BackOff { first: Duration::from_secs(5), longest: Duration::from_mins(2) };

pub struct Alerts {
    gateway: Arc<Gateway>,
    monitor: Arc<Monitor>,
    throttles: Throttles,
    /// Identifies this gateway in the record, across restarts.
    instance: String,
    hostname: String,
    scope: Mutex<AlertScope>,
    /// The targets whose last delivery failed.
    retries: Mutex<BTreeMap<String, Retry>>,
}

#[derive(Clone, Copy)]
struct Retry {
    at: Duration,
    failures: u32,
}

fn receivers(targets: Targets) -> BTreeMap<String, Webhook> {
    let webhooks = targets.0.into_iter().filter_map(|(name, target)| match target.destination {
        Destination::Webhook(webhook) if target.alerts => Some((name, webhook)),
        _ => None,
    });
    webhooks.collect()
}

impl Worker<Gateway> for Alerts {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "health alerts"
    }

    /// Runs while at least one target subscribes to alerts. With no subscribers, it sends no requests.
    async fn step(&self, _: &Arc<Gateway>, report: &Report) -> Result<Next, Infallible> {
        report.set_busy(false);
        if !self.receivers().is_empty() {
            // The lease is renewed separately, because a slow receiver can take longer than the lease's TTL.
            tokio::select! { biased;
                () = Box::pin(self.maintain_lease()) => {}
                () = Box::pin(self.watch(report)) => {}
            }
        }
        Ok(Next::After(INTERVAL))
    }
}

impl Alerts {
    pub fn new(gateway: Arc<Gateway>, monitor: Arc<Monitor>, throttles: Throttles, instance: String) -> Self {
        let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self {
            gateway,
            monitor,
            throttles,
            instance,
            hostname,
            scope: Mutex::new(AlertScope::Own),
            retries: Mutex::default(),
        }
    }

    fn now(&self) -> Duration {
        self.gateway.env().now()
    }

    fn machine(&self) -> String {
        self.monitor.own_machine(&self.hostname)
    }

    fn receivers(&self) -> BTreeMap<String, Webhook> {
        receivers(self.gateway.control.last_known_targets())
    }

    async fn maintain_lease(&self) {
        let lease = NodeLease { gateway: &self.gateway, shard: LEASE_SHARD, name: LEASE };
        let mut last_response_at = self.now();
        loop {
            let lease_result = if self.are_all_backing_off() {
                // Lets the lease expire, so that it passes to a gateway that may reach the receivers.
                Some(false)
            } else {
                timeout(NodeLease::TTL, lease.take()).await.ok().and_then(Result::ok)
            };
            match lease_result {
                Some(is_holder) => {
                    last_response_at = self.now();
                    *self.scope.lock() = if is_holder { AlertScope::Cluster } else { AlertScope::Own };
                }
                None if self.now().saturating_sub(last_response_at) >= NodeLease::TTL => {
                    *self.scope.lock() = AlertScope::Cluster;
                }
                None => {}
            }
            sleep(NodeLease::RENEW_INTERVAL).await;
        }
    }

    /// Whether deliveries to every receiver have failed, and are not to be retried yet.
    fn are_all_backing_off(&self) -> bool {
        self.receivers().keys().all(|name| self.is_backing_off(name))
    }

    /// The highest failure count among the deliveries that are still being retried.
    fn failed_retries(&self) -> u32 {
        let is_current = |retry: &&Retry| self.now() < retry.at + RETRY.longest;
        self.retries.lock().values().filter(is_current).map(|retry| retry.failures).max().unwrap_or(0)
    }

    fn is_backing_off(&self, target: &str) -> bool {
        self.retries.lock().get(target).is_some_and(|retry| self.now() < retry.at)
    }

    /// Monitors the cluster and sends alerts, until no target subscribes to them.
    async fn watch(&self, report: &Report) {
        let mut tracker = Tracker::new(self.instance.clone(), self.now());
        let mut refresh_at = Duration::ZERO;
        loop {
            let health = self.observe(&mut tracker).await;
            let has_no_receivers = self.receivers().is_empty();
            if has_no_receivers
                || self.now() >= refresh_at
                || tracker.has_unsaved()
                || !self.due(&tracker).is_empty()
            {
                self.synchronize(&mut tracker).await;
                refresh_at = self.now() + REFRESH_INTERVAL;
            }
            if has_no_receivers {
                report.failed_retries(0);
                return self.retries.lock().clear();
            }
            let mut due = self.due(&tracker);
            if !due.is_empty() && self.monitor.facts().is_gateway_removed() {
                due.clear();
            }
            let sent =
                due.iter().map(|(name, webhook, alert)| self.deliver(name, webhook, alert, &health, report));
            for ((name, _, alert), is_delivered) in due.iter().zip(futures::future::join_all(sent).await) {
                if is_delivered {
                    tracker.delivered(name, alert);
                }
            }
            self.announce_throttled_alerts().await;
            report.failed_retries(self.failed_retries());
            if !due.is_empty() {
                self.synchronize(&mut tracker).await;
            }
            sleep(INTERVAL).await;
        }
    }

    async fn announce_throttled_alerts(&self) {
        let mut waiting = self.receivers();
        waiting.retain(|_, webhook| self.throttles.of(self.gateway.env(), webhook).is_reserved_for_alert());
        if !waiting.is_empty() {
            waiting_alerts::announce(&self.gateway, waiting.into_keys().collect()).await;
        }
    }

    async fn observe(&self, tracker: &mut Tracker) -> ClusterHealth {
        self.monitor.survey_feeds(REFRESH_INTERVAL);
        self.monitor.poll_nodes_unless_idle(REPORT_MAX_AGE).await;
        let facts = self.monitor.facts();
        let health = assess(&facts);
        let mut observation =
            message::observation(&health, facts.feeds.is_some(), &self.instance, &self.machine());
        let failures = unresolved_failures(facts.feeds.as_deref().unwrap_or_default()).into_iter();
        observation.lingering =
            failures.map(|problem| message::to_alert(problem.into_detail(), &self.instance)).collect();
        tracker.observe(self.now(), observation);
        health
    }

    /// The alerts to send now. A rate-limited alert is left out, and reserves the webhook's next request slot.
    fn due(&self, tracker: &Tracker) -> Vec<(String, Webhook, Alert)> {
        let scope = *self.scope.lock();
        let ready = self.receivers().into_iter().filter(|(name, _)| !self.is_backing_off(name));
        ready
            .filter_map(|(name, webhook)| tracker.due(&name, scope).map(|alert| (name, webhook, alert)))
            .filter(|(_, webhook, _)| self.throttles.of(self.gateway.env(), webhook).reserve_for_alert())
            .collect()
    }

    /// Reads the record, and adds what this gateway has delivered. After a failure the tracker keeps its current state.
    async fn synchronize(&self, tracker: &mut Tracker) {
        let control = &self.gateway.control;
        let synchronized = async {
            let settings = control.read_settings(Targets::BUCKET).await?;
            let stored: Record = match settings.row.document(ALERTS).map(serde_json::from_slice) {
                Some(Ok(record)) => record,
                Some(Err(error)) => {
                    tracing::warn!(%error, "the record of sent alerts cannot be parsed, so alerts may be repeated");
                    Record::default()
                }
                None => Record::default(),
            };
            // Read the targets after the record. In the other order, a newly added target could look removed and lose its entries.
            let receivers = receivers(control.active_targets().await?);
            let names: Vec<&str> = receivers.keys().map(String::as_str).collect();
            if let Some(record) = tracker.merge(&stored, &names) {
                control.set_record(Targets::BUCKET, ALERTS, &record).await?;
            }
            Ok::<(), DomainError>(())
        };
        match timeout(STORE_TIMEOUT, Box::pin(synchronized)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot update the record of sent alerts"),
            Err(_) => tracing::debug!("the update of the record of sent alerts timed out"),
        }
    }

    /// Returns whether the receiver accepted the message.
    async fn deliver(
        &self,
        name: &str,
        webhook: &Webhook,
        alert: &Alert,
        health: &ClusterHealth,
        report: &Report,
    ) -> bool {
        let message = Message::new(alert, health, &self.machine(), &self.hostname);
        let throttle = self.throttles.of(self.gateway.env(), webhook);
        let posted = async {
            let client = WebhookClient::new(self.gateway.env(), webhook)?.with_throttle(throttle.clone());
            client.post_with(&message, &message.text, Some(message.heading())).await
        };
        let result = posted.await;
        match &result {
            Err(error) if error.is_rate_limit() => _ = throttle.reserve_for_alert(),
            _ => throttle.release_from_alert(),
        }
        let Err(error) = result else {
            tracing::info!(receiver = name, title = message.title, "sent a health alert");
            self.retries.lock().remove(name);
            report.count(1, 0);
            return true;
        };
        tracing::warn!(
            receiver = name,
            error = format!("{error:#}"),
            "cannot send a health alert; will retry"
        );
        report.error(self.now(), &format!("target {name}: {error}"));
        let mut retries = self.retries.lock();
        let failures = retries.get(name).map_or(1, |retry| retry.failures.saturating_add(1));
        // Add no backoff after a rate limit response, because the webhook's throttle already delays the retry.
        let wait = if error.is_rate_limit() { Duration::ZERO } else { RETRY.wait(failures) };
        retries.insert(name.to_owned(), Retry { at: self.now() + wait, failures });
        false
    }
}
