//! Generates the daemons' configuration files, and edits existing ones while preserving their comments and formatting.

use super::paths::{Kind, Paths};
use crate::instance::{PACKAGED_GATEWAY, PACKAGED_STORAGE};
use hayloft_common::config::{DataDir, Preallocate};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use toml::de::DeTable;

/// Whether `text` is the unedited default configuration that the Debian package installs.
pub(super) fn is_packaged(kind: Kind, text: &str) -> bool {
    text == if kind == Kind::Storage { PACKAGED_STORAGE } else { PACKAGED_GATEWAY }
}

fn string(text: impl ToString) -> String {
    toml::Value::String(text.to_string()).to_string()
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    format!("[{}]", items.into_iter().map(string).collect::<Vec<_>>().join(", "))
}

/// A line that sets a key to a path.
pub(super) fn path_line(key: &str, path: &Path) -> String {
    format!("{key} = {}", string(path.display()))
}

/// The values that go into a new `storage.toml`.
pub(super) struct Storage<'a> {
    pub(super) data: &'a [PathBuf],
    /// The node that uses each directory. Empty if the machine has one node.
    pub(super) nodes: &'a [u8],
    pub(super) is_witness: bool,
    pub(super) rpc: SocketAddr,
    pub(super) metrics: SocketAddr,
    pub(super) public_addr: Option<&'a str>,
    pub(super) peers: &'a [String],
}

impl Storage<'_> {
    pub(super) fn text(&self, paths: &Paths) -> String {
        let public_addr = match self.public_addr {
            Some(address) => format!("rpc_public_addr = {}", string(address)),
            None => format!("#rpc_public_addr = \"home.example.org:{}\"", self.rpc.port()),
        };
        let data_dir = if self.nodes.is_empty() {
            list(self.data.iter().map(|dir| dir.display()))
        } else {
            let entry = |(dir, node): (&PathBuf, &u8)| {
                format!("    {{ {}, node = {node} }},", path_line("path", dir))
            };
            format!("[\n{}\n]", self.data.iter().zip(self.nodes).map(entry).collect::<Vec<_>>().join("\n"))
        };
        // A witness gets no recovery points, because they would fill the spool in which it buffers blocks during an outage.
        let recovery_points_line = if self.is_witness { "" } else { "recovery_points = true\n" };
        [
            "# Storage node. You may edit this file. Every key: /usr/share/doc/hayloft/storage.example.toml",
            &path_line("metadata_dir", &paths.metadata_dir()),
            &format!("data_dir = {data_dir}"),
            &path_line("roster_file", &paths.roster(Kind::Storage)),
            recovery_points_line,
            &format!("rpc_bind_addr = {}", string(self.rpc)),
            "# Where other members dial this node. Those that cannot reach it there use a bridge.",
            &public_addr,
            "# Nodes to dial at start, besides those that this node remembers.",
            &format!("bootstrap_peers = {}", list(self.peers)),
            "",
            "[admin]",
            &format!("api_bind_addr = {}\n", string(self.metrics)),
        ]
        .join("\n")
    }
}

/// The values that go into a new `gateway.toml`.
pub(super) struct Gateway<'a> {
    pub(super) zone: &'a str,
    pub(super) s3: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) peers: &'a [String],
}

impl Gateway<'_> {
    pub(super) fn text(&self, paths: &Paths) -> String {
        // A named instance needs its own ACME directory, because the default one belongs to the default instance.
        let acme = paths
            .instance
            .name()
            .map(|_| path_line("acme_state_dir", &paths.gateway_dir().join("acme")) + "\n");
        [
            "# Gateway. You may edit this file. Every key: /usr/share/doc/hayloft/gateway.example.toml",
            &format!("zone = {}", string(self.zone)),
            &format!("storage_peers = {}", list(self.peers)),
            &path_line("identity_file", &paths.key(Kind::Gateway)),
            &path_line("roster_file", &paths.roster(Kind::Gateway)),
            "",
            "[s3_api]",
            &format!("api_bind_addr = {}", string(self.s3)),
            &acme.unwrap_or_default(),
            "[admin]",
            &format!("api_bind_addr = {}", string(self.admin)),
            &(path_line("admin_token_file", &paths.admin_token()) + "\n"),
        ]
        .join("\n")
    }
}

/// Adds top-level `lines` to a gateway's file, below `storage_peers` or else at the top. The rest of the file is unchanged.
pub(super) fn with_lines(text: &str, lines: &[String]) -> Result<String, toml::de::Error> {
    let table = DeTable::parse(text)?;
    let peers = table.get_ref().iter().find(|(key, _)| key.get_ref() == "storage_peers");
    let end_of_line = |from: usize| text[from..].find('\n').map_or(text.len(), |at| from + at + 1);
    let top = text.len() - text.trim_start_matches('\u{feff}').len();
    let (before, after) = text.split_at(peers.map_or(top, |(_, value)| end_of_line(value.span().end)));
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let gap = if before.len() == top || before.ends_with('\n') { "" } else { newline };
    let edited = [before, gap, &lines.join(newline), newline, after].concat();
    DeTable::parse(&edited)?;
    Ok(edited)
}

/// Puts `item` first in the top-level array `key`, which is added if it is missing. The rest of the file is unchanged.
pub(super) fn with_item(text: &str, key: &str, item: &str) -> anyhow::Result<String> {
    let table = DeTable::parse(text)?;
    let Some((_, array)) = table.get_ref().iter().find(|(name, _)| name.get_ref() == key) else {
        return Ok(with_lines(text, &[format!("{key} = {}", list([item]))])?);
    };
    let (before, value) = text.split_at(array.span().start);
    let Some(items) = value.strip_prefix('[') else { anyhow::bail!("`{key}` is not an array") };
    let separator = if items.starts_with(']') { "" } else { ", " };
    let edited = format!("{before}[{}{separator}{items}", string(item));
    DeTable::parse(&edited)?;
    Ok(edited)
}

/// Replaces the value of `data_dir`. The rest of the file is unchanged.
pub(crate) fn with_data_dirs(text: &str, dirs: &[DataDir]) -> anyhow::Result<String> {
    let has_nodes = dirs.iter().any(|dir| dir.node > 1);
    let entry = |dir: &DataDir| {
        let preallocate = dir.preallocate.map(|choice| match choice {
            Preallocate::Auto => "auto",
            Preallocate::Always => "always",
            Preallocate::Never => "never",
        });
        let options = [
            dir.capacity.map(|bytes| format!(", capacity = {bytes}")),
            dir.read_only.then(|| ", read_only = true".to_owned()),
            preallocate.map(|choice| format!(", preallocate = \"{choice}\"")),
            has_nodes.then(|| format!(", node = {}", dir.node)),
        ];
        match options.into_iter().flatten().collect::<String>() {
            options if options.is_empty() => string(dir.path.display()),
            options => format!("{{ {}{options} }}", path_line("path", &dir.path)),
        }
    };
    let (entries, newline): (Vec<_>, _) =
        (dirs.iter().map(entry).collect(), if text.contains("\r\n") { "\r\n" } else { "\n" });
    let value = if has_nodes {
        format!("[{newline}    {},{newline}]", entries.join(&format!(",{newline}    ")))
    } else {
        format!("[{}]", entries.join(", "))
    };
    let table = DeTable::parse(text)?;
    let old =
        table.get_ref().iter().find(|(name, _)| name.get_ref() == "data_dir").map(|(_, old)| old.span());
    let Some(old) = old.filter(|old| text[..old.start].trim_end_matches([' ', '\t']).ends_with('=')) else {
        anyhow::bail!("it has no line `data_dir = …`");
    };
    Ok([&text[..old.start], &value, &text[old.end..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::config::{GatewayConfig, StorageConfig};
    use hayloft_common::file::replace_private;
    use hayloft_common::sha256::Sha256;

    #[test]
    fn any_list_of_disks_is_written_in_place_and_parses_back() {
        let plain = DataDir::new("/mnt/a \"b\"\n[log]");
        let lists = [
            vec![plain.clone()],
            vec![
                DataDir { read_only: true, ..plain.clone() },
                DataDir { capacity: Some(12_345), ..DataDir::new("/b") },
            ],
            vec![plain, DataDir { node: 2, preallocate: Some(Preallocate::Never), ..DataDir::new("/b") }],
        ];
        for old in ["'/old'", "[\r\n  '/old', # first\r\n  { path = '/other' },\r\n]"] {
            for dirs in &lists {
                let text = format!(
                    "# mine\nmetadata_dir = '/m'\nroster_file = '/r'\ndata_dir = {old} # disks\n[log]\n"
                );
                let edited = with_data_dirs(&text, dirs).unwrap();
                assert_eq!(&StorageConfig::parse(&edited).unwrap().data_dir, dirs);
                assert!(edited.starts_with("# mine\n") && edited.ends_with(" # disks\n[log]\n"), "{edited}");
            }
        }
        assert!(with_data_dirs("[[data_dir]]\npath = '/a'\n", &lists[0]).is_err());
    }

    #[test]
    fn the_packaged_files_never_change() {
        let hashes = [PACKAGED_STORAGE, PACKAGED_GATEWAY].map(|text| hex::encode(&Sha256::digest(text)[..8]));
        assert_eq!(
            hashes,
            ["1a89680aeb7c5c89", "5b99c175d25895ce"],
            "dpkg would ask every user at the upgrade"
        );
    }

    #[test]
    fn new_files_are_valid_whatever_the_paths_and_zone_contain() {
        let dir = tempfile::tempdir().unwrap();
        let paths =
            Paths::new(&dir.path().join("a \"b\" 'c' \\d"), &crate::instance::Instance::default()).unwrap();
        std::fs::create_dir_all(paths.config_dir()).unwrap();
        replace_private(&paths.admin_token(), b"token").unwrap();
        let (data, peers) = ([paths.data_dir(), "/mnt/a\n[log]".into()], ["[fd00::1]:3901".to_owned()]);
        let (open, local) = ("[::]:1".parse().unwrap(), "127.0.0.1:2".parse().unwrap());
        for (public_addr, nodes) in [(None, &[][..]), (Some("a.example:1"), &[1, 2])] {
            let text = Storage {
                data: &data,
                nodes,
                is_witness: false,
                rpc: open,
                metrics: local,
                public_addr,
                peers: &peers,
            }
            .text(&paths);
            let config = StorageConfig::parse(&text).unwrap();
            assert_eq!(config.rpc_public_addr.as_deref(), public_addr);
            assert_eq!((config.nodes().len(), config.recovery_points), (nodes.len().max(1), Some(true)));
            assert!(config.data_dir.iter().map(|dir| &dir.path).eq(&data));
        }
        let text = Gateway { zone: "\"\\", s3: open, admin: local, peers: &peers }.text(&paths);
        let config = GatewayConfig::parse(&text).unwrap();
        assert_eq!(config.zone.as_deref(), Some("\"\\"));
        assert_eq!(config.roster_file, Some(paths.roster(Kind::Gateway)));
    }

    #[test]
    fn an_edit_adds_top_level_lines_and_keeps_all_others() {
        let lines = ["a = 1".to_owned(), "b = 2".to_owned()];
        for (before, after) in [
            ("# mine\nstorage_peers = [\n \"x:1\", # one\n] # all\n", "[admin] # too\n"),
            ("\u{feff}", "[admin]\nstorage_peers = 1\n"),
            ("", ""),
        ] {
            let edited = with_lines(&format!("{before}{after}"), &lines).unwrap();
            assert_eq!(edited, format!("{before}a = 1\nb = 2\n{after}"));
        }
        assert_eq!(with_lines("storage_peers = []", &lines).unwrap(), "storage_peers = []\na = 1\nb = 2\n");
        assert_eq!(with_lines("c = 3\r\n", &lines).unwrap(), "a = 1\r\nb = 2\r\nc = 3\r\n");
        assert!(with_lines("a = 0\n", &lines).is_err());
    }

    #[test]
    fn an_item_is_added_to_an_array_in_any_form() {
        for (before, after) in [
            ("p = []", "p = [\"a:1\"]"),
            ("\u{feff}p = [ # mine\n'b:2',\n]", "\u{feff}p = [\"a:1\",  # mine\n'b:2',\n]"),
            ("#p = []\n[t]\np = []", "p = [\"a:1\"]\n#p = []\n[t]\np = []"),
        ] {
            assert_eq!(with_item(before, "p", "a:1").unwrap(), after);
        }
        assert!(with_item("p = 1", "p", "a:1").is_err());
    }
}
