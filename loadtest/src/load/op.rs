//! The operations that workloads generate. Each is a plain value, so that it can be retried unchanged.

use super::lock::{Lease, acquire_or_renew};
use super::target::Target;
use crate::client::{Content, Download, Effect, Error, K2v, Payload};
use hayloft_common::env::Env;
use std::time::Duration;

/// The page size when listing a K2V partition.
const PAGE: u32 = 100;
/// The delay between starting a poll and the write that wakes it. It lets the poll reach all nodes first.
const POLL_SETUP_DELAY: Duration = Duration::from_millis(700);

/// What a request did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// Bytes of objects and values that were moved.
    pub bytes: u64,
    /// Overrides the operation's name in reports, for operations that are reported by outcome.
    pub label: Option<&'static str>,
    /// When a download's body began to arrive, by `Env::now`.
    pub first_byte_at: Option<Duration>,
}

/// A request of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Put {
        key: String,
        size: u64,
    },
    Get {
        key: String,
    },
    /// Reads the object that all clients want.
    GetHot {
        key: String,
    },
    GetRange {
        key: String,
        from: u64,
        len: u64,
    },
    Head {
        key: String,
    },
    Delete {
        key: String,
    },
    /// Lists one page of at most 1000 keys, optionally with the delimiter `/`.
    List {
        prefix: String,
        delimiter: bool,
    },
    /// Lists all pages, and fails unless the number of keys is as expected.
    ListAll {
        prefix: String,
        keys: u64,
    },
    /// Reads and rewrites a whole object, as when recently written sectors are merged into a volume's chunk.
    MergeChunk {
        key: String,
        size: u64,
    },
    /// Acquires or renews a volume's lock.
    Lock {
        key: String,
        lease: Lease,
    },
    /// Writes a K2V item.
    ItemPut {
        partition: String,
        sort: String,
        size: usize,
    },
    ItemGet {
        partition: String,
        sort: String,
    },
    /// The first items of a partition.
    ItemList {
        partition: String,
    },
    /// Polls an item and then changes it. The latency includes the pause between the two.
    ItemPoll {
        partition: String,
        sort: String,
    },
}

impl Op {
    /// Its name in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Put { .. } => "put",
            Self::Get { .. } => "get",
            Self::GetHot { .. } => "get-hot",
            Self::GetRange { .. } => "get-range",
            Self::Head { .. } => "head",
            Self::Delete { .. } => "delete",
            Self::List { .. } => "list",
            Self::ListAll { .. } => "list-all",
            Self::MergeChunk { .. } => "fold",
            Self::Lock { .. } => "lock",
            Self::ItemPut { .. } => "item-put",
            Self::ItemGet { .. } => "item-get",
            Self::ItemList { .. } => "item-list",
            Self::ItemPoll { .. } => "item-poll",
        }
    }

    /// Sends the request. A missing object is not an error, because another client may have deleted it.
    pub async fn run(&self, target: &Target) -> Result<Done, Error> {
        let s3 = &target.s3;
        let ignore_not_found = |result: Result<u64, Error>| match result {
            Err(error) if error.is_not_found() => Ok(0),
            other => other,
        };
        let mut first_byte_at = None;
        let mut received = |download: Download| {
            first_byte_at = download.first_byte_at;
            download.bytes
        };
        let bytes = match self {
            Self::Lock { key, lease } => {
                let label = acquire_or_renew(target, key, lease).await?;
                return Ok(Done { label: Some(label), ..Done::default() });
            }
            Self::ItemPut { partition, sort, size } => {
                let value = sort.bytes().cycle().take(*size).collect();
                target.k2v()?.insert(partition, sort, None, value).await.map(|()| *size as u64)
            }
            Self::ItemGet { partition, sort } => {
                target.k2v()?.read(partition, sort).await.map(|item| item.body.len() as u64)
            }
            Self::ItemList { partition } => target.k2v()?.range(partition, PAGE).await.map(|_| 0),
            Self::ItemPoll { partition, sort } => {
                measure_poll_wakeup(&target.env, target.k2v()?, partition, sort).await.map(|_| 0)
            }
            Self::Put { key, size } => {
                s3.put(key, Payload::whole(Content::of(key, 1, *size)), &[]).await.map(|_| *size)
            }
            Self::Get { key } | Self::GetHot { key } => {
                ignore_not_found(s3.get(key, |_| Ok(None)).await.map(&mut received))
            }
            Self::GetRange { key, from, len } => {
                ignore_not_found(s3.get_range(key, *from..from + len, None).await.map(&mut received))
            }
            Self::Head { key } => ignore_not_found(s3.head(key).await.map(|_| 0)),
            Self::Delete { key } => s3.delete(key).await.map(|()| 0),
            Self::List { prefix, delimiter } => {
                s3.list_page(prefix, delimiter.then_some("/"), None, 1000).await.map(|_| 0)
            }
            Self::ListAll { prefix, keys } => {
                let listed = s3.list_all(prefix).await?.len() as u64;
                if listed == *keys {
                    Ok(0)
                } else {
                    Err(Error::WrongContent(format!("{listed} of {keys} keys listed")))
                }
            }
            Self::MergeChunk { key, size } => {
                let read = s3.get(key, |_| Ok(None)).await?.bytes;
                s3.put(key, Payload::whole(Content::of(key, 1, *size)), &[]).await.map(|_| read + size)
            }
        };
        Ok(Done { bytes: bytes?, label: None, first_byte_at })
    }
}

/// Polls an item and changes it. Returns the time from sending the change until the poll returns.
pub(super) async fn measure_poll_wakeup(
    env: &Env,
    k2v: &K2v,
    partition: &str,
    sort: &str,
) -> Result<Duration, Error> {
    let token = k2v.read(partition, sort).await?.token;
    let token = token.ok_or_else(|| Error::Malformed("an item without a causality token".into()))?;
    let poll = async { k2v.poll(partition, sort, &token).await.map(|_| env.now()) };
    let change = async {
        tokio::time::sleep(POLL_SETUP_DELAY).await;
        let start = env.now();
        k2v.insert(partition, sort, Some(&token), b"changed".to_vec()).await.map(|()| start)
    };
    let (end, start) = futures::future::try_join(poll, change).await?;
    Ok(end.saturating_sub(start))
}

/// Whether the error is transient, so that a client would retry.
pub fn is_retryable(error: &Error) -> bool {
    match error {
        Error::Connect { .. } | Error::Transport { .. } | Error::TimedOut { .. } => true,
        Error::Service { status, .. } => *status >= 500 || *status == 429 || *status == 408,
        Error::Malformed(_) | Error::WrongContent(_) | Error::Request(_) => error.effect() == Effect::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        let service = |status| Error::Service { status, code: String::new(), message: String::new() };
        assert!(is_retryable(&service(503)) && is_retryable(&service(429)));
        assert!(!is_retryable(&service(403)) && !is_retryable(&service(404)));
        assert!(!is_retryable(&Error::WrongContent(String::new())));
    }
}
