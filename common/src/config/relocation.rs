//! Lets the directory of `hayloft server` be moved, copied or mounted elsewhere.
//!
//! Its configuration files hold absolute paths, which earlier releases need. The directory records the place for which they were written.
//! After a move, the configuration loader translates the paths, and the server rewrites the files at its next start.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue};

/// A file that only a server's directory has. The server locks it while it starts.
pub const SERVER_MARKER: &str = ".starting";
/// Holds the directory's path as of the server's last start, and on a second line its canonical form. Release 0.4 does not write it.
pub const LOCATION_FILE: &str = "etc/hayloft/location";
/// Paths that a first start writes, with their files. Without [`LOCATION_FILE`], the first that is found gives the place.
const GENERATED: [(&str, &str); 5] = [
    ("gateway.toml", "/etc/hayloft/admin_token"),
    ("gateway.toml", "/var/lib/hayloft-gateway/roster"),
    ("storage.toml", "/var/lib/hayloft/meta/roster"),
    ("storage.toml", "/var/lib/hayloft/meta"),
    ("storage.toml", "/var/lib/hayloft/data"),
];

pub fn is_server_dir(dir: &Path) -> bool {
    dir.join(SERVER_MARKER).exists() || dir.join(LOCATION_FILE).exists()
}

#[derive(Debug)]
pub struct Relocation {
    pub from: PathBuf,
    /// `from` without symbolic links and `..`. A `--data` option may have used either form.
    pub real_from: PathBuf,
    pub to: PathBuf,
}

impl Relocation {
    /// `None` unless `dir` is a server's directory whose files were written for another path.
    pub fn of(dir: &Path) -> Option<Self> {
        let to: PathBuf =
            std::path::absolute(dir).ok().filter(|dir| is_server_dir(dir))?.components().collect();
        let infer = |(file, suffix): (&str, &str)| {
            let text = fs::read_to_string(to.join("etc/hayloft").join(file)).ok()?;
            let from =
                strings(&text).into_iter().find_map(|(_, path)| Some(path.strip_suffix(suffix)?.to_owned()));
            from.filter(|_| to.join(&suffix[1..]).exists())
        };
        let from = fs::read_to_string(to.join(LOCATION_FILE))
            .ok()
            .or_else(|| GENERATED.into_iter().find_map(infer))?;
        let mut lines = from.lines().map(PathBuf::from);
        let from = lines.next().filter(|from| from.is_absolute())?;
        let real_from = lines.next().or_else(|| from.canonicalize().ok()).unwrap_or_else(|| from.clone());
        // A link may have been pointed at a copy.
        (from != to || real_from != to.canonicalize().ok()?).then_some(Self { from, real_from, to })
    }

    /// Whether both paths still lead to the recorded directory, such as through a symbolic link.
    pub fn is_alias(&self) -> bool {
        [&self.from, &self.to].iter().all(|path| path.canonicalize().is_ok_and(|path| path == self.real_from))
    }

    /// The new place of a path. `None` if it is outside the directory, or has stayed behind, as a disk that was mounted inside it may.
    pub fn moved(&self, path: &Path) -> Option<PathBuf> {
        let resolved = path.canonicalize().ok().filter(|_| path.is_absolute()).unwrap_or_default();
        [(path, &self.from), (path, &self.real_from), (&resolved, &self.real_from)].into_iter().find_map(
            |(path, from)| {
                let relative = path.strip_prefix(from).ok()?;
                let top = relative.iter().next().filter(|top| *top != "..")?;
                let is_current = self.to.starts_with(from) && path.starts_with(&self.to);
                let has_moved =
                    top == "etc" || top == "var" || self.to.join(top).exists() || !from.join(top).is_dir();
                (has_moved && !is_current).then(|| self.to.join(relative))
            },
        )
    }

    /// Changes the paths in a configuration, and nothing else.
    pub fn apply(&self, text: &str) -> String {
        let mut edited = text.to_owned();
        for (span, value) in strings(text).into_iter().rev() {
            if let Some(path) = self.moved(Path::new(&value)) {
                edited.replace_range(span, &toml::Value::from(&*path.to_string_lossy()).to_string());
            }
        }
        edited
    }
}

/// The text of the configuration file at `path`, for the place where that file is now.
pub fn for_current_place(path: &Path, text: String) -> String {
    let path = std::path::absolute(path).unwrap_or_default();
    let dir = path.parent().filter(|dir| dir.ends_with("etc/hayloft")).and_then(|dir| dir.ancestors().nth(2));
    match dir.and_then(Relocation::of) {
        Some(relocation) if !relocation.is_alias() => relocation.apply(&text),
        _ => text,
    }
}

/// The string values of a TOML document, in order. Loading reports a document that is not valid.
fn strings(text: &str) -> Vec<(Range<usize>, String)> {
    let Ok(table) = DeTable::parse(text) else { return Vec::new() };
    let (mut pending, mut found) = (table.get_ref().values().collect::<Vec<_>>(), Vec::new());
    while let Some(value) = pending.pop() {
        match value.get_ref() {
            DeValue::String(string) => found.push((value.span(), string.to_string())),
            DeValue::Array(items) => pending.extend(items.iter()),
            DeValue::Table(table) => pending.extend(table.values()),
            _ => {}
        }
    }
    found.sort_by_key(|(span, _)| span.start);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_inside_the_directory_change_and_only_once() {
        let text = "\u{feff}a = \"@/var/meta\" # /no/old/var\r\nb = [{ path = \"@/disk1\" }, '/no/older/var']\n[c]\nd = \"@/etc/x\"";
        for to in ["/no/new é", "/no/old/inner", "/no"] {
            let relocation =
                Relocation { from: "/no/link".into(), real_from: "/no/old".into(), to: to.into() };
            let moved = relocation.apply(&text.replace('@', "/no/old"));
            assert_eq!(moved, text.replace('@', to));
            assert_eq!(relocation.apply(&moved), moved);
        }
    }
}
