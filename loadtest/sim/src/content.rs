//! Object contents that identify the write that stored them.

use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::schema::ObjectMetadata;
use hayloft_gateway::data::{Body, DomainError, ObjectHead, OpenObject};
use hayloft_loadtest_core::content::Content;
use hayloft_loadtest_core::history::{Generation, State};
use std::ops::Range;
use std::time::Duration;

/// Header that names an object's generation and content.
pub(super) const CONTENT_HEADER: &str = "x-amz-meta-name";

/// Describes an object's content. The bytes are generated from `origin`, the key and generation of the write that first stored them. A copy keeps the
/// `origin` of its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContentSpec {
    pub(super) generation: Generation,
    pub(super) origin: (String, Generation),
    pub(super) len: u64,
}

impl ContentSpec {
    pub(super) fn fresh(key: &str, generation: Generation, len: u64) -> Self {
        Self { generation, origin: (key.to_owned(), generation), len }
    }

    /// Selects one of three fixed contents. Objects with the same content share deduplicated blocks.
    pub(super) fn duplicate(generation: Generation, choice: u64, block_size: u64) -> Self {
        let len = [block_size, 2 * block_size, 3 * block_size + 100][choice as usize % 3];
        Self { generation, origin: ("alike".into(), choice % 3), len }
    }

    pub(super) fn state(&self) -> State {
        State::Present { generation: self.generation, len: self.len }
    }

    pub(super) fn metadata(&self) -> ObjectMetadata {
        ObjectMetadata::from_headers(vec![(CONTENT_HEADER.into(), self.header())])
    }

    pub(super) fn header(&self) -> String {
        format!("{} {} {}", self.generation, self.origin.1, self.origin.0)
    }

    /// The generation that the metadata names.
    pub(super) fn generation_of(metadata: &ObjectMetadata) -> Option<Generation> {
        metadata.header(CONTENT_HEADER)?.split(' ').next()?.parse().ok()
    }

    pub(super) fn of(head: &ObjectHead) -> Option<Self> {
        Self::from_metadata(head.metadata(), head.version.size)
    }

    pub(super) fn from_metadata(metadata: &ObjectMetadata, len: u64) -> Option<Self> {
        Self::from_header(metadata.header(CONTENT_HEADER)?, len)
    }

    pub(super) fn from_header(text: &str, len: u64) -> Option<Self> {
        let mut words = text.splitn(3, ' ');
        let generation = words.next()?.parse().ok()?;
        let origin = words.next()?.parse().ok()?;
        Some(Self { generation, origin: (words.next()?.to_owned(), origin), len })
    }

    /// Fills `out` with the content at `offset`. A third of all contents are compressible.
    pub(super) fn fill(&self, offset: u64, out: &mut [u8]) {
        Content::of(&self.origin.0, self.origin.1, self.len).fill(offset, out);
        if self.origin.1.is_multiple_of(3) {
            for byte in out {
                *byte &= 3;
            }
        }
    }

    pub(super) fn bytes(&self, range: Range<u64>) -> Bytes {
        let mut out = vec![0; (range.end - range.start) as usize];
        self.fill(range.start, &mut out);
        out.into()
    }
}

/// Streams a range of the content in up to four chunks. A `chunking` above 100 is also the pause before each chunk, in milliseconds.
pub(super) fn body(content: &ContentSpec, range: Range<u64>, chunking: u64) -> Body {
    let piece = (range.end - range.start) / (chunking % 4 + 1) + 1;
    let content = content.clone();
    let steps = range.clone().step_by(piece as usize);
    Box::pin(futures::stream::iter(steps).then(move |at| {
        let bytes = content.bytes(at..(at + piece).min(range.end));
        async move {
            if chunking > 100 {
                tokio::time::sleep(Duration::from_millis(chunking)).await;
            }
            Ok(bytes)
        }
    }))
}

/// Reads a range, which may extend past the end. Returns a description of any wrong bytes.
pub(super) async fn read(
    object: OpenObject,
    content: &ContentSpec,
    range: Range<u64>,
) -> Result<Option<String>, DomainError> {
    let (mut at, last) = (range.start, range.end.min(content.len));
    let mut stream = object.read(range);
    while let Some(bytes) = stream.next().await {
        let bytes = bytes?;
        let end = at + bytes.len() as u64;
        if end > last {
            return Ok(Some(format!("more than {last} bytes")));
        }
        if content.bytes(at..end) != bytes {
            return Ok(Some(format!("wrong bytes between {at} and {end}")));
        }
        at = end;
    }
    Ok((at != last).then(|| format!("ends at {at} of {last} bytes")))
}
