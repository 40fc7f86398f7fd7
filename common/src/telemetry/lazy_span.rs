//! A span that is created only when a log line needs its fields.
//!
//! Creating, entering and closing a span takes a tenth of a small request's instructions, and most requests log nothing.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Span, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

type MakeSpan = Box<dyn Fn() -> Span + Send>;

tokio::task_local! {
    static DEFERRED: Option<MakeSpan>;
}

/// Whether the log filter selects lines by their span, as `warn,[request]=info` does.
pub(super) static FILTER_NEEDS_SPANS: AtomicBool = AtomicBool::new(false);

pub struct LazySpan {
    /// Disabled if its creation is deferred.
    pub span: Span,
    deferred: Option<MakeSpan>,
}

impl LazySpan {
    /// Creates the span at once if the log filter needs it, or if traces or debug logs are on, whose spans need it as their parent.
    pub fn new(make: impl Fn() -> Span + Send + 'static) -> Self {
        if LevelFilter::current() > LevelFilter::INFO || FILTER_NEEDS_SPANS.load(Ordering::Relaxed) {
            Self { span: make(), deferred: None }
        } else {
            Self { span: Span::none(), deferred: Some(Box::new(make)) }
        }
    }

    /// Runs `future` so that its log lines show the span.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        tracing::Instrument::instrument(DEFERRED.scope(self.deferred, future), self.span)
    }
}

/// A log format that enters the task's deferred span while it writes a line.
pub(super) struct InLazySpan<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for InLazySpan<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let _entered = DEFERRED.try_with(|make| make.as_ref().map(|make| make().entered()));
        self.0.format_event(context, writer, event)
    }
}
