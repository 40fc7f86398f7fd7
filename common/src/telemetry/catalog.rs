//! Describes the metrics of each daemon for the manual, including those that have no series yet.

use super::bandwidth::BandwidthMetrics;
use super::cache::CacheMetrics;
use super::metric::{
    ApiMetrics, BlockBufferMetrics, BlockMetrics, BlockState, ClusterMetrics, CommitMetrics, Description,
    DiskMetrics, IgnoredMetrics, MetricError, Metrics, RpcMetrics, TableMetrics, certificate_expiry,
    peer_rtt, waiting_polls,
};
use super::worker::WorkerMetrics;

/// All metrics, grouped by exporting daemon and sorted by name. An integration test checks the list against running daemons.
#[derive(Debug)]
pub struct Catalog {
    pub both: Vec<Description>,
    pub gateway: Vec<Description>,
    pub storage: Vec<Description>,
}

impl Catalog {
    /// The placeholder for an HTTP port's name in the names of request metrics.
    pub const PORT: &str = "PORT";

    pub fn new() -> Result<Self, MetricError> {
        let m = &Metrics::new("")?;
        let take = || {
            let mut registered = m.take_descriptions();
            registered.sort();
            registered
        };
        BandwidthMetrics::new(m)?;
        RpcMetrics::new(m)?;
        WorkerMetrics::new(m)?;
        let both = take();

        ApiMetrics::new(m, Self::PORT)?;
        BlockBufferMetrics::new(m)?;
        CacheMetrics::new(m)?;
        ClusterMetrics::new(m)?;
        IgnoredMetrics::new(m)?;
        certificate_expiry(m)?;
        peer_rtt(m)?;
        waiting_polls(m)?;
        let gateway = take();

        BlockMetrics::new(m)?;
        BlockState::new(m)?;
        CommitMetrics::new(m)?;
        DiskMetrics::new(m)?;
        TableMetrics::new(m)?;
        Ok(Self { both, gateway, storage: take() })
    }
}
