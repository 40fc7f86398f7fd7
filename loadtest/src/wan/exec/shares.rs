//! Estimates which of a program's operations have caused the bytes between sites. Pure.
//!
//! Packets do not say which request they belong to. The bytes of each interval are divided among the requests in flight, by the rates of their bodies.

use super::conversation::Exchange;
use std::collections::BTreeMap;
use std::time::Duration;

/// The last copy of an upload follows its response.
const UPLOAD_TAIL: Duration = Duration::from_secs(1);
/// The weight of a request without a body, in bytes.
const HEAD_BYTES: u64 = 1_000;

/// The mean bytes per call. `readings` has the meter's value at rising times, from before the first request until after the last.
pub(super) fn per_call(exchanges: &[Exchange], readings: &[(Duration, f64)]) -> BTreeMap<&'static str, f64> {
    // Interval `n` ends at reading `n`.
    let interval_of = |time| readings.partition_point(|(at, _)| *at < time).min(readings.len() - 1);
    let claim = |exchange: &Exchange| {
        let tail = if exchange.sent > 0 { UPLOAD_TAIL } else { Duration::ZERO };
        let (first, last) = (interval_of(exchange.began), interval_of(exchange.ended + tail));
        (first..=last, (exchange.sent + exchange.received + HEAD_BYTES) as f64 / (last + 1 - first) as f64)
    };
    if readings.is_empty() {
        return BTreeMap::new();
    }
    let (mut weights, mut bytes) = (vec![0.0; readings.len()], vec![0.0; readings.len()]);
    for (intervals, weight) in exchanges.iter().map(claim) {
        weights[intervals].iter_mut().for_each(|sum| *sum += weight);
    }
    // Bytes without a request in flight belong to the last requests.
    let mut claimed = 0;
    for index in 1..readings.len() {
        claimed = if weights[index] > 0.0 { index } else { claimed };
        bytes[claimed] += readings[index].1 - readings[index - 1].1;
    }
    let mut totals: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
    for exchange in exchanges {
        let ((intervals, weight), (sum, calls)) =
            (claim(exchange), totals.entry(exchange.operation).or_default());
        *sum += intervals.map(|index| bytes[index] * weight / weights[index]).sum::<f64>();
        *calls += 1.0;
    }
    totals.into_iter().map(|(name, (sum, calls))| (name, sum.max(0.0) / calls)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_copies_belong_to_the_upload_and_not_to_the_next_request() {
        let at = Duration::from_millis;
        let exchange = |operation, began, ended, sent| Exchange {
            operation,
            began: at(began),
            ended: at(ended),
            sent,
            ..Exchange::default()
        };
        let exchanges = [
            exchange("put", 10, 190, 10_000_000),
            exchange("head", 210, 290, 0),
            exchange("get", 2010, 2090, 0),
        ];
        let sent = |tenth: u64| 1e6 * tenth.min(4) as f64 + if tenth > 22 { 5e5 } else { 0.0 };
        let readings: Vec<_> = (0..30).map(|tenth| (at(100 * tenth), sent(tenth))).collect();
        let bytes = per_call(&exchanges, &readings);
        assert!(
            bytes["put"] > 3.99e6 && bytes["head"] < 2e3 && (bytes["get"] - 5e5).abs() < 1.0,
            "{bytes:?}"
        );
    }
}
