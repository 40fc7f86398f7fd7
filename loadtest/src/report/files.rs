//! Writes reports, and reads the results of every command as reports.

use super::document::WanReport;
use super::page::{DATA_TAG, page, render};
use super::result::Case;
use super::table::printable;
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Where a run's own messages go.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Console {
    Stdout,
    /// Leaves the standard output to a user's program.
    Stderr,
}

impl Console {
    pub(crate) fn line(self, text: impl std::fmt::Display) {
        match self {
            Self::Stdout => println!("{text}"),
            // A closed pipe must not cost the report.
            Self::Stderr => {
                drop(std::io::Write::write_all(&mut std::io::stderr(), format!("{text}\n").as_bytes()));
            }
        }
    }
}

/// Where a result goes.
#[derive(Clone, Debug, Args)]
pub(crate) struct Output {
    /// Write the report here, as a self-contained web page.
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the result here, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

impl Output {
    /// Both files, beside each other unless both are named.
    pub(crate) fn or_default(&self, page: &str) -> Result<Self> {
        let html = self
            .html
            .clone()
            .or(self.json.as_ref().map(|json| json.with_extension("html")))
            .unwrap_or(page.into());
        let output = Self { json: self.json.clone().or(Some(html.with_extension("json"))), html: Some(html) };
        output.check().map(|()| output)
    }

    /// Fails before a long run if its result could not be saved.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(
            self.html.is_none() || self.html != self.json,
            "the page and its JSON need different file names"
        );
        for path in self.html.iter().chain(&self.json) {
            ensure!(!path.is_dir(), "{} is a directory: name a file", path.display());
            let absolute = std::path::absolute(path)?;
            let existing = absolute.parent().filter(|_| !path.exists()).unwrap_or(path);
            rustix::fs::access(existing, rustix::fs::Access::WRITE_OK)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Prints a result's answers, and saves it.
    pub(crate) fn write(&self, result: &impl Serialize) -> Result<()> {
        self.write_to(Console::Stdout, result)
    }

    pub(crate) fn write_to(&self, console: Console, result: &impl Serialize) -> Result<()> {
        let json = serde_json::to_string_pretty(result)?;
        let report = parse(&json);
        for (question, answers) in report.iter().flat_map(WanReport::questions) {
            console.line(format_args!("\n{}", printable(question)));
            for answer in answers {
                console.line(format_args!("  {:?}: {}", answer.basis, printable(&answer.text)));
            }
        }
        save_to(console, self.json.as_deref(), &json)?;
        self.html.as_deref().map_or(Ok(()), |path| save_to(console, Some(path), &page(&report?)))
    }
}

/// Writes a result file, if a path was given.
pub(crate) fn save(path: Option<&Path>, text: &str) -> Result<()> {
    save_to(Console::Stdout, path, text)
}

fn save_to(console: Console, path: Option<&Path>, text: &str) -> Result<()> {
    let Some(path) = path else { return Ok(()) };
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    console.line(format_args!("written to {}", path.display()));
    Ok(())
}

/// Writes the page for saved results.
pub(crate) fn save_page(path: &Path, reports: &[WanReport]) -> Result<()> {
    ensure!(
        path.extension().is_none_or(|extension| extension != "json"),
        "the page would replace {}: name an HTML file. To compare two results, use `compare`",
        path.display()
    );
    save(Some(path), &render(reports))
}

/// Reads a JSON file, or the page of one run.
pub(crate) fn read(path: &Path) -> Result<WanReport> {
    let text =
        hayloft_common::text::read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
    let embedded = text
        .split_once(DATA_TAG)
        .filter(|_| text.starts_with('<'))
        .and_then(|(_, rest)| rest.split_once("</script>"));
    let mut report = parse(embedded.map_or(&text, |(json, _)| json))
        .with_context(|| format!("{} is not the result of a run", path.display()))?;
    if report.label.is_empty() {
        report.label = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    }
    Ok(report)
}

/// `bench`, `beside` and `compare` have JSON formats of their own, whose common fields are those of a report.
fn parse(json: &str) -> Result<WanReport> {
    #[derive(Deserialize)]
    struct Store {
        name: String,
        cases: Vec<Case>,
    }
    let value: Value = serde_json::from_str(json)?;
    let mut report = WanReport::deserialize(&value)?;
    if value.get("operations").is_some() {
        return Ok(report);
    } else if let Some(cases) = value.get("cases") {
        report.topology = Vec::<String>::deserialize(&value["endpoints"])?.join(", ");
        report.benchmarks.insert(report.topology.clone(), Vec::deserialize(cases)?);
    } else if let Some(stores) = value.get("stores") {
        "one machine".clone_into(&mut report.topology);
        report
            .benchmarks
            .extend(Vec::<Store>::deserialize(stores)?.into_iter().map(|store| (store.name, store.cases)));
    } else {
        bail!("it has no measurements");
    }
    "bench".clone_into(&mut report.workload);
    Ok(report)
}
