//! The description of one S3 operation. [`super::operations`] has the table.

use hayloft_gateway_data::Right;

/// The kind of resource that a request path addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Service,
    Bucket,
    Object,
}

/// The authorization that an operation requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredAuth {
    /// Any key: no existing bucket is involved.
    Key,
    /// The signature in a POST form identifies the caller. The request is then authorized as a PutObject.
    Form,
    /// Keys with this right on the bucket, and callers its policy allows.
    Right(Right),
}

/// An operation of S3.
pub struct Operation {
    /// The operation's name in AWS's documentation, and its label in metrics.
    pub name: &'static str,
    pub method: &'static str,
    pub level: Level,
    /// The query parameters (`name`, or `name=value`) that select this operation. One match is enough.
    pub selected_by: &'static [&'static str],
    /// Required headers (`name`, or `name=value prefix`).
    pub required_headers: &'static [&'static str],
    /// The other query parameters that the operation accepts.
    pub params: &'static [&'static str],
    /// The request headers that this operation rejects as unsupported.
    pub rejects: &'static [&'static [UnsupportedHeader]],
    /// The policy action that the caller needs.
    pub action: &'static str,
    pub caller: RequiredAuth,
}

/// The operations used to authorize copy sources, websites, ZIP downloads and the entries of DeleteObjects.
pub static GET_OBJECT: Operation =
    Operation::implied("GetObject", Level::Object, "s3:GetObject", Right::Read);
pub static DELETE_OBJECT: Operation =
    Operation::implied("DeleteObject", Level::Object, "s3:DeleteObject", Right::Write);
pub static LIST_OBJECTS: Operation =
    Operation::implied("ListObjectsV2", Level::Bucket, "s3:ListBucket", Right::Read);

impl Operation {
    /// Describes an operation that another request implies. It is used only for authorization, never for routing.
    const fn implied(name: &'static str, level: Level, action: &'static str, right: Right) -> Self {
        let caller = RequiredAuth::Right(right);
        Self {
            name,
            method: "",
            level,
            selected_by: &[],
            required_headers: &[],
            params: &[],
            rejects: &[],
            action,
            caller,
        }
    }

    /// The right that an access key needs on the bucket. `None` if any key may call the operation, or if a POST form identifies
    /// the caller.
    pub fn right(&self) -> Option<Right> {
        match self.caller {
            RequiredAuth::Right(right) => Some(right),
            RequiredAuth::Key | RequiredAuth::Form => None,
        }
    }

    /// Whether the operation creates, changes or deletes a bucket, as opposed to its contents.
    pub fn changes_bucket(&self) -> bool {
        self.level == Level::Bucket && ["PUT", "DELETE"].contains(&self.method)
    }

    /// Describes a bucket change for the event log, without the actor: `created the bucket "photos" with CreateBucket`.
    pub fn describe_change(&self, bucket: &str) -> String {
        let verb = match (self.name, self.method) {
            ("CreateBucket", _) => "created",
            ("DeleteBucket", _) => "deleted",
            (_, "DELETE") => "removed a setting of",
            _ => "changed a setting of",
        };
        format!("{verb} the bucket \"{bucket}\" with {}", self.name)
    }

    /// `Some(true)` if the operation creates an object, `Some(false)` if it starts an upload or adds a part, otherwise `None`.
    pub fn creates(&self) -> Option<bool> {
        let prepares = ["CreateMultipartUpload", "UploadPart", "UploadPartCopy"];
        (self.action == "s3:PutObject").then(|| !prepares.contains(&self.name))
    }

    /// Whether the operation can create, change or delete an object, and so cause an event in the change feed.
    pub fn changes_objects(&self) -> bool {
        matches!(self.caller, RequiredAuth::Form | RequiredAuth::Right(Right::Write))
            && self.creates() != Some(false)
            && self.name != "AbortMultipartUpload"
    }

    /// Whether the operation may take longer than clients wait for response headers.
    pub fn is_long_running(&self) -> bool {
        ["CopyObject", "UploadPartCopy", "CompleteMultipartUpload"].contains(&self.name)
    }

    /// Whether the operation accepts the query parameter `name`.
    pub fn has_param(&self, name: &str) -> bool {
        let selects = |selector: &&str| selector.split('=').next() == Some(name);
        self.params.contains(&name) || self.selected_by.iter().any(selects)
    }
}

impl std::fmt::Debug for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// An unsupported header that would change an operation's behaviour.
#[derive(Debug)]
pub struct UnsupportedHeader {
    /// The header's name, in lower case. A trailing `*` is a wildcard, so that headers S3 adds to the family later are rejected
    /// too.
    pub header: &'static str,
    /// Values that are accepted anyway, because they have no effect. Compared case-insensitively.
    pub no_op_values: &'static [&'static str],
}
