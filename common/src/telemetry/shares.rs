//! Metrics of erasure coding and witnesses. They are 0 in a cluster that uses neither.
//!
//! To *trim* a block is to reduce a whole copy to the part that the node must keep. A *witness* stores all metadata, but keeps blocks
//! only temporarily, in its *spool*.

use prometheus::IntGauge;

/// Per-node metrics, exported by a storage node.
#[derive(Clone, Debug)]
pub struct NodeShareMetrics {
    pub fragments: IntGauge,
    pub fragment_bytes: IntGauge,
    pub trim_bytes: IntGauge,
}

impl NodeShareMetrics {
    /// `gauge` registers a metric with its name and help text.
    pub(super) fn new<E>(gauge: impl Fn(&str, &str) -> Result<IntGauge, E>) -> Result<Self, E> {
        Ok(Self {
            fragments: gauge("hayloft_block_fragments", "Blocks of which this node stores a fragment")?,
            fragment_bytes: gauge("hayloft_block_fragment_bytes", "Bytes of the fragments on this node")?,
            trim_bytes: gauge("hayloft_block_trim_bytes", "Bytes of whole copies that wait to be trimmed")?,
        })
    }
}

/// Cluster-wide metrics, exported by a gateway.
#[derive(Clone, Debug)]
pub struct ClusterShareMetrics {
    pub fragment_bytes: IntGauge,
    pub trim_bytes: IntGauge,
    pub partitions_without_spare: IntGauge,
    pub coded_free_bytes: IntGauge,
    pub coded_capacity_bytes: IntGauge,
    pub spool_used_bytes: IntGauge,
    pub spool_limit_bytes: IntGauge,
}

impl ClusterShareMetrics {
    /// `gauge` registers a metric with its name and help text.
    pub(super) fn new<E>(gauge: impl Fn(&str, &str) -> Result<IntGauge, E>) -> Result<Self, E> {
        Ok(Self {
            fragment_bytes: gauge(
                "hayloft_cluster_fragment_bytes",
                "Bytes of fragments on the nodes that answer",
            )?,
            trim_bytes: gauge(
                "hayloft_cluster_trim_bytes",
                "Bytes of whole copies that wait to be trimmed on the nodes that answer",
            )?,
            partitions_without_spare: gauge(
                "hayloft_cluster_partitions_without_spare",
                "Partitions with erasure coding or a witness whose blocks would not survive another loss",
            )?,
            coded_free_bytes: gauge(
                "hayloft_cluster_coded_free_bytes",
                "Usable free bytes if only coded data is added; 0 without erasure coding",
            )?,
            coded_capacity_bytes: gauge(
                "hayloft_cluster_coded_capacity_bytes",
                "Usable bytes if only coded data is stored; 0 without erasure coding",
            )?,
            spool_used_bytes: gauge(
                "hayloft_witness_spool_used_bytes",
                "Bytes in the witness's spool; 0 while it does not answer",
            )?,
            spool_limit_bytes: gauge(
                "hayloft_witness_spool_limit_bytes",
                "Size of the witness's spool; 0 without a witness",
            )?,
        })
    }
}
