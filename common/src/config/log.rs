//! The `[log]` and `[trace]` sections of a daemon's configuration.

use super::check::Check;
use serde::Deserialize;

/// Settings of the log, which is written to standard error.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    pub format: LogFormat,
    /// A level (`error warn info debug trace`), or a filter by module such as `info,hayloft_proto=debug`.
    /// The variable `RUST_LOG` overrides it.
    pub level: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object a line.
    Json,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Text, level: "info,fjall=warn,lsm_tree=warn".into() }
    }
}

/// Export of traces (OpenTelemetry over HTTP).
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TraceConfig {
    /// The collector, such as `http://127.0.0.1:4318` (plain HTTP; `/v1/traces` is added). None: no export.
    pub otlp_endpoint: Option<String>,
    /// The fraction of traces to export, from 0 to 1. A trace that a peer started follows the peer's sampling decision.
    pub sample_ratio: f64,
}

impl Default for TraceConfig {
    fn default() -> Self {
        Self { otlp_endpoint: None, sample_ratio: 1.0 }
    }
}

impl LogConfig {
    pub(super) fn check(&self, check: &mut Check<'_>) {
        use tracing_subscriber::EnvFilter;
        if let Err(error) = EnvFilter::builder().parse(&self.level) {
            check.fail("log.level", format!("`{}` is not a valid log filter: {error}", self.level));
        }
    }
}

impl TraceConfig {
    pub(super) fn check(&self, check: &mut Check<'_>) {
        if let Some(url) = &self.otlp_endpoint
            && (!url.starts_with("http://") || url.len() <= "http://".len())
        {
            let text = format!(
                "`{url}` is not a supported collector URL: use http://HOST:PORT (for TLS, forward through a local collector)"
            );
            check.fail("trace.otlp_endpoint", text);
        }
        if !(0.0..=1.0).contains(&self.sample_ratio) {
            check.fail("trace.sample_ratio", format!("{} is not between 0 and 1", self.sample_ratio));
        }
    }
}
