//! The commands `hayloft encrypt` (encrypts an existing cluster, which is called a *conversion*), `hayloft rotate` (rotates its keys)
//! and `hayloft encryption` (shows the state).
//!
//! `encrypt` and `rotate` only add a signed statement to the roster (the cluster's membership record) that starts a new key generation.
//! The gateways then re-encrypt the data, so the commands can be interrupted at any time.

use super::find::confirm;
use super::layout_text::show_warnings;
use super::progress::time_left;
use super::recovery_points::has_recovery_points;
use super::report::{ProgressLine, Report, ago, fields, show_steps, warn};
use super::signer::{Signer, check_plan};
use super::table::{Table, printable};
use crate::client::Client;
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::crypt::{Generation, KeyState, PLAINTEXT};
use hayloft_proto::admin::{
    EncryptionInfo, EncryptionProgress, EncryptionStage, EncryptionState, EncryptionStatus, Endpoint,
};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to keep polling a blocked conversion before giving up. The gateway needs this time to notice that the operator has removed the cause.
const RECHECK_TIME: Duration = Duration::from_secs(10);
const BACKGROUND_HINT: &str =
    "the gateways continue in the background. To wait again, run `hayloft encryption --wait`";
const REJECTED_ENTRIES: &str = "No readable entries: the gateway has rejected some metadata. Run `hayloft encryption` before you create anything.\n";
pub(super) const AFTER_ROTATION: &str = "If you keep metadata snapshots, take a new one after the rotation with `hayloft meta snapshot`. Older ones use retired keys.";
const AFTER_CONVERSION: &str = "Until the conversion has finished, storage nodes can read secrets and forge rights. So afterwards:\n\
    - Replace all access keys (`hayloft key create`, `hayloft key delete`) and the credentials of migration sources.\n\
    - Check `hayloft key list`, `hayloft token list` and the buckets' policies for entries that you did not make.\n\
    - Delete old metadata snapshots and backups of the nodes.\n\
    - Recovery points from before keep their plaintext until they expire or are released: see `hayloft recovery-points`.\n\
    - The nodes erase their other plaintext about 30 minutes after the conversion. Remnants can stay in free space, and in the metadata\n  \
    of large nodes. To be certain, wipe and refill one node at a time.\n";

/// Options of `hayloft encrypt` and `hayloft rotate`.
#[derive(Args, Debug)]
pub struct KeyChange {
    /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Confirm the change, which cannot be undone
    #[arg(long)]
    yes: bool,
    /// Return at once, and leave the re-encryption to run in the background
    #[arg(long)]
    no_wait: bool,
    /// After restoring an older metadata snapshot: accept rows of retired keys (rotate) or also plaintext rows (encrypt) until
    /// they are re-encrypted. Forged rows of that kind are accepted too
    #[arg(long)]
    readmit: bool,
    /// Encrypt although the objects' total size exceeds the usable space, because they compress well
    #[arg(long)]
    ignore_space: bool,
}

/// Options of `hayloft encryption`.
#[derive(Args, Debug)]
pub struct Encryption {
    /// Show the progress of a conversion or key rotation until it has finished
    #[arg(long)]
    wait: bool,
}

/// A GetEncryption response.
struct Response {
    json: Value,
    info: EncryptionInfo,
}

impl Response {
    async fn get(client: &Client) -> anyhow::Result<Self> {
        let (json, info) = client.get_as(Endpoint::GetEncryption, &[]).await?;
        Ok(Self { json, info })
    }

    fn keys(&self) -> KeyState {
        KeyState { newest: self.info.status.generation, oldest: self.info.status.oldest_generation }
    }

    fn is_blocked(&self) -> bool {
        self.info.status.progress.as_ref().is_some_and(|progress| progress.is_blocked)
    }

    fn report(self) -> Report {
        Report::new(self.json, show(&self.info))
    }
}

pub(super) async fn state(client: &Client, options: &Encryption) -> anyhow::Result<Report> {
    let response = Response::get(client).await?;
    if !options.wait {
        return Ok(response.report());
    }
    let is_conversion = response.info.status.state == EncryptionState::Converting;
    Ok(with_conversion_advice(wait(client, response).await?, is_conversion))
}

/// Replaces the text of an empty list if the gateway has recently rejected rows. Lists omit such rows, so the entries may still exist.
pub(super) async fn explain_empty_list(client: &Client, mut report: Report) -> Report {
    // Ignore a failure, because the token may be allowed to list but not to read the encryption state.
    if report.json.as_array().is_some_and(Vec::is_empty)
        && let Ok(response) = Response::get(client).await
        && response.info.rejections.iter().any(|rows| rows.is_recent)
    {
        report.text = REJECTED_ENTRIES.into();
    }
    report
}

/// Whether `encrypt` has to start a new key generation. `readmit` reopens an encrypted cluster to plaintext rows, after a restore.
fn must_convert(keys: KeyState, readmit: bool) -> bool {
    !keys.is_encrypted() || readmit && keys.oldest != PLAINTEXT
}

/// The oldest key generation that stays readable during a rotation. It is never raised here, because an unfinished rotation or
/// conversion may have left rows of that generation.
fn oldest_for_rotation(keys: KeyState, readmit: bool) -> Generation {
    if readmit { keys.oldest.min(PLAINTEXT + 1) } else { keys.oldest }
}

pub(super) async fn encrypt(client: &Client, options: &KeyChange) -> anyhow::Result<Report> {
    let response = Response::get(client).await?;
    if !response.info.prerequisites.is_empty() {
        let refusal = "the cluster cannot be encrypted yet, so nothing was changed: follow the steps, then repeat this command";
        return Ok(Report { refusal: Some(refusal.to_owned()), ..response.report() });
    }
    let starts_conversion = must_convert(response.keys(), options.readmit);
    let mut recipients = String::new();
    if starts_conversion {
        let what = if response.keys().is_encrypted() {
            "accept plaintext rows again, including any that a storage node has forged, and encrypt them"
        } else {
            "encrypt all data, which cannot be undone. Equal data is then stored separately, and if the recovery key and all \
             gateways are lost, so is the data"
        };
        if !response.keys().is_encrypted() && !options.ignore_space {
            check_space(client).await?;
        }
        confirm(options.yes, what)?;
        let signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
        // Check again, because another operator may have started the conversion during the prompt.
        if must_convert(signer.roster().key_state(), options.readmit) {
            recipients = start_generation(client, signer, response.keys(), PLAINTEXT).await?;
        }
    }
    let is_conversion = starts_conversion || response.info.status.state == EncryptionState::Converting;
    let report = with_conversion_advice(report_or_wait(client, options).await?, is_conversion);
    Ok(Report { text: recipients + &report.text, ..report })
}

/// Fails if the encrypted data may not fit. Encryption can increase usage, because copies and identical uploads stop sharing blocks.
async fn check_space(client: &Client) -> anyhow::Result<()> {
    // Requesting the statistics makes the gateway recount the stored bytes, which the health response below reports.
    client.get(Endpoint::GetClusterStatistics, &[]).await?;
    let health = client.cluster_health().await?;
    let (Some(stored), Some(capacity)) = (&health.stored, &health.capacity) else {
        anyhow::bail!(
            "cannot tell whether the encrypted objects would fit. Check `hayloft status`, or add --ignore-space"
        );
    };
    let (needed, usable) =
        (stored.bytes, capacity.coded.map_or(capacity.total_bytes, |coded| coded.total_bytes));
    anyhow::ensure!(
        needed <= usable - usable / 10,
        "nothing was changed, because the objects may not fit when they are encrypted. Each is then stored separately, copies \
         too, which takes up to {} of {} usable, and a tenth must stay free. Delete data or add disks. If the objects compress \
         well, add --ignore-space",
        human_size(needed),
        human_size(usable)
    );
    let free = capacity.coded.map_or(capacity.free_bytes, |coded| coded.free_bytes);
    anyhow::ensure!(
        !has_recovery_points(&health) || needed <= free.saturating_sub(usable / 10),
        "nothing was changed, because recovery points keep the plaintext, and the encrypted objects may not fit beside it. They take \
         up to {} of {} free, and a tenth of the space must stay free. Add disks, or run `hayloft recovery-points release --all`. \
         If the objects compress well, add --ignore-space",
        human_size(needed),
        human_size(free)
    );
    Ok(())
}

pub(super) async fn rotate(client: &Client, options: &KeyChange) -> anyhow::Result<Report> {
    let confirmed_state = Response::get(client).await?.keys();
    anyhow::ensure!(
        confirmed_state.is_encrypted(),
        "this cluster is not encrypted, so it has no keys to rotate: see `hayloft encrypt`, or `hayloft rotate-secret` for rpc_secret"
    );
    let what = if options.readmit {
        "accept rows of retired keys again, including any that were forged with a removed gateway's key, and re-encrypt them"
    } else {
        "start a new key generation, and re-encrypt all metadata with it, except in existing recovery points"
    };
    confirm(options.yes, what)?;
    let signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
    let oldest = oldest_for_rotation(signer.roster().key_state(), options.readmit);
    let recipients = start_generation(client, signer, confirmed_state, oldest).await?;
    let report = report_or_wait(client, options).await?;
    Ok(Report { text: format!("{recipients}{}\n{AFTER_ROTATION}\n", report.text), ..report })
}

/// Signs and publishes a new key generation. `confirmed_state` is the key state at the time that the user confirmed the change. Returns
/// text that lists the gateways which receive the new key.
async fn start_generation(
    client: &Client,
    mut signer: Signer,
    confirmed_state: KeyState,
    oldest: Generation,
) -> anyhow::Result<String> {
    // Reject a roster that is older than the confirmed state. A rotation based on it could restart the conversion, or accept retired keys again.
    let keys = signer.roster().key_state();
    check_plan(
        keys.newest >= confirmed_state.newest && keys.oldest >= confirmed_state.oldest,
        "to go back to earlier keys",
    )?;
    signer.start_generation(oldest)?;
    for node in signer.import(client).await?.unconfirmed {
        warn(&format!(
            "node {} learns of the new key generation when it is reachable ({})",
            node.name, node.error
        ));
    }
    Ok(signer.key_recipients())
}

async fn report_or_wait(client: &Client, options: &KeyChange) -> anyhow::Result<Report> {
    let response = Response::get(client).await.map_err(poll_failed)?;
    if options.no_wait { Ok(response.report()) } else { wait(client, response).await }
}

fn poll_failed(error: anyhow::Error) -> anyhow::Error {
    error.context(format!("cannot read the progress, but {BACKGROUND_HINT}"))
}

/// The stage, the time and the work done when that stage was first seen to make progress.
#[derive(Default)]
struct TimeEstimate(Option<(EncryptionStage, Duration, u64)>);

impl TimeEstimate {
    /// Returns the time left in the current stage, unless that is waiting or failing.
    fn update(&mut self, progress: &EncryptionProgress, now: Duration) -> Option<Duration> {
        let (done, remaining) = match progress.stage {
            // The count of remaining bytes omits the rows' inline data.
            EncryptionStage::Rows => (progress.done, progress.remaining),
            EncryptionStage::Blocks => (progress.done_bytes, progress.remaining_bytes),
        };
        let origin = self.0.take().filter(|(stage, _, before)| *stage == progress.stage && *before <= done);
        let remaining =
            remaining.filter(|_| done > 0 && progress.waiting_for.is_empty() && progress.error.is_none())?;
        let (_, since, before) = *self.0.insert(origin.unwrap_or((progress.stage, now, done)));
        time_left(before, done, done.saturating_add(remaining), now.saturating_sub(since))
    }
}

async fn wait(client: &Client, mut response: Response) -> anyhow::Result<Report> {
    let (mut line, start) = (ProgressLine::new(), Instant::now());
    let mut estimate = TimeEstimate::default();
    let mut shown_warnings = BTreeSet::new();
    let poll = async {
        if response.is_blocked() {
            client.get(Endpoint::GetEncryption, &[("recheck", "true")]).await?;
        }
        while response.info.status.state.is_changing() {
            if response.is_blocked() && start.elapsed() > RECHECK_TIME {
                return Ok(Some("some data cannot be encrypted until you act: see the warnings".to_owned()));
            }
            let status = &response.info.status;
            let left =
                status.progress.as_ref().and_then(|progress| estimate.update(progress, start.elapsed()));
            let left = left.map(|left| format!("; about {} left", human_duration(left)));
            line.show(&(one_line(status) + &left.unwrap_or_default()), false);
            // The warnings explain a pause. If the change is blocked, the final report lists them instead.
            for warning in &response.info.warnings {
                if !response.is_blocked() && shown_warnings.insert(warning.clone()) {
                    line.clear();
                    warn(warning);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            response = Response::get(client).await.map_err(poll_failed)?;
        }
        anyhow::Ok(None)
    };
    let refusal = tokio::select! {
        // Poll the signal first, so that its handler is installed before any progress is shown.
        biased;
        signal = tokio::signal::ctrl_c() => {
            signal.context("cannot wait for Ctrl-C").map(|()| Some(format!("stopped waiting; {BACKGROUND_HINT}")))
        }
        result = poll => result,
    };
    line.clear();
    Ok(Report { refusal: refusal?, ..response.report() })
}

fn with_conversion_advice(mut report: Report, is_conversion: bool) -> Report {
    if is_conversion {
        report.text.push('\n');
        report.text += AFTER_CONVERSION;
    }
    report
}

fn show_progress(progress: &EncryptionProgress) -> String {
    let (done, bytes) = (progress.done, progress.done_bytes);
    let mut text = match progress.stage {
        EncryptionStage::Rows => {
            let total = progress.remaining.map(|left| format!(" of about {}", done.saturating_add(left)));
            format!("{done}{} rows done", total.unwrap_or_default())
        }
        EncryptionStage::Blocks => {
            let total = progress
                .remaining_bytes
                .map(|left| format!(" of about {}", human_size(bytes.saturating_add(left))));
            format!("{}{} of objects done", human_size(bytes), total.unwrap_or_default())
        }
    };
    if !progress.waiting_for.is_empty() {
        let _ = write!(text, "; waiting for {}", progress.waiting_for.join(", "));
    } else if let Some(error) = &progress.error {
        let _ = write!(text, "; retrying after an error: {error}");
    }
    text
}

/// A one-line summary of the encryption state and progress.
pub(super) fn one_line(status: &EncryptionStatus) -> String {
    let generation = status.generation;
    let state = match status.state {
        EncryptionState::Off => "off".to_owned(),
        EncryptionState::On => format!("on, key generation {generation}"),
        EncryptionState::Converting => format!("converting to key generation {generation}"),
        EncryptionState::Rotating => format!("rotating to key generation {generation}"),
    };
    let lacks_keys = (!status.has_keys).then(|| "this gateway has NO KEYS".to_owned());
    let parts = [state].into_iter().chain(status.progress.as_ref().map(show_progress)).chain(lacks_keys);
    printable(&parts.collect::<Vec<_>>().join("; ")).into_owned()
}

fn show(info: &EncryptionInfo) -> String {
    let meaning = match info.status.state {
        EncryptionState::Off => {
            "Anyone with access to a storage node can read the data on it, including the S3 secret keys."
        }
        EncryptionState::Converting => {
            "New data is encrypted. Storage nodes still hold plaintext. To wait: hayloft encryption --wait"
        }
        EncryptionState::On => {
            "Storage nodes receive names, sizes and times, but no contents and no secrets."
        }
        EncryptionState::Rotating => {
            "New data uses the new key. Earlier keys are accepted until all metadata is re-encrypted. To wait: hayloft encryption --wait"
        }
    };
    let mut text = fields(&[("Encryption", one_line(&info.status))]) + meaning + "\n";
    let mut table = Table::new(&["Node", ">Rejected rows", "Last", "Reason"]);
    for rows in &info.rejections {
        let last = ago(rows.last_secs_ago);
        table.row([rows.name.clone(), rows.count.to_string(), last, rows.last_row.clone()]);
    }
    if !table.is_empty() {
        let _ = write!(
            text,
            "\nRows that this gateway has rejected since it started, the earliest sender first:\n{table}"
        );
    }
    if info.skipped > 0 {
        let _ = writeln!(
            text,
            "\nForged or damaged rows and objects that could not be encrypted: {}",
            info.skipped
        );
    }
    for example in &info.skipped_examples {
        let _ = writeln!(text, "- {}", printable(example));
    }
    text += &show_warnings(&info.warnings);
    text += &show_steps(&info.prerequisites);
    if info.status.state == EncryptionState::Off && info.prerequisites.is_empty() {
        text += "\nTo encrypt the cluster while it runs: hayloft encrypt\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_change_never_drops_a_generation_that_is_in_use() {
        // Each case: the key state, then `must_convert` and `oldest_for_rotation`, each without and with --readmit.
        for ((newest, oldest), converts, accepts) in [
            ((1, 0), [false, false], [0, 0]),
            ((3, 2), [false, true], [2, 1]),
            ((3, 3), [false, true], [3, 1]),
        ] {
            let keys = KeyState { newest, oldest };
            assert_eq!([false, true].map(|readmit| must_convert(keys, readmit)), converts);
            assert_eq!([false, true].map(|readmit| oldest_for_rotation(keys, readmit)), accepts);
        }
        assert!(must_convert(KeyState::default(), false));
    }

    #[test]
    fn time_left_ignores_the_counting_and_earlier_stages() {
        use EncryptionStage::{Blocks, Rows};
        let mut estimate = TimeEstimate::default();
        for (secs, stage, done, left) in [
            (0, Rows, 0, None),
            (50, Rows, 10, None),
            (60, Rows, 20, Some(80)),
            (70, Blocks, 30, None),
            (90, Blocks, 40, Some(120)),
        ] {
            let progress = EncryptionProgress {
                stage,
                done,
                done_bytes: done,
                remaining: Some(if stage == Rows { 100 - done } else { 0 }),
                remaining_bytes: Some(if stage == Blocks { 100 - done } else { 0 }),
                waiting_for: Vec::new(),
                is_blocked: false,
                error: None,
            };
            assert_eq!(estimate.update(&progress, Duration::from_secs(secs)), left.map(Duration::from_secs));
            let failing = EncryptionProgress { error: Some("no space".into()), ..progress };
            assert_eq!(TimeEstimate(estimate.0).update(&failing, Duration::from_secs(secs)), None);
        }
    }

    #[test]
    fn progress_and_rejections_are_shown_without_control_characters() {
        let info = json!({
            "state": "converting", "generation": 1, "oldestGeneration": 0, "hasKeys": true,
            "progress": {
                "stage": "rows", "done": 7, "doneBytes": 700, "remaining": 3, "remainingBytes": 300, "waitingFor": [],
                "isBlocked": false, "error": "disk\u{1b}[2J",
            },
            "skipped": 1, "skippedExamples": ["key\u{1b}[2J"],
            "gatewaysWithoutKey": [], "removedGatewaysWithKey": [], "warnings": [], "prerequisites": [],
            "rejections": [{
                "node": "ab".repeat(32), "name": "lyon", "count": 3, "cause": "forged", "lastRow": "a row\u{1b}[2J",
                "lastSecsAgo": 180, "isRecent": true,
            }],
        });
        let text = show(&serde_json::from_value(info).unwrap());
        assert!(
            text.starts_with("Encryption: converting to key generation 1; 7 of about 10 rows done; retrying"),
            "{text}"
        );
        assert!(text.contains("3  3 min ago  a row") && !text.contains('\u{1b}'), "{text}");
    }
}
