//! Reads a document, such as a bucket policy, from a command-line argument, a file or standard input.

use anyhow::Context as _;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The admin API's request size limit.
const MAX_BYTES: u64 = 1 << 20;

/// The text that `argument` stands for: `@FILE`, `file://FILE` and `fileb://FILE` name a file, `-` is standard input.
pub(super) fn read(argument: &str) -> anyhow::Result<String> {
    let path = ["@", "file://", "fileb://"].iter().find_map(|prefix| argument.strip_prefix(prefix));
    let (source, mut bytes) = (path.unwrap_or("standard input"), Vec::new());
    let mut read_from = |input: &mut dyn Read| Read::take(input, MAX_BYTES + 1).read_to_end(&mut bytes);
    let result = match path {
        _ if argument == "-" || argument == "@-" => read_from(&mut std::io::stdin()),
        Some(path) => File::options().read(true).open(path).and_then(|mut file| read_from(&mut file)),
        None => return Ok(argument.trim_start_matches('\u{feff}').to_owned()),
    };
    result.with_context(|| format!("cannot read {source}"))?;
    anyhow::ensure!(bytes.len() as u64 <= MAX_BYTES, "{source} is larger than 1 MiB: is it the right file?");
    let text =
        decode(bytes).with_context(|| format!("{source} is not UTF-8 or UTF-16 text: save it as UTF-8"))?;
    anyhow::ensure!(!text.trim().is_empty(), "{source} is empty");
    Ok(text)
}

/// Whether an argument that is not a valid document looks like a file name.
pub(super) fn is_file_name(argument: &str) -> bool {
    let path = Path::new(argument);
    path.extension().is_some_and(|extension| extension == "json" || extension == "xml") || path.is_file()
}

/// Decodes UTF-8, or UTF-16 as Windows PowerShell writes it. Documents begin with ASCII, which reveals UTF-16 without a BOM.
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
