//! Turns the bytes of one connection into a record of each request. Keeps no keys, headers or content. Pure.

use super::framing::{Framer, Length, NotHttp, Piece};
use super::operation;
use httparse::{EMPTY_HEADER, Header};
use std::collections::VecDeque;
use std::time::Duration;

const MAX_HEADERS: usize = 1024;
/// An error's code is within this many bytes of its body, not counting white space.
const ERROR_PREFIX: usize = 256;

/// A request and its response. Times are those of `Env::now`.
#[derive(Clone, Debug, Default)]
pub(super) struct Exchange {
    pub(super) operation: &'static str,
    pub(super) began: Duration,
    /// Of a download's body.
    pub(super) first_byte_at: Option<Duration>,
    pub(super) ended: Duration,
    /// The bytes of the bodies.
    pub(super) sent: u64,
    pub(super) received: u64,
    /// Such as `404 NoSuchKey`.
    pub(super) error: Option<String>,
    /// The store has failed, or the response is incomplete. A refusal such as 404 is an answer.
    pub(super) failed: bool,
}

struct Pending {
    exchange: Exchange,
    is_head: bool,
    status: u16,
    body_start: Vec<u8>,
}

impl Pending {
    fn is_download(&self) -> bool {
        matches!(self.exchange.operation, "GetObject" | "GetObject, range") && self.status < 300
    }

    fn finish(self, ended: Duration) -> Exchange {
        let text = String::from_utf8_lossy(&self.body_start);
        let is_document = |start: &str| start.is_empty() || start.ends_with("?>");
        let code = text.split_once("<Error").filter(|(start, _)| is_document(start));
        let code = code.and_then(|(_, rest)| Some(rest.split_once("<Code>")?.1.split_once('<')?.0));
        // S3 sends an error document with status 200 if an operation fails after the response has begun.
        let is_late_error = self.status < 300 && code.is_some();
        let reason =
            http::StatusCode::from_u16(self.status).ok().and_then(|status| status.canonical_reason());
        let error = format!("{} {}", self.status, code.or(reason).unwrap_or("Unknown"));
        Exchange {
            ended,
            error: (self.status >= 400 || is_late_error).then_some(error),
            failed: self.status >= 500 || is_late_error,
            ..self.exchange
        }
    }
}

fn header<'a>(headers: &[Header<'a>], name: &str) -> Option<&'a [u8]> {
    headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
}

fn body_length(headers: &[Header<'_>]) -> Result<Length, NotHttp> {
    if header(headers, "transfer-encoding").is_some_and(|value| !value.eq_ignore_ascii_case(b"identity")) {
        return Ok(Length::Chunked);
    }
    let text = String::from_utf8_lossy(header(headers, "content-length").unwrap_or(b"0"));
    text.trim().parse().map(Length::Bytes).map_err(|_| NotHttp)
}

/// Both directions of a connection.
#[derive(Default)]
pub(super) struct Conversation {
    requests: Framer,
    responses: Framer,
    pending: VecDeque<Pending>,
}

impl Conversation {
    pub(super) fn request_bytes(&mut self, mut input: &[u8], now: Duration) -> Result<(), NotHttp> {
        while let Some(piece) = self.requests.next(&mut input)? {
            match (piece, self.pending.back_mut()) {
                (Piece::Head(head), _) => {
                    let mut headers = vec![EMPTY_HEADER; MAX_HEADERS];
                    let mut request = httparse::Request::new(&mut headers);
                    request.parse(&head).map_err(|_| NotHttp)?;
                    let (method, target) = request.method.zip(request.path).ok_or(NotHttp)?;
                    let operation =
                        operation::name(method, target, |name| header(request.headers, name).is_some());
                    self.requests.expect(body_length(request.headers)?);
                    self.pending.push_back(Pending {
                        exchange: Exchange { operation, began: now, ..Exchange::default() },
                        is_head: method == "HEAD",
                        status: 0,
                        body_start: Vec::new(),
                    });
                }
                (Piece::Body(body), Some(pending)) => pending.exchange.sent += body.len() as u64,
                // A refusal can come before the end of the request.
                (Piece::Body(_), None) | (Piece::End, _) => {}
            }
        }
        Ok(())
    }

    /// Adds the exchanges that end with `input` to `done`.
    pub(super) fn response_bytes(
        &mut self,
        mut input: &[u8],
        now: Duration,
        done: &mut Vec<Exchange>,
    ) -> Result<(), NotHttp> {
        while let Some(piece) = self.responses.next(&mut input)? {
            let pending = self.pending.front_mut().ok_or(NotHttp)?;
            match piece {
                Piece::Head(head) => {
                    let mut headers = vec![EMPTY_HEADER; MAX_HEADERS];
                    let mut response = httparse::Response::new(&mut headers);
                    response.parse(&head).map_err(|_| NotHttp)?;
                    pending.status = response.code.ok_or(NotHttp)?;
                    match pending.status {
                        ..200 => {}
                        status if pending.is_head || status == 204 || status == 304 => {
                            self.responses.expect(Length::Bytes(0));
                        }
                        _ => self.responses.expect(body_length(response.headers)?),
                    }
                }
                Piece::Body(body) => {
                    pending.exchange.received += body.len() as u64;
                    if pending.is_download() {
                        pending.exchange.first_byte_at.get_or_insert(now);
                    } else {
                        let missing = ERROR_PREFIX - pending.body_start.len();
                        pending
                            .body_start
                            .extend(body.iter().filter(|byte| !byte.is_ascii_whitespace()).take(missing));
                    }
                }
                Piece::End => done.extend(self.pending.pop_front().map(|pending| pending.finish(now))),
            }
        }
        Ok(())
    }

    /// The requests that will get no complete response.
    pub(super) fn abandon(&mut self, now: Duration, reason: &str) -> Vec<Exchange> {
        let fail = |pending: Pending| Exchange {
            ended: now,
            error: Some(reason.to_owned()),
            failed: true,
            ..pending.exchange
        };
        self.pending.drain(..).map(fail).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TURNS: [(&str, &str); 7] = [
        (
            "PUT /b/k HTTP/1.1\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n",
            "HTTP/1.1 100 Continue\r\n\r\n",
        ),
        ("3;x=y\r\nabc\r\n2\r\n\r\n\r\n0\r\nsum: 1\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"),
        ("HEAD /b/k HTTP/1.1\r\n\r\n", "HTTP/1.1 404 Not Found\r\ncontent-length: 99\r\n\r\n"),
        ("GET /b/k HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: 21\r\n\r\n<Error><Code>X</Code>"),
        (
            "GET /b/k HTTP/1.1\r\n\r\n",
            "HTTP/1.1 503 No\r\ncontent-length: 28\r\n\r\n<Error><Code>SlowDown</Code>",
        ),
        (
            "POST /b/k?uploadId=u HTTP/1.1\r\nContent-Length: 2\r\n\r\nab",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n  \r\n15\r\n<Error><Code>Y</Code>\r\n0\r\n\r\n",
        ),
        (
            "GET /b/k HTTP/1.1\r\nRange: bytes=0-8\r\n\r\n",
            "HTTP/1.1 206 Part\r\ncontent-length: 9\r\n\r\nabcd",
        ),
    ];

    #[test]
    fn requests_are_found_however_the_bytes_are_split() {
        for size in [1, 2, 7, 1000] {
            let (mut conversation, mut done, now) = (Conversation::default(), Vec::new(), Duration::ZERO);
            for (request, response) in TURNS {
                request
                    .as_bytes()
                    .chunks(size)
                    .for_each(|part| conversation.request_bytes(part, now).unwrap());
                response
                    .as_bytes()
                    .chunks(size)
                    .for_each(|part| conversation.response_bytes(part, now, &mut done).unwrap());
            }
            done.extend(conversation.abandon(now, "closed"));
            let seen: Vec<_> = done
                .iter()
                .map(|each| (each.operation, each.sent, each.received, each.error.as_deref(), each.failed))
                .collect();
            let expected = [
                ("PutObject", 5, 0, None, false),
                ("HeadObject", 0, 0, Some("404 Not Found"), false),
                ("GetObject", 0, 21, None, false),
                ("GetObject", 0, 28, Some("503 SlowDown"), true),
                ("CompleteMultipartUpload", 2, 23, Some("200 Y"), true),
                ("GetObject, range", 0, 4, Some("closed"), true),
            ];
            assert_eq!(seen, expected, "{size}");
        }
    }

    proptest! {
        #[test]
        fn damaged_bytes_cause_no_panic(at in 0..200usize, byte: u8) {
            let mut conversation = Conversation::default();
            let damage = |text: &str| {
                let mut bytes = text.as_bytes().to_vec();
                bytes[at % text.len()] = byte;
                bytes
            };
            for (request, response) in TURNS {
                let _ = conversation.request_bytes(&damage(request), Duration::ZERO);
                let _ = conversation.response_bytes(&damage(response), Duration::ZERO, &mut Vec::new());
            }
        }
    }
}
