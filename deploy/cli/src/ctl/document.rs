//! Reads a document, such as a bucket policy, from a command-line argument, a file or standard input.

use anyhow::Context as _;
use hayloft_common::text;
use std::path::Path;

/// The text that `argument` stands for: `@FILE`, `file://FILE` and `fileb://FILE` name a file, `-` is standard input.
pub(super) fn read(argument: &str) -> anyhow::Result<String> {
    let path = ["@", "file://", "fileb://"].iter().find_map(|prefix| argument.strip_prefix(prefix));
    let source = path.unwrap_or("standard input");
    let result = match path {
        _ if argument == "-" || argument == "@-" => text::read(std::io::stdin()),
        Some(path) => text::read_file(Path::new(path)),
        None => return Ok(argument.trim_start_matches('\u{feff}').to_owned()),
    };
    let text = result.with_context(|| format!("cannot read {source}"))?;
    anyhow::ensure!(!text.trim().is_empty(), "{source} is empty");
    Ok(text)
}

/// Whether an argument that is not a valid document looks like a file name.
pub(super) fn is_file_name(argument: &str) -> bool {
    let path = Path::new(argument);
    path.extension().is_some_and(|extension| extension == "json" || extension == "xml") || path.is_file()
}
