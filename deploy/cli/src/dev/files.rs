//! Creates the files in a dev cluster's directory without overwriting existing ones.

use crate::cluster_file::write_private;
use anyhow::Context as _;
use std::path::Path;

pub(super) fn write_if_missing(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    if path.try_exists().with_context(|| format!("cannot access {}", path.display()))? {
        return Ok(());
    }
    write_private(path, content)
}
