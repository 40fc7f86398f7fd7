//! Text as people save it, and as they paste it into a shell.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The size limit of a document or a secret. It ends the reading of a wrong file, such as `/dev/urandom`.
pub const MAX_BYTES: u64 = 1 << 20;

/// Reads UTF-8, or UTF-16 as Windows PowerShell writes it, and drops a byte order mark.
pub fn read(input: impl Read) -> io::Result<String> {
    to_text(read_limited(input, MAX_BYTES)?)
}

pub fn read_file(path: &Path) -> io::Result<String> {
    to_text(read_bytes(path, MAX_BYTES)?)
}

/// Reads a file that the user has named, and that may therefore be endless. `max_bytes` is a multiple of 1 MiB.
pub fn read_bytes(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    if path.is_dir() {
        let text = "it is a directory. Docker creates one if the file to mount does not exist: check the path on the host";
        return Err(io::Error::new(ErrorKind::IsADirectory, text));
    }
    read_limited(File::options().read(true).open(path)?, max_bytes)
}

fn read_limited(input: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let text = format!("it is larger than {} MiB: is it the right file?", max_bytes >> 20);
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(bytes)
}

/// Decodes bytes as [`read`] does.
pub fn to_text(bytes: Vec<u8>) -> io::Result<String> {
    let invalid =
        || io::Error::new(ErrorKind::InvalidData, "it is not UTF-8 or UTF-16 text: save it as UTF-8");
    decode(bytes).ok_or_else(invalid)
}

/// An ASCII character at the start reveals UTF-16 without a byte order mark.
fn decode(bytes: Vec<u8>) -> Option<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty())
    };
    let text = match bytes[..] {
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8(bytes).ok()?,
    };
    (!text.contains('\0')).then(|| text.trim_start_matches('\u{feff}').to_owned())
}

/// Writes a path or a name as one word of a shell command.
pub fn shell_word(word: impl AsRef<Path>) -> String {
    let text = word.as_ref().to_string_lossy();
    let is_plain =
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:@".contains(c));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        for saved in ["pâté 🦀\r\n", "\u{feff}pâté 🦀\r\n"] {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(bytes).collect();
            for bytes in [saved.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(read(&bytes[..]).unwrap(), "pâté 🦀\r\n");
            }
        }
        assert!(read(&b"p\xe2t\xe9"[..]).unwrap_err().to_string().contains("save it as UTF-8"));
        assert!(read(io::repeat(b'a')).unwrap_err().to_string().contains("larger"));
    }
}
