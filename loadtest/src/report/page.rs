//! Renders one run, or several side by side, as a self-contained HTML page. All text passes through [`Page::text`] or is escaped by a table or chart.

use super::chart::{COLOURS, Frame, Line, escape, lines, short};
use super::differences::differences;
use super::document::WanReport;
use super::load::{Run, Second};
use super::network::{lines_table, paths_table};
use super::result::cases_table;
use super::series::{self, Series};
use super::table::Table;

/// Precedes a run's JSON in its page.
pub(super) const DATA_TAG: &str = "<script type=\"application/json\">";
const HEAD: &str = concat!(
    "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">",
    "<meta http-equiv=content-security-policy content=\"default-src 'none'; style-src 'unsafe-inline'\"><style>",
    include_str!("page.css"),
    "</style>"
);

/// Renders the report as an HTML document.
pub fn page(report: &WanReport) -> String {
    render(std::slice::from_ref(report))
}

pub(super) fn render(reports: &[WanReport]) -> String {
    let (mut page, all) = (Page(HEAD.to_owned()), series::of(reports));
    let heading = if let [only] = reports { title(only) } else { "Comparison".to_owned() };
    page.text("title", &heading).raw("<main>").text("h1", &heading);
    if let [only] = reports {
        page.summary(only);
    } else {
        page.differences(reports);
    }
    page.side_by_side(reports, &all);
    for (number, report) in (1..).zip(reports) {
        if reports.len() > 1 {
            page.raw("<hr>").text("h2", &format!("{number}. {}", title(report))).summary(report);
        }
        page.details(report, &all);
        page.method(report);
    }
    let json = if let [only] = reports { serde_json::json!(only) } else { serde_json::json!(reports) };
    page.raw("</main>").raw(DATA_TAG).raw(&json.to_string().replace('<', "\\u003c")).raw("</script>");
    page.0
}

fn title(report: &WanReport) -> String {
    let kind = match report.workload.as_str() {
        "rehearse" | "exec" => "Rehearsal of",
        "measure" | "bench" | "compare" => "Measurement of",
        "soak" => "Soak test on",
        "latency" => "Latency on",
        "bytes" => "Bytes between sites on",
        other => &format!("Workload {other} on"),
    };
    let separator = if report.label.is_empty() { "" } else { ": " };
    format!("{}{separator}{kind} {}", report.label, report.topology)
}

fn frame(width: f64, title: &str, y_unit: &str, x_unit: &str) -> Frame {
    Frame {
        width,
        height: 130.0 + width / 14.0,
        title: title.into(),
        x_unit: x_unit.into(),
        y_unit: y_unit.into(),
        top: None,
        marks: Vec::new(),
    }
}

struct Page(String);

impl Page {
    fn raw(&mut self, html: &str) -> &mut Self {
        self.0 += html;
        self
    }

    /// `tag` may have attributes.
    fn text(&mut self, tag: &'static str, text: &str) -> &mut Self {
        let name = tag.split(' ').next().unwrap_or(tag);
        self.raw(&format!("<{tag}>{}</{name}>", escape(text)))
    }

    fn figure(&mut self, svg: &str) {
        self.raw("<figure tabindex=0>").raw(svg).raw("</figure>");
    }

    fn table(&mut self, title: &str, table: &Table) {
        if !table.is_empty() {
            self.text("h2", title).raw(&table.html());
        }
    }

    fn summary(&mut self, report: &WanReport) {
        self.text("p class=dim", &report.about);
        if report.is_incomplete {
            self.text("p class=bad", "This run has failed or ended early, so results may be missing.");
        }
        let (machine, date) =
            (&report.machine, report.date.chars().take(16).collect::<String>().replace('T', " "));
        let facts = [
            ("date", Some(format!("{date} UTC"))),
            (
                "R, one round trip",
                (report.round_trip_ms > 0.0).then(|| format!("{} ms", short(report.round_trip_ms))),
            ),
            ("network", Some(report.describe_network())),
            (
                "machine of the load tester",
                Some(format!("{} cores, {} GiB, {}", machine.cores, machine.memory_mib >> 10, machine.cpu)),
            ),
        ];
        self.raw("<div class=facts>");
        for (name, value) in facts.iter().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
            self.raw("<div>").raw(name).text("b", value).raw("</div>");
        }
        self.raw("</div>");
        for (question, answers) in report.questions() {
            self.text("h2", question);
            for answer in answers {
                self.raw("<p class=answer>")
                    .text("small", &format!("{:?}", answer.basis))
                    .text("span", &answer.text)
                    .raw("</p>");
            }
        }
    }

    fn differences(&mut self, reports: &[WanReport]) {
        let table = differences(reports);
        self.text("h2", "How the runs differ");
        if table.is_empty() {
            self.text("p", "Their reports record the same conditions.");
        } else {
            self.raw("<div class=prose>").raw(&table.html()).raw("</div>");
        }
    }

    fn side_by_side(&mut self, reports: &[WanReport], all: &[Series<'_>]) {
        let round_trip_ms = if let [only] = reports { only.round_trip_ms } else { 0.0 };
        for figures in series::figures(all).iter().filter(|figures| !figures.groups.is_empty()) {
            self.text("h2", figures.title).raw("<p>");
            for (number, series) in all.iter().enumerate().filter(|_| all.len() > 1) {
                self.raw(&format!("<span class=\"key k{}\"></span>", number % COLOURS))
                    .text("bdi", &series.name);
            }
            self.raw("</p>").figure(&figures.charts(round_trip_ms));
        }
        let comparison = series::comparison(reports);
        if reports.len() > 1 && comparison.is_empty() {
            self.text("p class=bad", "These runs have no measurement in common.");
        }
        self.table("Ratios to the first", &comparison);
    }

    fn details(&mut self, report: &WanReport, all: &[Series<'_>]) {
        let colour = |store: &str| {
            all.iter()
                .position(|series| std::ptr::eq(series.report, report) && series.store == store)
                .unwrap_or(0)
        };
        for run in &report.runs {
            self.timeline(run, colour(&run.store));
        }
        for (process, quantities) in &report.resources {
            self.text("h2", process).raw("<div class=grid3>");
            for (quantity, samples) in quantities {
                let (name, unit) = quantity.split_once(" in ").unwrap_or((quantity, "count"));
                let points = samples.iter().map(|(seconds, value)| (seconds / 60.0, *value)).collect();
                self.raw(&lines(
                    &frame(260.0, name, unit, "minutes"),
                    &[Line { series: 0, faint: false, points }],
                ));
            }
            self.raw("</div>");
        }
        self.table("Single calls", &report.latency_table());
        if !report.operations.is_empty() {
            self.raw("<details><summary>Latency at each percentile</summary><div class=grid3>");
            for operation in &report.operations {
                let curves = operation.stores.iter().map(|(store, stats)| Line {
                    series: colour(store),
                    faint: false,
                    points: (0..).map(f64::from).zip(stats.curve_ms.iter().copied()).step_by(2).collect(),
                });
                self.raw(&lines(
                    &frame(260.0, &operation.name, "ms", "percent"),
                    &curves.collect::<Vec<_>>(),
                ));
            }
            self.raw("</div></details>");
        }
        self.table("Calls under load", &report.runs_table());
        for program in &report.programs {
            let title = format!("Bytes on each link during {}", program.name);
            self.table(&title, &lines_table(&program.lines, program.line_seconds));
        }
        self.table("Search for the highest rate", &report.searches_table());
        self.table("Transfers", &report.transfers_table());
        self.table("Bytes between sites, with packet headers", &report.traffic_table());
        if let Some(idle) = &report.idle {
            let title = format!("Bytes of the idle cluster in {} s", short(idle.seconds));
            self.table(&title, &lines_table(&idle.lines, idle.seconds));
        }
        for (store, cases) in &report.benchmarks {
            self.table(&format!("Cases of {store}"), &cases_table(cases));
        }
        self.table("Errors", &report.errors_table());
        if !report.has_errors() {
            self.text("h2", "Errors").text("p", "No measured request failed.");
        }
        self.table("CPU and memory", &processes_table(report));
        self.table("Traffic of all stores, with packet headers", &links_table(report));
        self.table("Round trips from the client", &paths_table(&report.paths));
        if !report.routes.is_empty() {
            self.text("h2", "Routes that are not dialled directly");
            for route in &report.routes {
                self.text("p", route);
            }
        }
    }

    fn timeline(&mut self, run: &Run, series: usize) {
        let Run { store, workload, pace, ops_per_second, mb_per_second, retried, failed, .. } = run;
        self.text("h2", &format!("Over time: {workload} on {store}"));
        let rates = format!("{ops_per_second:.1} requests/s, {mb_per_second:.1} MB/s");
        // A user's program has a pace and retries of its own.
        if pace.is_empty() {
            self.text("p", &format!("{rates}; {failed} failed."));
        } else {
            self.text(
                "p",
                &format!("Loop: {pace}. {rates}; {retried} needed a second attempt, {failed} failed."),
            );
        }
        if !run.shape.is_empty() {
            self.text("p", &format!("{}.", run.shape));
        }
        for verdict in &run.verdicts {
            self.text(if verdict.starts_with("FAIL") { "p class=bad" } else { "p class=dim" }, verdict);
        }
        let line = |faint, value: fn(&Second) -> f64| Line {
            series,
            faint,
            points: (0..).map(f64::from).zip(run.series.iter().map(value)).collect(),
        };
        let mut chart = |title, unit, drawn: &[Line]| {
            let marks = run.marks.iter().map(|mark| (mark.at_s, mark.text.clone())).collect();
            self.figure(&lines(&Frame { marks, ..frame(900.0, title, unit, "seconds") }, drawn));
        };
        chart(
            "Latency: 99th percentile, and median (pale)",
            "ms",
            &[line(false, |second| second.p99_ms), line(true, |second| second.p50_ms)],
        );
        chart(
            "Successful requests, by when they were due",
            "1/s",
            &[line(false, |second| second.ops as f64)],
        );
        if *failed > 0 || *retried > 0 {
            chart(
                "Requests that failed, or were retried (pale)",
                "1/s",
                &[line(true, |second| second.retried as f64), line(false, |second| second.failed as f64)],
            );
        }
    }

    fn method(&mut self, report: &WanReport) {
        let (late, [before, after]) = (report.lateness, report.load_average);
        let emulation = format!(
            "The real programs run on this one machine, and share its processors and its disk. Its load average went from {before:.1} to {after:.1}. \
             Of {} packets, half were at most {} µs late, and 99 % at most {} µs. TCP: {}. Seed: {}.",
            late.packets, late.p50_us, late.p99_us, report.tcp, report.seed
        );
        let general = [
            (late.packets > 0, emulation.as_str()),
            (
                !report.network.is_empty() && report.round_trip_ms > 0.0,
                "R is the round trip from the client to the replica that completes the nearest quorum.",
            ),
            (
                !report.operations.is_empty(),
                "Single calls are sent one at a time after a warm-up, and stores take turns. Objects have 1 KiB unless a size is named. A bar ends at the mean, \
                 and the line below it marks the minimum, the 99th percentile and the maximum. Each chart has its own axis.",
            ),
            (
                report.idle.is_some() && report.programs.is_empty(),
                "Bytes between sites include packet headers and late copies, and count twice where a bridge carries them. They are counted in \
                 separate calls, one at a time, less the idle traffic, whose variation makes about 1 kB uncertain. Those of a multipart step \
                 or a poll include the requests that prepare and end it.",
            ),
            (
                report.network != "packets",
                "The bytes between sites are not known, because only an emulated network of packets shows them.",
            ),
            (
                !report.searches.is_empty(),
                "The search runs each rate for 5 s, with at most 512 requests in flight. Queues absorb some overload for that long.",
            ),
            (
                !report.runs.is_empty() && report.programs.is_empty(),
                "Under load, a failed request is retried once. In an open loop, its latency counts from when it was due.",
            ),
            (
                !report.benchmarks.is_empty(),
                "Each client sends its next request when the last was answered; c16 means 16 clients. Charts show the median of all rounds.",
            ),
            (report.programs.is_empty(), "The content cannot be compressed."),
            (true, "This page contains its data as JSON, and no credentials."),
        ];
        self.text("h2", "Method");
        for text in report
            .method
            .iter()
            .map(String::as_str)
            .chain(general.iter().filter(|(applies, _)| *applies).map(|(_, text)| *text))
        {
            self.text("p", text);
        }
    }
}

fn processes_table(report: &WanReport) -> Table {
    let mut table =
        Table::new(["process", "store", "CPU seconds", "memory MiB", "peak MiB"].map(str::to_owned));
    for process in &report.processes {
        table.row(vec![
            process.name.clone(),
            process.store.clone(),
            short(process.cpu_seconds),
            short(process.rss_mib),
            short(process.peak_mib),
        ]);
    }
    table
}

fn links_table(report: &WanReport) -> Table {
    let mut table =
        Table::new(["from", "to", "MB", "packets lost", "dropped by a queue", "cut off"].map(str::to_owned));
    for link in &report.links {
        let mut row = vec![link.from.clone(), link.to.clone(), short(link.counter.bytes as f64 / 1e6)];
        row.extend(
            [link.counter.lost, link.counter.overflowed, link.counter.cut].map(|count| count.to_string()),
        );
        table.row(row);
    }
    table
}
