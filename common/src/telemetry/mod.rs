//! Logs, traces and metrics of a process.
//!
//! [`init`] sets up log lines on standard error and, if a collector is configured, the export of spans.
//! It is called once by a program's `main`; libraries only use the `tracing` macros. Metrics
//! ([`metric`]) belong to a node, not to the process, because the simulator runs many nodes in one process.

pub mod bandwidth;
pub mod cache;
pub mod catalog;
pub mod feed;
pub mod lazy_span;
pub mod libraries;
pub mod metric;
mod process;
pub mod recovery;
pub mod shares;
pub mod space;
pub mod span;
pub mod totals;
pub mod worker;

use crate::config::{LogConfig, LogFormat, TraceConfig};
use crate::env::Env;
use crate::terminal::printable;
use lazy_span::InLazySpan;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::runtime::Tokio;
use opentelemetry_sdk::trace::span_processor_with_async_runtime::BatchSpanProcessor;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::{SetGlobalDefaultError, set_global_default};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{EnvFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{Layer as _, Registry, reload};

/// See [`traces_enabled`].
static TRACES_ENABLED: AtomicBool = AtomicBool::new(false);

/// Why telemetry could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("`{filter}` (RUST_LOG, or `log.level`) is not a valid log filter: {reason}")]
    Filter { filter: String, reason: String },
    #[error("cannot export traces to {endpoint}: {source}")]
    Exporter { endpoint: String, source: ExporterBuildError },
    #[error("cannot change the log level: {0}")]
    Reload(#[from] reload::Error),
    #[error("logging was already set up in this process: {0}")]
    AlreadyInitialized(#[from] SetGlobalDefaultError),
}

/// Keeps the export of traces going; [`Telemetry::shutdown`] flushes the remaining spans.
#[must_use = "call `shutdown` at the end, or the last spans are lost"]
#[derive(Debug)]
pub struct Telemetry {
    provider: Option<SdkTracerProvider>,
    log_filter: LogFilterHandle,
}

/// A handle for changing this process's log filter.
#[derive(Debug, Clone)]
pub struct LogFilterHandle(reload::Handle<EnvFilter, Registry>);

impl LogFilterHandle {
    /// Applies a new log level. `RUST_LOG` still takes precedence.
    pub fn change(&self, log: &LogConfig) -> Result<(), TelemetryError> {
        self.0.reload(log_filter(log, std::env::var("RUST_LOG").ok())?)?;
        libraries::install_bridge();
        Ok(())
    }
}

impl Telemetry {
    /// Returns a handle for changing the log level at runtime.
    pub fn log_filter_handle(&self) -> LogFilterHandle {
        self.log_filter.clone()
    }

    /// Flushes pending spans, for at most five seconds. Failures are only logged, because the process is exiting.
    pub async fn shutdown(self, env: &Env) {
        let Some(provider) = self.provider else { return };
        // Blocks until the exporter's task, which runs on this runtime, is done.
        match env.run_blocking(move || provider.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot export the remaining traces at shutdown"),
            Err(error) => tracing::warn!(%error, "cannot export the remaining traces at shutdown"),
        }
    }
}

/// The filter of log lines: `RUST_LOG`, else the configured level.
fn log_filter(log: &LogConfig, rust_log: Option<String>) -> Result<EnvFilter, TelemetryError> {
    let filter = rust_log.filter(|filter| !filter.trim().is_empty()).unwrap_or_else(|| log.level.clone());
    EnvFilter::builder()
        .parse(with_nested_crates(&filter))
        .inspect(|_| lazy_span::FILTER_NEEDS_SPANS.store(filter.contains('['), Ordering::Relaxed))
        .map_err(|error| TelemetryError::Filter { reason: error.to_string(), filter })
}

/// Translates the public paths of modules into the crates that define them, which is what log targets name.
fn with_nested_crates(filter: &str) -> String {
    let filter = filter.replace("hayloft_proto::", "hayloft_proto_rpc::");
    ["data", "http", "api", "remote", "jobs", "admin"].iter().fold(filter, |filter, layer| {
        filter.replace(&format!("hayloft_gateway::{layer}"), &format!("hayloft_gateway_{layer}"))
    })
}

/// Whether spans are exported. If not, callers can skip recording expensive fields.
pub fn traces_enabled() -> bool {
    TRACES_ENABLED.load(Ordering::Relaxed)
}

/// Escapes all fields, so that no value can add a line to the log or control a terminal.
struct PrintableFields;

impl<'w> FormatFields<'w> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

/// Sets up logs, and traces if a collector is configured. `service` names this program in traces
/// (`hayloft-storage`). Must be called on a tokio runtime if a collector is configured.
pub fn init(log: &LogConfig, trace: &TraceConfig, service: &str) -> Result<Telemetry, TelemetryError> {
    let (filter, handle) = reload::Layer::new(log_filter(log, std::env::var("RUST_LOG").ok())?);
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let lines = match log.format {
        LogFormat::Text => lines
            .fmt_fields(PrintableFields)
            .with_ansi(std::io::stderr().is_terminal())
            .map_event_format(InLazySpan)
            .boxed(),
        LogFormat::Json => lines.json().flatten_event(true).map_event_format(InLazySpan).boxed(),
    };
    let provider = match &trace.otlp_endpoint {
        Some(endpoint) => Some(exporter(endpoint, trace.sample_ratio, service)?),
        None => None,
    };
    let spans = provider.as_ref().map(|provider| {
        // Export only Hayloft's own spans, because those of libraries are of no use to an operator.
        let targets = Targets::new().with_target("hayloft", LevelFilter::DEBUG);
        tracing_opentelemetry::layer().with_tracer(provider.tracer(service.to_owned())).with_filter(targets)
    });
    if provider.is_some() {
        TRACES_ENABLED.store(true, Ordering::Relaxed);
        opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    }
    set_global_default(Registry::default().with(lines.with_filter(filter)).with(spans))?;
    libraries::install_bridge();
    Ok(Telemetry { provider, log_filter: LogFilterHandle(handle) })
}

/// Exports spans in batches over HTTP, from a task on this runtime.
fn exporter(endpoint: &str, ratio: f64, service: &str) -> Result<SdkTracerProvider, TelemetryError> {
    let url = format!("{}/v1/traces", endpoint.trim_end_matches('/'));
    let exporter = SpanExporter::builder()
        .with_http()
        .with_endpoint(url)
        .build()
        .map_err(|source| TelemetryError::Exporter { endpoint: endpoint.to_owned(), source })?;
    // The exporter's HTTP client lives on tokio, so the batches must be sent from there too.
    let processor = BatchSpanProcessor::builder(exporter, Tokio).build();
    // The gateways of a pool share their key, and may share a host.
    let host = crate::process::host_name();
    let instance = format!("{host}-{}", hex::encode(Env::real().random_bytes::<4>()));
    let resource = Resource::builder()
        .with_attributes([KeyValue::new("service.instance.id", instance), KeyValue::new("host.name", host)])
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        // `OTEL_RESOURCE_ATTRIBUTES` takes precedence.
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_service_name(service.to_owned());
    Ok(SdkTracerProvider::builder()
        .with_span_processor(processor)
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(ratio))))
        .with_resource(resource.build())
        .build())
}

#[cfg(test)]
mod tests;
