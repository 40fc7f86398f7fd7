//! Renders a run as one self-contained HTML page.

use super::result::{Link, Transfer, WanReport};
use crate::report::chart::{Bar, COLOURS, Frame, Group, Line, bars, escape, lines, short};
use crate::report::{Operation, Run};
use std::collections::BTreeSet;
use std::fmt::Write as _;

const STYLE: &str = "
:root{--ink:#1b1f24;--dim:#667;--grid:#e3e6ea;--paper:#fff;--card:#f7f8fa;--c0:#2563eb;--c1:#e07b1a;--c2:#0d9467;--c3:#9333ea;--bad:#c2261d}
@media(prefers-color-scheme:dark){:root{--ink:#e6e8eb;--dim:#99a;--grid:#333a44;--paper:#14171b;--card:#1d2127;--c0:#6c9cff;--c1:#f0a050;--c2:#3ecf9a;--c3:#c084fc;--bad:#ff7468}}
body{font:15px/1.5 system-ui,sans-serif;color:var(--ink);background:var(--paper);margin:2rem auto;max-width:68rem;padding:0 1rem}
h1{font-size:1.6rem;margin:0}h2{font-size:1.15rem;margin:2.2rem 0 .6rem}p{margin:.4rem 0}
.dim,small{color:var(--dim)}.facts{display:flex;flex-wrap:wrap;gap:.4rem 2rem;background:var(--card);padding:.8rem 1rem;border-radius:8px;margin:1rem 0}
.facts div b{display:block;font-weight:600}.facts div{font-size:.85rem;color:var(--dim)}.facts b{color:var(--ink);font-size:1rem}
.key{display:inline-block;width:.9em;height:.9em;border-radius:2px;margin:0 .35em 0 1em;vertical-align:-1px}
table{border-collapse:collapse;font-size:.85rem;font-variant-numeric:tabular-nums;display:block;overflow-x:auto}
td,th{padding:.2rem .45rem;text-align:right;border-bottom:1px solid var(--grid);white-space:nowrap}th{color:var(--dim);font-weight:500}
td:first-child,th:first-child{text-align:left}.good{color:var(--c2)}.bad{color:var(--bad)}
.grid3{display:grid;grid-template-columns:repeat(auto-fill,minmax(17rem,1fr));gap:.6rem}
svg{width:100%;height:auto;display:block;font:11px system-ui,sans-serif;fill:var(--ink)}
.grid{stroke:var(--grid)}.tick,.value{fill:var(--dim);font-size:10px}.name,.title{font-size:12px}.title{font-weight:600}
.whisker{stroke:var(--ink);stroke-opacity:.65}.guide{stroke:var(--dim);stroke-dasharray:4 3}.guidename{fill:var(--dim)}
.mark{stroke:var(--bad);stroke-dasharray:3 3}.markname{fill:var(--bad);font-size:10px}
.line{fill:none;stroke-width:1.6}.faint{stroke-width:1;stroke-opacity:.45}
.s0{fill:var(--c0)}.s1{fill:var(--c1)}.s2{fill:var(--c2)}.s3{fill:var(--c3)}.l0{stroke:var(--c0)}.l1{stroke:var(--c1)}.l2{stroke:var(--c2)}.l3{stroke:var(--c3)}
.k0{background:var(--c0)}.k1{background:var(--c1)}.k2{background:var(--c2)}.k3{background:var(--c3)}
";
/// The upper end of the latency chart, in round trips. Longer bars are clipped.
const CHART_MAX_ROUND_TRIPS: f64 = 5.0;

/// Renders the report as an HTML document.
pub fn page(report: &WanReport) -> String {
    let stores = report.stores();
    let mut html = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>{0}: {1}</title><style>{STYLE}</style><h1>{2} <span class=dim>on {0}</span></h1><p class=dim>{3}</p>",
        escape(&report.topology),
        escape(&stores.join(", ")),
        escape(&heading(&report.workload)),
        escape(&report.about)
    );
    facts(&mut html, report);
    html += "<p>";
    for (number, store) in stores.iter().enumerate() {
        // Writing to a string cannot fail, here and below.
        let _ = write!(html, "<span class=\"key k{}\"></span>{}", number % COLOURS, escape(store));
    }
    html += "</p>";
    if !report.operations.is_empty() {
        latency(&mut html, report, &stores);
    }
    traffic_table(&mut html, report);
    transfers(&mut html, &report.transfers);
    for run in &report.runs {
        let series = stores.iter().position(|store| *store == run.store).unwrap_or(0);
        load(&mut html, run, series);
    }
    links(&mut html, &report.links);
    processes(&mut html, report, &stores);
    network(&mut html, report);
    html
}

fn heading(workload: &str) -> String {
    match workload {
        "latency" => "Endpoint latency".into(),
        "bytes" => "Bytes between sites".into(),
        other => format!("Load: {other}"),
    }
}

fn facts(html: &mut String, report: &WanReport) {
    let machine = &report.machine;
    let [before, after] = report.load_average;
    let date = report.date.chars().take(16).collect::<String>().replace('T', " ");
    let mut facts = vec![("date", format!("{date} UTC"))];
    if report.round_trip_ms > 0.0 {
        facts.push(("R: mean round trip to the next zone", format!("{:.1} ms", report.round_trip_ms)));
    }
    facts.push(("machine", format!("{} cores, {} GiB", machine.cores, machine.memory_mib >> 10)));
    facts.push(("processor", machine.cpu.clone()));
    facts.push(("load of the machine, before and after", format!("{before:.1}, {after:.1}")));
    facts.push(("network", format!("emulated: {}", report.network)));
    if !report.tcp.is_empty() {
        facts.push(("TCP", report.tcp.clone()));
    }
    *html += "<div class=facts>";
    for (name, value) in facts {
        let _ = write!(html, "<div>{name}<b>{}</b></div>", escape(&value));
    }
    *html += "</div>";
}

fn latency(html: &mut String, report: &WanReport, stores: &[String]) {
    let round_trip = report.round_trip_ms;
    let all = report.operations.iter().flat_map(|entry| entry.stores.values());
    let highest = all.map(|stats| stats.max_ms).fold(1.0, f64::max);
    let top = if round_trip > 0.0 { (round_trip * CHART_MAX_ROUND_TRIPS).min(highest) } else { highest };
    let group = |operation: &Operation| Group {
        name: operation.name.clone(),
        bars: stores
            .iter()
            .enumerate()
            .filter_map(|(series, store)| {
                let stats = operation.stores.get(store).filter(|stats| stats.calls > 0)?;
                let (min, mean, p99, max) = (stats.min_ms, stats.mean_ms, stats.p99_ms, stats.max_ms);
                Some(Bar { series, min, mean, p99, max })
            })
            .collect(),
    };
    let groups: Vec<_> = report.operations.iter().map(group).collect();
    let guides: Vec<_> = (1..=4)
        .filter(|_| round_trip > 0.0)
        .map(|count| (round_trip * f64::from(count), format!("{count} R")))
        .collect();
    let _ = write!(
        html,
        "<h2>Latency of single calls</h2><p class=dim>Bars end at the mean; the line goes from the least to the \
         greatest, with a stroke at the 99th percentile. Stores take turns call by call.</p>{}",
        bars(&groups, top, "ms", &guides)
    );
    latency_table(html, report, stores);
    *html += "<h2>Percentiles</h2><p class=dim>Call latency at each percentile.</p><div class=grid3>";
    for operation in &report.operations {
        let curves: Vec<_> = stores
            .iter()
            .enumerate()
            .filter_map(|(series, store)| {
                let curve = &operation.stores.get(store)?.curve_ms;
                let points = curve.iter().enumerate().step_by(2).map(|(percent, ms)| (percent as f64, *ms));
                Some(Line { series, faint: false, points: points.collect() })
            })
            .collect();
        let frame = Frame {
            width: 280.0,
            height: 150.0,
            title: operation.name.clone(),
            x_unit: "percent".into(),
            y_unit: "ms".into(),
            top: None,
            marks: Vec::new(),
        };
        *html += &lines(&frame, &curves);
    }
    *html += "</div>";
}

fn latency_table(html: &mut String, report: &WanReport, stores: &[String]) {
    *html += "<h2>Latency statistics</h2><table><tr><th>ms<th>budget";
    for store in stores {
        let _ =
            write!(html, "<th>{0} min<th>mean<th>p50<th>p99<th>max<th>mean / R<th>p99 / R", escape(store));
    }
    for operation in &report.operations {
        let _ = write!(html, "<tr><td>{}<td>{} R", escape(&operation.name), short(operation.budget));
        for store in stores {
            let Some(stats) = operation.stores.get(store).filter(|stats| stats.calls > 0) else {
                *html += "<td colspan=7>no call succeeded";
                continue;
            };
            for value in [stats.min_ms, stats.mean_ms, stats.p50_ms, stats.p99_ms, stats.max_ms] {
                let _ = write!(html, "<td>{}", short(value));
            }
            for value in [stats.mean_ms, stats.p99_ms] {
                if report.round_trip_ms > 0.0 {
                    let _ = write!(html, "<td>{:.2}", value / report.round_trip_ms);
                } else {
                    *html += "<td>–";
                }
            }
        }
    }
    *html += "</table>";
}

fn traffic_table(html: &mut String, report: &WanReport) {
    if report.weights.is_empty() {
        return;
    }
    *html += "<h2>Bytes between sites</h2><p class=dim>For one call, including packet headers and acknowledgements, compared \
              with the minimum payload that remote replicas require.</p><table><tr><th>operation<th>store<th>bytes a \
              call<th>minimum<th>ratio";
    for traffic in &report.weights {
        let (operation, store) = (escape(&traffic.operation), escape(&traffic.store));
        let _ =
            write!(html, "<tr><td>{operation}<td>{store}<td>{:.0}<td>{}<td>", traffic.bytes, traffic.needed);
        if let Some(ratio) = traffic.ratio() {
            let _ = write!(html, "{ratio:.2}");
        }
    }
    *html += "</table>";
}

fn transfers(html: &mut String, transfers: &[Transfer]) {
    if transfers.is_empty() {
        return;
    }
    let _ = write!(html, "<h2>Transfers</h2><table><tr><th>{}", Transfer::HEADERS.join("<th>"));
    for transfer in transfers {
        let _ = write!(html, "<tr><td>{}", transfer.cells().map(|cell| escape(&cell)).join("<td>"));
    }
    *html += "</table>";
}

fn load(html: &mut String, run: &Run, series: usize) {
    let _ = write!(
        html,
        "<h2>{}: {} <span class=dim>({})</span></h2><p>{:.1} requests/s, {:.1} MB/s; {} needed a second attempt, {} \
         failed.</p>",
        escape(&run.store),
        escape(&run.workload),
        escape(&run.pace),
        run.ops_per_second,
        run.mb_per_second,
        run.retried,
        run.failed
    );
    for verdict in &run.verdicts {
        let class = match verdict {
            text if text.starts_with("PASS") => "good",
            text if text.starts_with("FAIL") => "bad",
            _ => "dim",
        };
        let _ = write!(html, "<p class={class}>{}</p>", escape(verdict));
    }
    let marks: Vec<_> = run.marks.iter().map(|mark| (mark.at_s, mark.text.clone())).collect();
    let frame = |title: &str, unit: &str| Frame {
        width: 900.0,
        height: 190.0,
        title: title.into(),
        x_unit: "seconds".into(),
        y_unit: unit.into(),
        top: None,
        marks: marks.clone(),
    };
    let points = |value: &dyn Fn(&crate::report::Second) -> f64| -> Vec<(f64, f64)> {
        run.series.iter().enumerate().map(|(at, second)| (at as f64, value(second))).collect()
    };
    let line = |faint, points| Line { series, faint, points };
    *html += &lines(&frame("Requests a second", "1/s"), &[line(false, points(&|second| second.ops as f64))]);
    *html += &lines(
        &frame("Latency of each second: 99th percentile, and median (pale)", "ms"),
        &[line(false, points(&|second| second.p99_ms)), line(true, points(&|second| second.p50_ms))],
    );
    if run.series.iter().any(|second| second.failed + second.retried > 0) {
        *html += &lines(
            &frame("Requests that were retried (pale) or failed", "1/s"),
            &[
                line(true, points(&|second| second.retried as f64)),
                line(false, points(&|second| second.failed as f64)),
            ],
        );
    }
    *html += "<table><tr><th>ms<th>calls<th>failed<th>p50<th>p90<th>p99<th>max";
    for (name, stats) in &run.operations {
        let _ = write!(html, "<tr><td>{}<td>{}<td>{}", escape(name), stats.calls, stats.errors);
        for value in [stats.p50_ms, stats.p90_ms, stats.p99_ms, stats.max_ms] {
            let _ = write!(html, "<td>{}", short(value));
        }
    }
    *html += "</table>";
}

fn links(html: &mut String, links: &[Link]) {
    if links.is_empty() {
        return;
    }
    let hosts: BTreeSet<&str> =
        links.iter().flat_map(|link| [link.from.as_str(), link.to.as_str()]).collect();
    let largest = links.iter().map(|link| link.counter.bytes).max().unwrap_or(0).max(1);
    *html += "<h2>Bytes on each link</h2><p class=dim>MB on the wire, from the host on the left to the one above, headers \
              included; packets that were dropped in brackets. All stores together.</p><table><tr><th>";
    for host in &hosts {
        let _ = write!(html, "<th>{}", escape(host));
    }
    for from in &hosts {
        let _ = write!(html, "<tr><td>{}", escape(from));
        for to in &hosts {
            let Some(link) = links.iter().find(|link| link.from == *from && link.to == *to) else {
                *html += "<td>";
                continue;
            };
            let shade_percent = (link.counter.bytes as f64 / largest as f64).sqrt() * 45.0;
            let counter = link.counter;
            let dropped = counter.lost + counter.overflowed + counter.cut;
            let dropped = if dropped > 0 { format!(" ({dropped})") } else { String::new() };
            let _ = write!(
                html,
                "<td style=\"background:color-mix(in srgb,var(--c0) {shade_percent:.0}%,transparent)\">{}{dropped}",
                short(counter.bytes as f64 / 1e6)
            );
        }
    }
    *html += "</table>";
}

fn processes(html: &mut String, report: &WanReport, stores: &[String]) {
    if report.processes.is_empty() {
        return;
    }
    *html += "<h2>CPU and memory of each process</h2><table><tr><th>process<th>CPU seconds<th>memory MiB<th>peak MiB<th>";
    let largest = report.processes.iter().map(|entry| entry.cpu_seconds).fold(0.01, f64::max);
    for process in &report.processes {
        let series = stores.iter().position(|store| *store == process.store).unwrap_or(0) % COLOURS;
        let _ = write!(
            html,
            "<tr><td><span class=\"key k{series}\" style=\"margin-left:0\"></span>{}<td>{:.2}<td>{}<td>{}<td \
             style=\"text-align:left\"><span class=\"key k{series}\" style=\"margin:0;width:{:.0}px\"></span>",
            escape(&process.name),
            process.cpu_seconds,
            short(process.rss_mib),
            short(process.peak_mib),
            process.cpu_seconds / largest * 160.0
        );
    }
    *html += "</table>";
}

fn network(html: &mut String, report: &WanReport) {
    if report.paths.is_empty() {
        return;
    }
    *html += "<h2>The network as measured</h2><table><tr><th>round trips from the client to<th>zone<th>expected \
              ms<th>min<th>mean<th>median<th>max<th>lost";
    for path in &report.paths {
        let rtt = path.measured;
        let _ = write!(html, "<tr><td>{}<td>{}", escape(&path.to), escape(&path.zone));
        for value in [path.expected_ms, rtt.min_ms, rtt.mean_ms, rtt.median_ms, rtt.max_ms] {
            let _ = write!(html, "<td>{}", short(value));
        }
        let _ = write!(html, "<td>{}", rtt.lost);
    }
    let late = report.lateness;
    let _ = write!(
        html,
        "</table><p class=dim>{} packets during the workload, delivered late by {} µs (median), {} µs (99 %), {} µs \
         (99.9 %). Seed {}.</p>",
        late.packets, late.p50_us, late.p99_us, late.p999_us, report.seed
    );
}
