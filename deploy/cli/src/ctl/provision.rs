//! `hayloft apply` and `hayloft dump`.

use super::report::{Report, counted, warn};
use super::table::printable;
use crate::client::Client;
use crate::provision::{self, Change, Declarations, File, Plan};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::{Secret, check_private, read_secret_file};
use hayloft_common::{outln, text};
use serde_json::json;
use std::io::Read as _;
use std::path::{Path, PathBuf};

/// How many of the keys and buckets outside the file are named.
const MAX_NAMED: usize = 10;
/// It fits the dump of a very large cluster.
const MAX_BYTES: u64 = 64 << 20;

/// Options of `hayloft apply`.
#[derive(Args, Debug)]
pub struct Apply {
    /// The provision file; - is standard input
    file: PathBuf,
    /// Only print the difference
    #[arg(long)]
    dry_run: bool,
    /// Also remove the rights, trusts, settings and quotas that the file's keys and buckets have, and that it does not declare
    #[arg(long)]
    revoke: bool,
    #[arg(from_global)]
    json: Option<String>,
}

fn read(path: &Path) -> anyhow::Result<Declarations> {
    let is_input = path == Path::new("-");
    let bytes = if is_input {
        let mut bytes = Vec::new();
        std::io::stdin().take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
        anyhow::ensure!(bytes.len() as u64 <= MAX_BYTES, "it has over {} MiB", MAX_BYTES >> 20);
        bytes
    } else {
        text::read_bytes(path, MAX_BYTES)?
    };
    let text = text::to_text(bytes)?;
    let file = File::parse(&text, path.parent().unwrap_or(path), |path| {
        Ok(Secret::new(read_secret_file(path, false)?))
    })?;
    anyhow::ensure!(
        !(is_input && text.trim().is_empty()),
        "standard input is empty (with docker or kubectl, add -i)"
    );
    if let Some(error) = check_private(path).err().filter(|_| file.has_secret && !is_input) {
        warn(&error.to_string());
    }
    Declarations::of(&file)
}

fn describe(plan: &Plan<'_>, changes: &[Change], kept: &[Change]) -> Vec<String> {
    let mut lines: Vec<String> = changes.iter().map(ToString::to_string).collect();
    if !kept.is_empty() {
        lines.push("Not declared, but kept unless you add --revoke:".to_owned());
        lines.extend(kept.iter().map(|change| change.to_string().replacen('-', " ", 1)));
    }
    lines.extend(plan.still_versioned().map(|label| {
        format!("The bucket {label} keeps its versioning, because overwrites would destroy data: see `hayloft bucket versioning`.")
    }));
    lines.extend(plan.keeping_secrets().iter().map(|id| {
        format!("The key {id} also keeps its secret. If that was ever handed out, declare a new one, or use a new key.")
    }));
    if !plan.others().is_empty() {
        let mut named: Vec<_> = plan
            .others()
            .iter()
            .take(MAX_NAMED)
            .map(|item| printable(&item.to_string()).into_owned())
            .collect();
        named.extend(
            (plan.others().len() > MAX_NAMED)
                .then(|| format!("and {} more", plan.others().len() - MAX_NAMED)),
        );
        lines.push(format!("Not in the file, and never deleted by it: {}.", named.join(", ")));
    }
    lines
}

pub(super) async fn apply(client: &Client, options: &Apply) -> anyhow::Result<Report> {
    let name = if options.file == Path::new("-") {
        "the provision file".into()
    } else {
        options.file.display().to_string()
    };
    let declared =
        read(&options.file).with_context(|| format!("nothing was changed, because {name} cannot be used"))?;
    let mut plan = Plan::new(client, &declared).await.context("nothing was changed")?;
    declared.warnings.iter().for_each(|text| warn(text));
    let (changes, kept): (Vec<_>, Vec<_>) =
        plan.changes.iter().cloned().partition(|change| options.revoke || !change.is_revocation());
    if options.json.is_none() {
        for line in describe(&plan, &changes, &kept) {
            outln!("{line}");
        }
    }
    if let Some(reason) = plan.needs_revocation().filter(|_| !options.revoke) {
        anyhow::bail!("nothing was changed, because {reason}. If you mean that, add --revoke");
    }
    for (done, change) in changes.iter().enumerate().filter(|_| !options.dry_run) {
        plan.apply(client, change)
            .await
            .with_context(|| format!("only {done} of {} changes were made", changes.len()))?;
    }
    let count = counted(changes.len() as u64, "change");
    let text = match (changes.is_empty(), options.dry_run) {
        (true, _) if kept.is_empty() => {
            "No changes: the cluster has all that the file declares.\n".to_owned()
        }
        (true, _) => format!(
            "No changes. Kept {} that the file does not declare.\n",
            counted(kept.len() as u64, "item")
        ),
        (false, true) => format!("Dry run: {count} to make.\n"),
        (false, false) => format!("Applied {count}.\n"),
    };
    let [changes, kept] = [changes, kept].map(|list| list.iter().map(Change::to_json).collect::<Vec<_>>());
    Ok(Report::new(json!({"dryRun": options.dry_run, "changes": changes, "kept": kept}), text))
}

pub(super) async fn dump(client: &Client) -> anyhow::Result<Report> {
    let text = provision::dump(client).await?;
    Ok(Report::new(serde_json::to_value(text.parse::<toml::Table>()?)?, text))
}
