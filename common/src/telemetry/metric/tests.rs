//! Tests that metrics are registered once, and are rendered under the names that dashboards use.

use super::*;

fn register_all(m: &Metrics) -> Result<(ApiMetrics, ClusterMetrics, DiskMetrics, TableMetrics), MetricError> {
    RpcMetrics::new(m)?;
    BlockMetrics::new(m)?;
    BlockState::new(m)?;
    BlockBufferMetrics::new(m)?;
    CommitMetrics::new(m)?;
    IgnoredMetrics::new(m)?;
    certificate_expiry(m)?;
    peer_rtt(m)?;
    Ok((ApiMetrics::new(m, "s3")?, ClusterMetrics::new(m)?, DiskMetrics::new(m)?, TableMetrics::new(m)?))
}

#[test]
fn every_family_registers_once_and_renders_under_the_names_dashboards_expect() {
    let metrics = Metrics::new("1.2.3").unwrap();
    let (api, cluster, disk, table) = register_all(&metrics).unwrap();
    api.observe("PutObject", 200, 0.02);
    api.observe("PutObject", 503, 0.02);
    cluster.set_replication_factor(3);
    disk.set("data", 10, 100);
    table.size.with_label_values(&["object"]).set(7);
    let text = metrics.render().unwrap();
    for line in [
        "hayloft_build_info{version=\"1.2.3\"} 1",
        "garage_build_info{version=\"1.2.3\"} 1",
        "api_s3_request_counter{api_endpoint=\"PutObject\"} 2",
        "api_s3_error_counter{api_endpoint=\"PutObject\",status_code=\"503\"} 1",
        "api_s3_request_duration_count{api_endpoint=\"PutObject\"} 2",
        "garage_replication_factor 3",
        "garage_local_disk_avail{volume=\"data\"} 10",
        "hayloft_local_disk_total{volume=\"data\"} 100",
        "block_resync_errored_blocks 0",
        "table_size{table_name=\"object\"} 7",
        "cluster_available 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
    assert!(register_all(&metrics).is_err(), "the same name twice is refused");
}

#[test]
fn samplers_run_before_each_scrape() {
    let metrics = Metrics::new("x").unwrap();
    let gauges = BlockBufferMetrics::new(&metrics).unwrap();
    let gauge = gauges.ram_buffer_free_kb.clone();
    metrics.on_scrape(move || gauge.set(gauge.get() + 5));
    assert!(metrics.render().unwrap().contains("block_ram_buffer_free_kb 5"));
    assert!(metrics.render().unwrap().contains("block_ram_buffer_free_kb 10"));
}
