//! Maps object keys to relative paths. Different objects get different paths, and no path leaves the target directory.
//!
//! An unusable path component is escaped by inserting [`ESCAPE_MARKER`] and a hash of its path before the extension. Components that already contain the
//! marker are escaped too, so escaped and plain names cannot collide. Name collisions are resolved independently of key order.

use hayloft_common::date::write_iso;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use std::collections::BTreeMap;

/// The directory for the command's own files, in the target directory.
pub(super) const STATE_DIR: &str = ".hayloft-extract";
const ESCAPE_MARKER: &str = "~hl~";
const MAX_EXTENSION: usize = 12;
/// Set in the IDs of files, so that a directory keeps its name when it collides with a file.
const FILE_BIT: u64 = 1 << 63;

/// The target file system's restrictions on file names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// The maximum length of a file name, in bytes.
    pub(super) max_name: usize,
    pub(super) ignores_case: bool,
    /// Whether the file system refuses or changes the characters that Windows forbids, as FAT and exFAT do.
    pub(super) is_restricted: bool,
}

/// The kind of directory entry that an object is extracted to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leaf {
    File,
    /// An empty object whose key ends with a slash.
    Folder,
    Noncurrent {
        version: VersionId,
        modified_ms: u64,
    },
}

/// A component of a path, before it is mapped.
struct Component<'a> {
    name: &'a str,
    /// A hash of the path up to and including this component, with [`FILE_BIT`] set for a file.
    id: u64,
    /// A hash that identifies the directory entry. Components whose names collide on the file system have the same value.
    entry: u64,
}

pub(super) struct Names {
    rules: Rules,
    /// For each directory entry, the lowest ID among the components that map to it. That component keeps its name.
    owners: BTreeMap<u64, u64>,
}

impl Rules {
    fn forbids(self, c: char) -> bool {
        c == '\0' || c == '/' || self.is_restricted && (c < ' ' || r#""*:<>?\|"#.contains(c))
    }

    fn allows(self, name: &str) -> bool {
        let is_special = matches!(name, "" | "." | "..") || self.is_restricted && name.ends_with(['.', ' ']);
        !is_special
            && name.len() <= self.max_name
            && !name.contains(|c| self.forbids(c))
            && !name.to_ascii_lowercase().contains(ESCAPE_MARKER)
    }

    fn escape(self, name: &str, tag: &str) -> String {
        let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        let is_extension = (2..=MAX_EXTENSION).contains(&extension.len())
            && extension[1..].bytes().all(|b| b.is_ascii_alphanumeric());
        let (stem, extension) = if is_extension { (stem, extension) } else { (name, "") };
        let suffix = format!("{ESCAPE_MARKER}{tag}{extension}");
        let is_dots = matches!(stem, "." | "..");
        let mut stem = stem.replace(|c| is_dots || self.forbids(c), "_");
        while stem.len() + suffix.len() > self.max_name && stem.pop().is_some() {}
        stem + &suffix
    }

    fn components<'a>(self, bucket: &'a str, key: &'a str, leaf: Leaf) -> Vec<Component<'a>> {
        let key = key.strip_suffix('/').filter(|_| leaf == Leaf::Folder).unwrap_or(key);
        let mut path = Hash::default();
        let component = |name: &'a str| {
            let child_hash = |name: &str| Hash::of(&[path.as_bytes(), name.as_bytes()].concat());
            let folded = self.ignores_case.then(|| child_hash(&name.to_lowercase().to_uppercase()));
            path = child_hash(name);
            Component { name, id: path.top64() & !FILE_BIT, entry: folded.unwrap_or(path).top64() }
        };
        let mut components: Vec<_> = std::iter::once(bucket).chain(key.split('/')).map(component).collect();
        if let Some(last) = components.last_mut().filter(|_| leaf != Leaf::Folder) {
            last.id |= FILE_BIT;
        }
        components
    }
}

impl Names {
    pub(super) fn new(rules: Rules) -> Self {
        Self { rules, owners: BTreeMap::new() }
    }

    /// Registers a key. All keys must be registered before the first is mapped.
    pub(super) fn reserve(&mut self, bucket: &str, key: &str, leaf: Leaf) {
        for Component { id, entry, .. } in self.rules.components(bucket, key, leaf) {
            // On a case-sensitive file system, files cannot collide with each other, so they need not be recorded.
            if id & FILE_BIT == 0 || self.rules.ignores_case && leaf == Leaf::File {
                self.owners.entry(entry).and_modify(|owner| *owner = id.min(*owner)).or_insert(id);
            }
        }
    }

    /// The path of a key, with `/` between its components.
    pub(super) fn path(&self, bucket: &str, key: &str, leaf: Leaf) -> String {
        let map = |(depth, Component { name, id, entry }): (usize, Component<'_>)| {
            let is_taken = self.owners.get(&entry).is_some_and(|owner| *owner != id)
                || depth == 0 && name.eq_ignore_ascii_case(STATE_DIR);
            match leaf {
                Leaf::Noncurrent { version, modified_ms } if id & FILE_BIT != 0 => {
                    let time: String =
                        write_iso(modified_ms).replace(['-', ':'], "").chars().take(15).collect();
                    let id = Hash::of(&[&id.to_be_bytes(), version.as_bytes()].concat()).top64();
                    self.rules.escape(name, &format!("{time}Z-{id:016x}"))
                }
                _ if is_taken || !self.rules.allows(name) => self.rules.escape(name, &format!("{id:016x}")),
                _ => name.to_owned(),
            }
        };
        self.rules
            .components(bucket, key, leaf)
            .into_iter()
            .enumerate()
            .map(map)
            .collect::<Vec<_>>()
            .join("/")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const POSIX: Rules = Rules { max_name: 255, ignores_case: false, is_restricted: false };
    const EXFAT: Rules = Rules { max_name: 255, ignores_case: true, is_restricted: true };

    fn paths<'a>(rules: Rules, keys: impl Iterator<Item = &'a str> + Clone) -> BTreeMap<&'a str, String> {
        let mut names = Names::new(rules);
        keys.clone().for_each(|key| names.reserve("b", key, Leaf::File));
        keys.map(|key| (key, names.path("b", key, Leaf::File))).collect()
    }

    #[test]
    fn ordinary_names_are_unchanged() {
        for (key, path) in paths(POSIX, ["a/b.jpg", "A/b.jpg", "é %41~1:?", ".git/x", "..."].into_iter()) {
            assert_eq!(path, format!("b/{key}"));
        }
    }

    #[test]
    fn paths_are_valid_distinct_and_independent_of_order() {
        let (long, escaped) = ("é".repeat(200), Names::new(POSIX).path("b", "..", Leaf::File));
        let longer = format!("{long}.jpg");
        let parts = ["", ".", "..", "a", "A", "a.", "a:", "a_", "a\0", &long, &longer, &escaped[2..]];
        let pairs = parts.iter().flat_map(|a| parts.iter().map(move |b| format!("{a}/{b}")));
        let keys: Vec<String> = parts.into_iter().map(str::to_owned).chain(pairs).collect();
        for rules in [POSIX, EXFAT] {
            let mapped = paths(rules, keys.iter().map(String::as_str));
            assert_eq!(mapped, paths(rules, keys.iter().rev().map(String::as_str)));
            let fold = |path: &String| if rules.ignores_case { path.to_lowercase() } else { path.clone() };
            let files: BTreeSet<String> = mapped.values().map(fold).collect();
            assert_eq!(files.len(), keys.len());
            for path in &files {
                assert!(!files.contains(path.rsplit_once('/').unwrap().0), "{path}");
                assert!(
                    path.split('/').all(|name| rules.allows(&name.replace(ESCAPE_MARKER, "____"))),
                    "{path}"
                );
            }
        }
    }
}
