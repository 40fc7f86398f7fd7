//! Moves other programs' entries out of the database before it opens. fjall takes each entry for its own, and panics or reports corruption.

use hayloft_common::file::is_foreign;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The directories in which fjall names every entry with a number.
const NUMBERED: [&str; 3] = ["keyspaces", "tables", "blobs"];

/// Moves them to `db.foreign` beside the database, where the operator may delete them.
pub(super) fn move_aside(db: &Path) -> io::Result<()> {
    let (aside, mut found) = (db.with_added_extension("foreign"), Vec::new());
    find(db, &mut found)?;
    // fjall ignores directories at the top, where `lost+found` could not be moved.
    found.retain(|path| path.parent() != Some(db) || !path.is_dir());
    let mut free_names =
        (1..=u32::MAX).map(|number| aside.join(number.to_string())).filter(|path| !path.exists());
    for path in &found {
        // An empty directory can be removed even if it belongs to root.
        if fs::remove_dir(path).is_err() {
            let moved = fs::create_dir_all(&aside)
                .and_then(|()| fs::rename(path, free_names.next().unwrap_or_default()));
            moved.map_err(|error| {
                io::Error::other(format!(
                    "{}: {error}. It holds no data of Hayloft: delete it",
                    path.display()
                ))
            })?;
        }
    }
    if let Some(first) = found.first() {
        tracing::warn!(count = found.len(), ?first, to = ?aside, "moved other programs' files out of the database");
    }
    Ok(())
}

fn find(dir: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    let is_numbered = NUMBERED.iter().any(|name| dir.ends_with(name));
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if is_foreign(&name) || is_numbered && !name.as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            found.push(entry.path());
        } else if entry.file_type()?.is_dir() {
            find(&entry.path(), found)?;
        }
    }
    Ok(())
}
