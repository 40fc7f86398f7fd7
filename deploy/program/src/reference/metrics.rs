//! Generates the metrics reference page from the metrics' definitions.

use super::markdown::{Page, code_list, escape};
use hayloft_common::telemetry::catalog::Catalog;
use hayloft_common::telemetry::metric::Description;

pub(super) fn page() -> anyhow::Result<String> {
    let catalog = Catalog::new()?;
    let mut page = Page::new("Metrics reference", "the metrics' definitions");
    page.paragraph(&format!(
        "See [monitoring](../monitoring.md#prometheus-and-grafana) for scraping and alerts. `{}` stands for `s3`, \
         `k2v`, `web`, `admin` or `console`. A metric with labels appears once it has a value. Names that begin with \
         `garage_` duplicate their `hayloft_` counterparts for existing dashboards.",
        Catalog::PORT
    ));
    for (title, metrics) in
        [("Gateway", catalog.gateway), ("Storage node", catalog.storage), ("Both daemons", catalog.both)]
    {
        let row = |Description { name, kind, labels, help }| {
            [format!("`{name}`"), kind, code_list(labels), escape(&help)]
        };
        page.heading(2, title);
        page.table(["Metric", "Type", "Labels", "Description"], metrics.into_iter().map(row));
    }
    Ok(page.finish())
}
