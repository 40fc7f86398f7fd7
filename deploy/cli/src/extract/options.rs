//! The command line of `hayloft extract`, and the syntax of `--as-of`.

use crate::s3::AccessOptions;
use clap::Args;
use hayloft_common::config::size::parse_duration;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use std::path::PathBuf;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(Args, Debug)]
#[command(
    after_help = "Without --list, --to or --to-bucket, it lists the recovery points and the buckets. The disks are only read. \
    Run the same command again to resume.\n\n\
    Exit codes: 0 if everything was recovered, 3 if the command finished and listed what it could not recover, 1 if it failed.\n\n\
    Examples:\n  hayloft extract /mnt/disk\n  \
    hayloft extract /mnt/disk --to ./files --recovery-key-file recovery.key\n  \
    hayloft extract /mnt/disk --as-of yesterday --bucket photos --to-bucket photos-restored"
)]
pub struct Options {
    /// Data directories of one node or of several
    #[arg(required = true, value_name = "DISK")]
    pub(super) disks: Vec<PathBuf>,
    /// List the objects
    #[arg(long, group = "action")]
    pub(super) list: bool,
    /// Write each object to DIR/BUCKET/KEY. Existing files are never overwritten
    #[arg(long, value_name = "DIR", group = "action")]
    pub(super) to: Option<PathBuf>,
    /// Upload the objects of one --bucket into this existing bucket, with their headers, metadata and tags
    #[arg(long, value_name = "BUCKET", group = "action", requires = "buckets", conflicts_with = "versions")]
    pub(super) to_bucket: Option<String>,
    /// With --to-bucket, replace existing objects that differ
    #[arg(long, requires = "to_bucket", conflicts_with_all = ["to", "list"])]
    pub(super) overwrite: bool,
    /// Only this bucket, by name or ID; may be repeated [default: all]
    #[arg(long = "bucket", value_name = "BUCKET")]
    pub(super) buckets: Vec<String>,
    /// Only the keys that begin with this
    #[arg(long)]
    pub(super) prefix: Option<String>,
    /// Read each node's last recovery point up to this time: 2030-01-31, "2030-01-31 14:05", yesterday or "2d ago", in UTC unless it has
    /// an offset. Also takes a point's ID [default: the newest state]
    #[arg(long, value_name = "TIME")]
    pub(super) as_of: Option<String>,
    /// Include noncurrent versions
    #[arg(long)]
    pub(super) versions: bool,
    /// Read this snapshot of the bucket
    #[arg(long, value_name = "NAME", requires = "buckets", conflicts_with = "versions")]
    pub(super) snapshot: Option<String>,
    /// Metadata directory of a stopped node, as releases up to 0.3 need; may be repeated. It is copied to TMPDIR
    #[arg(long, value_name = "DIR")]
    pub(super) meta: Vec<PathBuf>,
    /// File that holds the recovery key of an encrypted cluster [default: HAYLOFT_RECOVERY_KEY, or a prompt]
    #[arg(long, value_name = "FILE")]
    pub(super) recovery_key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) access: AccessOptions,
}

/// Parses an `--as-of` time into the last millisecond of the day, minute or second that it names. Rounding up lets a truncated timestamp
/// select the recovery point that it was copied from.
pub(super) fn parse_time(text: &str, now_ms: u64) -> Option<u64> {
    let text = text.trim().to_lowercase();
    match text.as_str() {
        "now" | "today" => return Some(now_ms),
        "yesterday" => return (now_ms / DAY_MS * DAY_MS).checked_sub(1),
        _ => {}
    }
    let age = text.trim_end_matches("ago").replace(' ', "");
    if let Some(age) = parse_duration(&age).ok().filter(|_| age.ends_with(char::is_alphabetic)) {
        return now_ms.checked_sub(age.as_millis().try_into().ok()?);
    }
    let text = text.trim_end_matches("utc").trim_end().replace(" +", "+").replace(" -", "-");
    let pieces = Pieces::parse(&text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let civil = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let start = pieces.to_numeric_offset().unwrap_or(Offset::UTC).to_timestamp(civil).ok()?;
    let time = text.split_once(['t', ' ']).and_then(|(_, time)| time.split(['+', '-']).next());
    let unit_ms = match time.unwrap_or_default().bytes().filter(u8::is_ascii_digit).count() {
        0 => DAY_MS,
        1..=4 => 60_000,
        5..=6 => 1000,
        _ => 1,
    };
    Some(u64::try_from(start.as_millisecond()).ok()? + unit_ms - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::date::{read_iso, write_iso};

    #[test]
    fn time_rounds_up_to_the_end_of_its_day_minute_or_second() {
        let parse = |text| parse_time(text, read_iso("2030-02-01T10:00:00Z").unwrap()).map(write_iso);
        for (text, expected) in [
            ("2030-01-31", "23:59:59.999"),
            ("Yesterday", "23:59:59.999"),
            ("2030-01-31 14:05", "14:05:59.999"),
            ("2030-01-31 14:05:07 UTC", "14:05:07.999"),
            ("2030-01-31T14:05:07.123Z", "14:05:07.123"),
            ("2030-01-31 14:05 +02:00", "12:05:59.999"),
            ("1 day ago", "10:00:00.000"),
            ("12h", "22:00:00.000"),
        ] {
            assert_eq!(parse(text), Some(format!("2030-01-31T{expected}Z")), "{text}");
        }
        for text in ["", "3", "soon", "2030-02-31", "2030-01-31T14:05[Europe/Paris]"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
