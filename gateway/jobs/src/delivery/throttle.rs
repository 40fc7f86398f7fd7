//! Obeys the rate limits of webhooks. All of a gateway's senders to one URL share a pause, whatever their bucket or shard.
//!
//! After a pause, requests are sent one at a time until several in a row are not throttled. Health alerts take priority over events.

use hayloft_common::env::{BackOff, Env};
use hayloft_common::schema::setting::Webhook;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// The backoff used when the receiver specifies no delay.
const PAUSE: BackOff = BackOff { first: Duration::from_secs(2), longest: Duration::from_mins(5) };
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Caps `Retry-After`, so that a bad value cannot stall delivery long enough for the feed to drop events.
const MAX_PAUSE: Duration = Duration::from_hours(1);
/// Unthrottled requests needed after a pause before concurrency resumes. A single success may occur while the limit still applies.
const SERIAL_REQUESTS: u32 = 16;
/// How long an alert's reservation lasts unless renewed. It expires because the alert may have become obsolete.
const ALERT_RESERVATION_TTL: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The rate-limited webhooks of one gateway, by URL. Clones share them.
#[derive(Clone, Default)]
pub struct Throttles(Arc<Mutex<BTreeMap<String, Limit>>>);

#[derive(Default)]
struct Limit {
    /// The URL's scheme, host and port.
    server: String,
    paused_until: Duration,
    /// The current level of the [`PAUSE`] backoff.
    level: u32,
    unthrottled_requests: u32,
    alert_until: Duration,
    /// Serializes requests. Waiters are served in order, so a busy bucket does not starve the others.
    serial: Arc<tokio::sync::Mutex<()>>,
}

/// The rate limit of one webhook.
#[derive(Clone)]
pub struct Throttle {
    all: Throttles,
    env: Env,
    url: String,
    server: String,
}

/// Permission for one request, held until its response.
pub(super) struct SendPermit(Option<OwnedMutexGuard<()>>);

impl SendPermit {
    pub(super) fn is_limited(&self) -> bool {
        self.0.is_some()
    }
}

impl Throttles {
    pub fn of(&self, env: &Env, webhook: &Webhook) -> Throttle {
        let server = webhook.split_url().map_or("", |(server, _)| server).to_owned();
        Throttle { all: self.clone(), env: env.clone(), url: webhook.url.clone(), server }
    }
}

impl Throttle {
    /// Waits until an event may be sent.
    pub(super) async fn acquire(&self) -> SendPermit {
        let serial = self.all.0.lock().get(&self.url).map(|limit| limit.serial.clone());
        let Some(serial) = serial else { return SendPermit(None) };
        let guard = serial.lock_owned().await;
        self.until_resumed().await;
        SendPermit(Some(guard))
    }

    pub(super) async fn until_resumed(&self) {
        while !self.wait().is_zero() {
            tokio::time::sleep(self.wait().min(POLL_INTERVAL)).await;
        }
    }

    /// The remaining wait. Alerts to other URLs of the server count too, because ntfy has one limit for all of a client's topics.
    fn wait(&self) -> Duration {
        let all = self.all.0.lock();
        let alerts = all.values().filter(|limit| limit.server == self.server).map(|limit| limit.alert_until);
        let until = alerts.chain(all.get(&self.url).map(|limit| limit.paused_until)).max();
        until.unwrap_or_default().saturating_sub(self.env.now())
    }

    /// Reserves the first request after a pause for an alert. Returns whether it may be sent now.
    pub fn reserve_for_alert(&self) -> bool {
        let now = self.env.now();
        self.all.0.lock().get_mut(&self.url).is_none_or(|limit| {
            if limit.paused_until < now + ALERT_RESERVATION_TTL {
                limit.alert_until = now + ALERT_RESERVATION_TTL;
            }
            limit.paused_until <= now
        })
    }

    pub fn is_reserved_for_alert(&self) -> bool {
        self.all.0.lock().get(&self.url).is_some_and(|limit| self.env.now() < limit.alert_until)
    }

    pub fn release_from_alert(&self) {
        if let Some(limit) = self.all.0.lock().get_mut(&self.url) {
            limit.alert_until = Duration::ZERO;
        }
    }

    /// Records a response that requests a pause. `requested` is its length, if specified.
    pub(super) fn pause(&self, requested: Option<Duration>) {
        let (now, mut all) = (self.env.now(), self.all.0.lock());
        // Forgets the URLs that are no longer used.
        all.retain(|_, limit| now < limit.paused_until + MAX_PAUSE);
        let limit = all
            .entry(self.url.clone())
            .or_insert_with(|| Limit { server: self.server.clone(), ..Limit::default() });
        // Raise the level only once per pause, because several requests may have been in flight when the pause began.
        if limit.paused_until <= now && PAUSE.wait(limit.level) < PAUSE.longest {
            limit.level += 1;
        }
        let pause =
            requested.map_or(PAUSE.wait(limit.level), |requested| requested.clamp(MIN_PAUSE, MAX_PAUSE));
        limit.paused_until = limit.paused_until.max(now + pause);
        limit.unthrottled_requests = 0;
    }

    /// Records a response that asks for no pause.
    pub(super) fn record_unthrottled(&self) {
        let (now, mut all) = (self.env.now(), self.all.0.lock());
        let Some(limit) = all.get_mut(&self.url).filter(|limit| limit.paused_until <= now) else { return };
        limit.level = limit.level.saturating_sub(1);
        limit.unthrottled_requests += 1;
        if limit.unthrottled_requests >= SERIAL_REQUESTS {
            all.remove(&self.url);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    fn throttles<const N: usize>(urls: [&str; N]) -> [Throttle; N] {
        let (all, env) = (Throttles::default(), Env::real());
        urls.map(|url| all.of(&env, &Webhook { url: url.into(), ..Webhook::default() }))
    }

    fn end_pauses(throttle: &Throttle) {
        for limit in throttle.all.0.lock().values_mut() {
            limit.paused_until = throttle.env.now();
        }
    }

    fn may_send(throttle: &Throttle) -> bool {
        throttle.acquire().now_or_never().is_some()
    }

    #[tokio::test]
    async fn a_pause_covers_all_senders_to_a_url_and_ends_with_single_requests() {
        let [first, second, other] = throttles(["http://a/1", "http://a/1", "http://a/2"]);
        first.pause(Some(Duration::MAX));
        for _ in 0..SERIAL_REQUESTS {
            second.record_unthrottled();
        }
        assert!(!may_send(&second) && may_send(&other) && second.wait() <= MAX_PAUSE);
        end_pauses(&first);
        for _ in 0..SERIAL_REQUESTS {
            let _permit = first.acquire().await;
            assert!(!may_send(&second));
            first.record_unthrottled();
        }
        assert!(!second.acquire().await.is_limited());
    }

    #[tokio::test]
    async fn alerts_have_priority_over_throttled_events_to_the_same_server() {
        let all = throttles(["http://a/alerts", "http://a/events", "http://b/events"]);
        for throttle in &all {
            throttle.pause(Some(Duration::from_secs(10)));
        }
        let alerts = &all[0];
        assert!(!alerts.reserve_for_alert());
        end_pauses(alerts);
        assert_eq!(all.each_ref().map(may_send), [false, false, true]);
        assert!(alerts.reserve_for_alert());
        alerts.release_from_alert();
        assert!(all.iter().all(may_send));
    }
}
