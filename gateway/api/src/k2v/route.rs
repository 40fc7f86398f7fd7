//! Routes a K2V request by its method, path and query. Unknown parameters are rejected.

use super::error::{K2vFailure, K2vResult};
use crate::authorize::Action;
use hayloft_gateway_data::Right;
use hayloft_gateway_http::percent;
use hayloft_gateway_http::query::Query;
use http::Method;

macro_rules! operations {
    ($($name:ident [$($parameter:literal),*],)*) => {
        /// The operations of K2V.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Operation { $($name,)* }

        impl Operation {
            /// The operation's name, which is also its label in metrics.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// The policy action that the operation requires.
            pub fn action(self) -> Action {
                let name = match self { $(Self::$name => concat!("k2v:", stringify!($name)),)* };
                Action { name, right: if self.writes() { Right::Write } else { Right::Read } }
            }

            /// The query parameters that the operation accepts.
            fn parameters(self) -> &'static [&'static str] {
                match self { $(Self::$name => &[$($parameter),*],)* }
            }
        }
    };
}

operations! {
    ReadItem ["sort_key"],
    PollItem ["sort_key", "causality_token", "timeout"],
    InsertItem ["sort_key"],
    DeleteItem ["sort_key"],
    ReadIndex ["prefix", "start", "end", "limit", "reverse"],
    InsertBatch [],
    ReadBatch ["search"],
    DeleteBatch ["delete"],
    PollRange ["poll_range"],
}

impl Operation {
    /// Whether the operation modifies items.
    pub fn writes(self) -> bool {
        matches!(self, Self::InsertItem | Self::DeleteItem | Self::InsertBatch | Self::DeleteBatch)
    }
}

/// The bucket and partition key that a request path addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub bucket: String,
    /// `None` if the request addresses the bucket itself.
    pub partition_key: Option<String>,
}

impl Target {
    /// Parses `/bucket` or `/bucket/partition-key`. `/bucket/` means the empty partition key if the query has `sort_key` or `poll_range`.
    pub fn of(raw_path: &str, query: &Query) -> K2vResult<Self> {
        let decode = |text: &str| {
            percent::decode(text, false)
                .map_err(|e| K2vFailure::new(400, "InvalidURI", format!("invalid path: {e}")))
        };
        let rest = raw_path.strip_prefix('/').unwrap_or(raw_path);
        // Split before decoding: an encoded slash is part of the name.
        let (bucket, key) = match rest.split_once('/') {
            Some((bucket, key)) => (bucket, Some(key)),
            None => (rest, None),
        };
        let addresses_items = query.has("sort_key") || query.has("poll_range");
        let partition_key = key.filter(|key| !key.is_empty() || addresses_items).map(decode).transpose()?;
        let bucket = decode(bucket)?;
        if bucket.is_empty() {
            let text = "the path has no bucket: use /BUCKET/PARTITION-KEY";
            return Err(K2vFailure::new(400, "InvalidBucketName", text));
        }
        Ok(Self { bucket, partition_key })
    }
}

/// Finds the operation.
pub fn route(method: &Method, target: &Target, query: &Query) -> K2vResult<Operation> {
    if let Some(name) = query.duplicate() {
        return Err(K2vFailure::invalid(format!("the query parameter `{name}` is given more than once")));
    }
    if target.partition_key.is_none()
        && let Some(name) = ["sort_key", "poll_range"].into_iter().find(|name| query.has(name))
    {
        let text = format!("`{name}` needs a partition key in the path: /BUCKET/PARTITION-KEY");
        return Err(K2vFailure::invalid(text));
    }
    let operation = match target.partition_key {
        Some(_) => item_operation(method, query),
        None => bucket_operation(method, query),
    };
    let operation = operation.ok_or_else(|| {
        let text = format!("{method} is not allowed for this path and query");
        K2vFailure::new(405, "MethodNotAllowed", text)
    })?;
    match query.iter().map(|(name, _)| name).find(|name| !operation.parameters().contains(name)) {
        None => Ok(operation),
        Some(name) => Err(K2vFailure::not_implemented(format_args!(
            "the query parameter `{name}` of {}",
            operation.name()
        ))),
    }
}

fn item_operation(method: &Method, query: &Query) -> Option<Operation> {
    match method.as_str() {
        "GET" if query.has("causality_token") => Some(Operation::PollItem),
        "GET" => Some(Operation::ReadItem),
        "PUT" => Some(Operation::InsertItem),
        "DELETE" => Some(Operation::DeleteItem),
        "POST" | "SEARCH" if query.has("poll_range") => Some(Operation::PollRange),
        _ => None,
    }
}

fn bucket_operation(method: &Method, query: &Query) -> Option<Operation> {
    match method.as_str() {
        "GET" => Some(Operation::ReadIndex),
        "SEARCH" => Some(Operation::ReadBatch),
        "POST" if query.has("search") => Some(Operation::ReadBatch),
        "POST" if query.has("delete") => Some(Operation::DeleteBatch),
        "POST" => Some(Operation::InsertBatch),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(method: &str, target: &str) -> Result<(Option<String>, &'static str), u16> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = Query::parse(query).unwrap();
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let target = Target::of(path, &query).map_err(|e| e.status)?;
        let operation = route(&method, &target, &query).map_err(|e| e.status)?;
        Ok((target.partition_key, operation.name()))
    }

    #[test]
    fn every_operation_is_routed() {
        for (method, target, key, name) in [
            ("GET", "/b/p?sort_key=s", Some("p"), "ReadItem"),
            ("GET", "/b/p/q%2Fr+?sort_key=", Some("p/q/r+"), "ReadItem"),
            ("GET", "/b/?sort_key=s", Some(""), "ReadItem"),
            ("GET", "/b/p?sort_key=s&causality_token=t&timeout=3", Some("p"), "PollItem"),
            ("PUT", "/b/p?sort_key=s", Some("p"), "InsertItem"),
            ("PUT", "/b/?sort_key=", Some(""), "InsertItem"),
            ("DELETE", "/b/p?sort_key=s", Some("p"), "DeleteItem"),
            ("GET", "/b?prefix=&limit=3&reverse=true", None, "ReadIndex"),
            ("GET", "/b/", None, "ReadIndex"),
            ("POST", "/b", None, "InsertBatch"),
            ("POST", "/b/", None, "InsertBatch"),
            ("POST", "/b?search", None, "ReadBatch"),
            ("SEARCH", "/b", None, "ReadBatch"),
            ("POST", "/b?delete", None, "DeleteBatch"),
            ("POST", "/b/p?poll_range", Some("p"), "PollRange"),
            ("SEARCH", "/b/p?poll_range", Some("p"), "PollRange"),
            ("SEARCH", "/b/?poll_range=", Some(""), "PollRange"),
        ] {
            assert_eq!(run(method, target), Ok((key.map(str::to_owned), name)), "{method} {target}");
        }
    }

    #[test]
    fn invalid_and_unsupported_requests_are_rejected() {
        for (method, target, status) in [
            ("GET", "/", 400),
            ("GET", "//p?sort_key=s", 400),
            ("GET", "/b/%ff?sort_key=s", 400),
            ("GET", "/b/p?sort_key=s&sort_key=t", 400),
            ("GET", "/b?sort_key=s", 400),
            ("POST", "/b?poll_range", 400),
            ("POST", "/b/p", 405),
            ("PATCH", "/b/p?sort_key=s", 405),
            ("PUT", "/b", 405),
            ("DELETE", "/b", 405),
            ("HEAD", "/b/p?sort_key=s", 405),
            ("GET", "/b/p?sort_key=s&timeout=3", 501),
            ("GET", "/b?delimiter=x", 501),
            ("POST", "/b?search&delete", 501),
            ("PUT", "/b/p?sort_key=s&x-id=PutObject", 501),
        ] {
            assert_eq!(run(method, target), Err(status), "{method} {target}");
        }
    }
}
