//! Carries a trace from one process to another, as the text of W3C's `traceparent` header.
//!
//! If no trace collector is configured, these functions are cheap no-ops.

use opentelemetry::propagation::{Extractor, Injector};
use opentelemetry::trace::TraceContextExt as _;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

pub const HEADER: &str = "traceparent";

struct Parent(Option<String>);

impl Injector for Parent {
    fn set(&mut self, key: &str, value: String) {
        if key == HEADER {
            self.0 = Some(value);
        }
    }
}

impl Extractor for Parent {
    fn get(&self, key: &str) -> Option<&str> {
        if key == HEADER { self.0.as_deref() } else { None }
    }

    fn keys(&self) -> Vec<&str> {
        vec![HEADER]
    }
}

/// The trace that the current span belongs to, to send along with a request; `None` if traces are off.
pub fn current_traceparent() -> Option<String> {
    let context = Span::current().context();
    let mut parent = Parent(None);
    opentelemetry::global::get_text_map_propagator(|propagator| {
        propagator.inject_context(&context, &mut parent);
    });
    parent.0
}

/// Makes `span` a child of the remote span in `traceparent`. Call it before entering the span. An invalid `traceparent` is ignored: a peer
/// must not be able to break a request with it.
pub fn set_parent(span: &Span, traceparent: &str) {
    let parent = Parent(Some(traceparent.to_owned()));
    let context = opentelemetry::global::get_text_map_propagator(|propagator| propagator.extract(&parent));
    if let Err(error) = span.set_parent(context) {
        tracing::trace!(?error, "cannot continue the peer's trace");
    }
}

/// Names a span that has started. Recording the field `otel.name` has no effect by then.
pub fn rename(span: &Span, name: &'static str) {
    span.context().span().update_name(name);
}
