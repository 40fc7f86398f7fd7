//! Optional object attributes, such as tags and `Cache-Control`. An object is still copied to another S3 store if that store
//! refuses or drops them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// An attribute that is omitted from a copy if the other store does not keep it. User metadata, `Content-Type` and `Content-Encoding` are not
/// optional, because the content may be unreadable without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Attribute {
    Tags,
    Redirect,
    CacheControl,
    ContentDisposition,
    ContentLanguage,
    Expires,
}

pub type Attributes = BTreeSet<Attribute>;

impl Attribute {
    const ALL: [Self; 6] = [
        Self::Tags,
        Self::Redirect,
        Self::CacheControl,
        Self::ContentDisposition,
        Self::ContentLanguage,
        Self::Expires,
    ];

    pub fn of_header(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|attribute| attribute.header() == name)
    }

    /// The request header that carries this attribute in an upload.
    pub fn header(self) -> &'static str {
        match self {
            Self::Tags => "x-amz-tagging",
            Self::Redirect => "x-amz-website-redirect-location",
            Self::CacheControl => "cache-control",
            Self::ContentDisposition => "content-disposition",
            Self::ContentLanguage => "content-language",
            Self::Expires => "expires",
        }
    }

    pub fn warning(self) -> String {
        let advice = match self {
            Self::Tags => " If it supports tags, the key needs s3:PutObjectTagging and s3:GetObjectTagging.",
            _ => "",
        };
        format!("The other store has not kept the {self} of some objects. Their content is copied.{advice}")
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tags => f.write_str("tags"),
            Self::Redirect => f.write_str("website redirect"),
            other => write!(f, "{} header", other.header()),
        }
    }
}
