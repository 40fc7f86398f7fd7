//! The `data_dir` key of a storage node: one path, or a list of paths and tables.

use super::check::Check;
use super::size::de_option_size;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;
use std::path::{Path, PathBuf};

/// One directory of blocks.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataDir {
    /// The directory, on a disk of its own.
    pub path: PathBuf,
    /// The capacity in bytes, which is also the disk's weight for placement within the node. `None` uses the size of the file system.
    #[serde(default, deserialize_with = "de_option_size")]
    pub capacity: Option<u64>,
    /// Drains the directory: its blocks are still read and are moved elsewhere, but no new ones are written.
    #[serde(default)]
    pub read_only: bool,
    /// Overrides `data_preallocate` for this directory.
    #[serde(default)]
    pub preallocate: Option<Preallocate>,
    /// Which of this machine's storage nodes uses the directory. With one node per disk, the layout keeps copies on different disks.
    #[serde(default = "first_node")]
    pub node: u8,
}

fn first_node() -> u8 {
    1
}

/// Whether segment files are filled with zeros before blocks are written to them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preallocate {
    /// Only on rotating disks under ext4 or XFS.
    #[default]
    Auto,
    Always,
    Never,
}

impl DataDir {
    /// A writable directory that may fill its file system.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), capacity: None, read_only: false, preallocate: None, node: first_node() }
    }
}

/// One entry of the `data_dir` list: a path or a table.
struct Item(DataDir);

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct PathOrTable;
        impl<'de> Visitor<'de> for PathOrTable {
            type Value = DataDir;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a path, or a table such as { path = \"/mnt/disk1\", capacity = \"2T\" }")
            }

            fn visit_str<E: Error>(self, path: &str) -> Result<DataDir, E> {
                Ok(DataDir::new(path))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<DataDir, A::Error> {
                DataDir::deserialize(MapAccessDeserializer::new(map))
            }
        }
        d.deserialize_any(PathOrTable).map(Self)
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Vec<DataDir>, D::Error> {
    struct PathOrList;
    impl<'de> Visitor<'de> for PathOrList {
        type Value = Vec<DataDir>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a path, a list of paths, or a list of { path = …, capacity = … }")
        }

        fn visit_str<E: Error>(self, path: &str) -> Result<Self::Value, E> {
            Ok(vec![DataDir::new(path)])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Self::Value, A::Error> {
            let items = Vec::<Item>::deserialize(SeqAccessDeserializer::new(seq))?;
            Ok(items.into_iter().map(|Item(dir)| dir).collect())
        }
    }
    d.deserialize_any(PathOrList)
}

pub(super) fn check(dirs: &[DataDir], metadata_dir: &Path, check: &mut Check<'_>) {
    if dirs.is_empty() {
        check.fail("data_dir", "at least one directory is required".into());
    } else if dirs.iter().all(|dir| dir.read_only) {
        check.fail(
            "data_dir",
            "every directory is read-only, so new blocks cannot be stored: make at least one writable".into(),
        );
    }
    // If other directories have a capacity, a missing one is probably an oversight rather than a request to fill the disk.
    let has_capacities = dirs.iter().any(|dir| !dir.read_only && dir.capacity.is_some());
    for (i, dir) in dirs.iter().enumerate() {
        let path = dir.path.display();
        if dir.path.as_os_str().is_empty() {
            check.fail("data_dir", "a directory's path is empty".into());
        }
        check.path("data_dir", &dir.path);
        if dirs[..i].iter().any(|other| other.path == dir.path) {
            check.fail("data_dir", format!("{path} is listed twice: remove one entry"));
        }
        if dir.path == metadata_dir {
            check.fail("data_dir", format!("{path} is also `metadata_dir`: use separate directories"));
        }
        if dir.read_only && dir.capacity.is_some() {
            check.fail("data_dir", format!("{path} is read-only: remove its capacity"));
        }
        if dir.node == 0 {
            check.fail("data_dir", format!("{path} has node = 0: nodes are numbered from 1"));
        }
        if dir.capacity == Some(0) {
            check.fail(
                "data_dir",
                format!("{path} has capacity 0: to drain it, set read_only = true instead"),
            );
        }
        if has_capacities && !dir.read_only && dir.capacity.is_none() {
            let text = format!("{path} needs a capacity: set one for every writable directory, or for none");
            check.fail("data_dir", text);
        }
    }
}
