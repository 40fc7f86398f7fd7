//! Forwards records that libraries emit through the `log` crate to our log.

use std::sync::OnceLock;
use tracing::level_filters::LevelFilter;
use tracing_log::{AsLog as _, LogTracer, log};

static LISTENER: OnceLock<fn(&str)> = OnceLock::new();

/// Calls `listener` with the module of every `trace` record from a library, on the emitting thread, even if the record is filtered out. Only the
/// first listener of a process is installed.
pub fn listen(listener: fn(&str)) {
    LISTENER.get_or_init(|| listener);
    install_bridge();
}

/// Installs the forwarding logger and updates its level. Must be called after every change of the log level.
pub(super) fn install_bridge() {
    // Fails harmlessly after the first call.
    let _ = log::set_boxed_logger(Box::new(Bridge(LogTracer::new())));
    let level = if LISTENER.get().is_some() { LevelFilter::TRACE } else { LevelFilter::current() };
    log::set_max_level(level.as_log());
}

struct Bridge(LogTracer);

impl log::Log for Bridge {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &log::Record<'_>) {
        if let (log::Level::Trace, Some(listener)) = (record.level(), LISTENER.get()) {
            listener(record.target());
        }
        if !is_cache_advice(record) {
            self.0.log(record);
        }
    }

    fn flush(&self) {}
}

/// With many cores, lsm-tree warns for each keyspace that large filters may not fit a shard of its cache. Ours are partitioned, so they do.
fn is_cache_advice(record: &log::Record<'_>) -> bool {
    record.target() == "lsm_tree::tree"
        && record.args().as_str().is_some_and(|text| text.starts_with("Cache shard capacity"))
}
