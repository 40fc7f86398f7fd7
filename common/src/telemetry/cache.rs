//! Metrics of a gateway's cache of blocks from other sites: `hayloft_cache_…`.

use super::metric::{MetricError, Metrics, MirroredCounter};
use crate::cache::ReadCache;
use prometheus::IntGauge;

#[derive(Clone)]
pub struct CacheMetrics {
    hits: MirroredCounter,
    misses: MirroredCounter,
    saved_bytes: MirroredCounter,
    fetched_bytes: MirroredCounter,
    used_bytes: IntGauge,
    limit_bytes: IntGauge,
}

impl CacheMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let counter = |name, help| Ok::<_, MetricError>(MirroredCounter(m.int_counter(name, help)?));
        Ok(Self {
            hits: counter("hayloft_cache_hits_total", "Reads of distant blocks that had been read before")?,
            misses: counter(
                "hayloft_cache_misses_total",
                "Reads of distant blocks that were fetched or read ahead",
            )?,
            saved_bytes: counter(
                "hayloft_cache_saved_bytes_total",
                "Bytes that other sites did not send again",
            )?,
            fetched_bytes: counter(
                "hayloft_cache_fetched_bytes_total",
                "Bytes fetched for misses and read-ahead",
            )?,
            used_bytes: m.int_gauge("hayloft_cache_used_bytes", "Memory that the cache uses")?,
            limit_bytes: m.int_gauge("hayloft_cache_limit_bytes", "The value of `cache.data_size`")?,
        })
    }

    pub fn update(&self, cache: &ReadCache) {
        let totals = cache.totals();
        self.hits.set(totals.hits);
        self.misses.set(totals.misses);
        self.saved_bytes.set(totals.saved_bytes);
        self.fetched_bytes.set(totals.fetched_bytes);
        self.used_bytes.set(i64::try_from(cache.used_bytes()).unwrap_or(i64::MAX));
        self.limit_bytes.set(i64::try_from(cache.capacity()).unwrap_or(i64::MAX));
    }
}
