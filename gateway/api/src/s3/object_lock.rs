//! Parses Object Lock retention and legal holds from request headers and XML bodies.

use super::error::{S3Error, S3Result};
use super::headers::{LOCK_HOLD, LOCK_MODE, LOCK_UNTIL, text_of};
use super::xml;
use hayloft_common::date::read_iso;
use hayloft_common::schema::{Lock, Retention, RetentionMode};
use http::HeaderMap;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RetentionBody {
    mode: Option<RetentionMode>,
    retain_until_date: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct HoldBody {
    status: Hold,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Hold {
    On,
    Off,
}

fn parse_retain_until(text: &str, now_ms: u64) -> S3Result<u64> {
    let date = read_iso(text).ok_or_else(|| {
        S3Error::argument(LOCK_UNTIL, text, "The retain until date must be provided in ISO 8601 format")
    })?;
    let past = || S3Error::argument(LOCK_UNTIL, text, "The retain until date must be in the future!");
    if date > now_ms { Ok(date) } else { Err(past()) }
}

/// The lock in a write's headers.
pub(super) fn of_request(headers: &HeaderMap, now_ms: u64) -> S3Result<Lock> {
    let retention = match (text_of(headers, LOCK_MODE)?, text_of(headers, LOCK_UNTIL)?) {
        (None, None) => None,
        (Some(mode), Some(date)) => {
            let mode = match mode {
                "GOVERNANCE" => RetentionMode::Governance,
                "COMPLIANCE" => RetentionMode::Compliance,
                other => return Err(S3Error::argument(LOCK_MODE, other, "Unknown wormMode directive.")),
            };
            Some(Retention { mode, until_ms: parse_retain_until(date, now_ms)? })
        }
        _ => {
            let text = "x-amz-object-lock-retain-until-date and x-amz-object-lock-mode must both be supplied";
            return Err(S3Error::argument(LOCK_MODE, "", text));
        }
    };
    let legal_hold = match text_of(headers, LOCK_HOLD)? {
        None => None,
        Some("ON") => Some(true),
        Some("OFF") => Some(false),
        Some(other) => {
            return Err(S3Error::argument(LOCK_HOLD, other, "Legal Hold must be either of 'ON' or 'OFF'"));
        }
    };
    Ok(Lock { retention, legal_hold })
}

/// The body of PutObjectRetention.
pub(super) fn read_retention(bytes: &[u8], now_ms: u64) -> S3Result<Lock> {
    let body: RetentionBody = xml::read_document(bytes, "Retention")?;
    let retention = match (body.mode, body.retain_until_date) {
        (None, None) => None,
        (Some(mode), Some(date)) => Some(Retention { mode, until_ms: parse_retain_until(&date, now_ms)? }),
        _ => {
            return Err(S3Error::malformed_xml(
                "Retention must have both Mode and RetainUntilDate, or neither",
            ));
        }
    };
    Ok(Lock { retention, legal_hold: None })
}

/// The body of PutObjectLegalHold.
pub(super) fn read_legal_hold(bytes: &[u8]) -> S3Result<Lock> {
    let body: HoldBody = xml::read_document(bytes, "LegalHold")?;
    Ok(Lock { retention: None, legal_hold: Some(matches!(body.status, Hold::On)) })
}
