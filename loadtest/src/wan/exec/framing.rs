//! Finds the heads, bodies and ends of the HTTP/1.1 messages in one direction of a connection. Pure.

/// The longest head, or line of a chunked body.
const MAX_TEXT: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
#[error("the connection does not carry HTTP/1.1")]
pub(super) struct NotHttp;

/// How a body ends.
#[derive(Clone, Copy)]
pub(super) enum Length {
    Bytes(u64),
    Chunked,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece<'a> {
    /// The caller must pass its body's length to [`Framer::expect`], unless it is an interim response.
    Head(Vec<u8>),
    Body(&'a [u8]),
    End,
}

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Head,
    /// The bytes that are left.
    Body(u64),
    Chunk(u64),
    ChunkSize,
    ChunkEnd,
    Trailer,
}

#[derive(Default)]
pub(super) struct Framer {
    state: State,
    /// The head or line so far.
    text: Vec<u8>,
}

impl Framer {
    pub(super) fn expect(&mut self, length: Length) {
        self.state = match length {
            Length::Bytes(bytes) => State::Body(bytes),
            Length::Chunked => State::ChunkSize,
        };
    }

    /// Takes the next piece from `input`. `None` means that more input is needed.
    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<Piece<'a>>, NotHttp> {
        loop {
            match &mut self.state {
                State::Body(0) => {
                    self.state = State::Head;
                    return Ok(Some(Piece::End));
                }
                State::Chunk(0) => self.state = State::ChunkEnd,
                _ if input.is_empty() => return Ok(None),
                State::Body(left) | State::Chunk(left) => {
                    let body;
                    (body, *input) = input.split_at((*left).min(input.len() as u64) as usize);
                    *left -= body.len() as u64;
                    return Ok(Some(Piece::Body(body)));
                }
                _ => {
                    let (line, end) = (*input, input.iter().position(|byte| *byte == b'\n'));
                    let (line, rest) = line.split_at(end.map_or(line.len(), |end| end + 1));
                    self.text.extend(line);
                    *input = rest;
                    if self.text.len() > MAX_TEXT {
                        return Err(NotHttp);
                    }
                    if end.is_some()
                        && let Some(head) = self.end_line()?
                    {
                        return Ok(Some(Piece::Head(head)));
                    }
                }
            }
        }
    }

    /// Returns the head that the line completes.
    fn end_line(&mut self) -> Result<Option<Vec<u8>>, NotHttp> {
        let is_empty = self.text.trim_ascii().is_empty();
        self.state = match self.state {
            State::Head if !is_empty => {
                let is_complete = self.text.ends_with(b"\n\r\n") || self.text.ends_with(b"\n\n");
                return Ok(is_complete.then(|| std::mem::take(&mut self.text)));
            }
            State::ChunkSize => match httparse::parse_chunk_size(&self.text) {
                Ok(httparse::Status::Complete((_, 0))) => State::Trailer,
                Ok(httparse::Status::Complete((_, size))) => State::Chunk(size),
                _ => return Err(NotHttp),
            },
            State::ChunkEnd => State::ChunkSize,
            State::Trailer if is_empty => State::Body(0),
            other => other,
        };
        self.text.clear();
        Ok(None)
    }
}
