//! Decodes the request body and verifies it against the signature while it streams.
//!
//! The stream ends without an error only if the payload is complete and matches the signature. It buffers one network read.

use super::chunked::{ChunkDecoder, ChunkError, ChunkSigner};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::Stream;
use hayloft_common::sha256::Sha256;
use hayloft_gateway_data::{Body, BodyError, BodyFault};
use hayloft_gateway_http::body::{ReadError, RequestBody};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

/// How the payload was signed (`x-amz-content-sha256`).
#[derive(Debug, Clone)]
pub enum Payload {
    /// The payload's SHA-256, which the signature covers.
    Hashed([u8; 32]),
    Unsigned,
    /// In the aws-chunked encoding; `signer` checks each chunk. `trailers` is true if trailing headers follow the last chunk.
    Chunked {
        signer: Option<ChunkSigner>,
        trailers: bool,
    },
}

impl Payload {
    /// Whether the body is in the aws-chunked encoding.
    pub fn is_chunked(&self) -> bool {
        matches!(self, Self::Chunked { .. })
    }
}

/// Receives a checksum that is sent as a trailer.
#[derive(Debug, Clone)]
pub struct TrailerSink {
    /// The trailer's name, in lower case.
    pub name: &'static str,
    /// The digest's length in bytes.
    pub digest_len: usize,
    pub slot: Arc<OnceLock<Vec<u8>>>,
}

/// Wraps a request body in a stream that verifies it. `length` is the decoded length of a chunked payload. `trailer` receives the
/// checksum that `x-amz-trailer` declared.
pub fn verified(raw: RequestBody, payload: Payload, length: u64, trailer: Option<TrailerSink>) -> Body {
    let check = match payload {
        Payload::Unsigned => Check::None,
        Payload::Hashed(expected) => Check::Hash(Box::default(), expected),
        Payload::Chunked { signer, trailers } => {
            let declared = trailers.then(|| trailer.iter().map(|t| t.name.to_owned()).collect());
            Check::Chunks(Box::new(ChunkDecoder::new(signer, declared, length)))
        }
    };
    Box::pin(VerifyingBody { raw, check, pending: Bytes::new(), trailer, is_finished: false })
}

enum Check {
    None,
    Hash(Box<Sha256>, [u8; 32]),
    Chunks(Box<ChunkDecoder>),
}

struct VerifyingBody {
    raw: RequestBody,
    check: Check,
    /// Read from the network, not yet decoded.
    pending: Bytes,
    trailer: Option<TrailerSink>,
    is_finished: bool,
}

impl VerifyingBody {
    fn end(&mut self) -> Result<(), BodyError> {
        match std::mem::replace(&mut self.check, Check::None) {
            Check::None => Ok(()),
            Check::Hash(hash, expected) => {
                if hash.finalize()[..] == expected {
                    return Ok(());
                }
                let reason = "the provided 'x-amz-content-sha256' header does not match what was computed";
                Err(fault(BodyFault::BadPayloadHash, reason))
            }
            Check::Chunks(decoder) => {
                let trailers = decoder.finish().map_err(|e| chunk_fault(&e))?;
                let Some(sink) = &self.trailer else { return Ok(()) };
                let value = trailers.iter().find(|(name, _)| name == sink.name).map(|(_, v)| v.as_str());
                let digest = value
                    .and_then(|v| BASE64.decode(v).ok())
                    .filter(|digest| digest.len() == sink.digest_len)
                    .ok_or_else(|| {
                        fault(BodyFault::BadTrailer, "the checksum in the trailer is malformed")
                    })?;
                // Cannot be set already: a body ends only once.
                let _ = sink.slot.set(digest);
                Ok(())
            }
        }
    }

    fn decode(&mut self) -> Result<Option<Bytes>, BodyError> {
        match &mut self.check {
            Check::None => {}
            Check::Hash(hash, _) => hash.update(&self.pending),
            Check::Chunks(decoder) => {
                return decoder.decode(&mut self.pending).map_err(|e| chunk_fault(&e));
            }
        }
        let data = std::mem::take(&mut self.pending);
        Ok((!data.is_empty()).then_some(data))
    }
}

impl Stream for VerifyingBody {
    type Item = Result<Bytes, BodyError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.is_finished {
            return Poll::Ready(None);
        }
        let error = loop {
            match this.decode() {
                Ok(Some(data)) => return Poll::Ready(Some(Ok(data))),
                Ok(None) => {}
                Err(error) => break error,
            }
            match ready!(this.raw.as_mut().poll_next(cx)) {
                Some(Ok(data)) => this.pending = data,
                Some(Err(error)) => break read_fault(&error),
                None => {
                    this.is_finished = true;
                    return Poll::Ready(this.end().err().map(Err));
                }
            }
        };
        this.is_finished = true;
        Poll::Ready(Some(Err(error)))
    }
}

fn fault(fault: BodyFault, reason: &str) -> BodyError {
    BodyError { fault, reason: reason.to_owned() }
}

fn read_fault(error: &ReadError) -> BodyError {
    let kind = match error {
        ReadError::Stalled(_) => BodyFault::TooSlow,
        ReadError::Broken(_) => BodyFault::Incomplete,
    };
    fault(kind, &error.to_string())
}

fn chunk_fault(error: &ChunkError) -> BodyError {
    let kind = match error {
        ChunkError::Malformed(_) => BodyFault::Malformed,
        ChunkError::Trailer(_) => BodyFault::BadTrailer,
        ChunkError::BadSignature => BodyFault::BadSignature,
        ChunkError::TooLong => BodyFault::TooLarge,
        ChunkError::Incomplete => BodyFault::Incomplete,
    };
    fault(kind, &error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt as _, stream};

    async fn read(
        pieces: &'static [&'static str],
        payload: Payload,
        length: u64,
        trailer: Option<TrailerSink>,
    ) -> Result<Vec<u8>, BodyFault> {
        let raw = Box::pin(stream::iter(pieces.iter().map(|p| Ok(Bytes::from_static(p.as_bytes())))));
        let mut body = verified(raw, payload, length, trailer);
        let mut out = Vec::new();
        while let Some(piece) = body.next().await {
            out.extend_from_slice(&piece.map_err(|e| e.fault)?);
        }
        assert!(body.next().await.is_none(), "the stream yields nothing after its end");
        Ok(out)
    }

    #[tokio::test]
    async fn a_signed_hash_is_verified_at_the_end() {
        let hashed = Payload::Hashed(Sha256::digest(b"abc"));
        assert_eq!(read(&["ab", "c"], hashed.clone(), 3, None).await.unwrap(), b"abc");
        assert_eq!(read(&["ab", "d"], hashed, 3, None).await, Err(BodyFault::BadPayloadHash));
        assert_eq!(read(&["x"], Payload::Unsigned, 1, None).await.unwrap(), b"x");
    }

    #[tokio::test]
    async fn trailing_checksum_is_available_when_the_body_ends() {
        let sink = || TrailerSink { name: "x-amz-checksum-crc32", digest_len: 4, slot: Arc::default() };
        let chunked = || Payload::Chunked { signer: None, trailers: true };
        let good = sink();
        let body = &["3\r\na", "bc\r\n0\r\nx-amz-checksum-crc32:AQIDBA==\r\n\r\n"];
        assert_eq!(read(body, chunked(), 3, Some(good.clone())).await.unwrap(), b"abc");
        assert_eq!(good.slot.get().unwrap(), &[1, 2, 3, 4]);
        let short = &["3\r\nabc\r\n0\r\nx-amz-checksum-crc32:AQID\r\n\r\n"];
        assert_eq!(read(short, chunked(), 3, Some(sink())).await, Err(BodyFault::BadTrailer));
        assert_eq!(read(&["3\r\nabc"], chunked(), 3, Some(sink())).await, Err(BodyFault::Incomplete));
        assert_eq!(read(&["4\r\nabcd"], chunked(), 3, Some(sink())).await, Err(BodyFault::TooLarge));
    }
}
