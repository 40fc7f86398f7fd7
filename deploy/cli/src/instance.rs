//! Instances let one machine take part in several clusters, with a separate installation for each (`deploy/docs/households.md`).
//!
//! The default instance uses the package's user and directory names. An instance named `anna` uses `hayloft-anna` instead of `hayloft`.

use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The `--instance` value that selects the unnamed default instance.
pub const DEFAULT: &str = "default";
/// The maximum length of an instance name. The user name `hayloft-NAME-gateway` must fit systemd's limit of 31 characters.
const MAX_NAME: usize = 15;

/// The default configuration files that the Debian package installs, and that `init` and `join` overwrite. Their content must never change,
/// because dpkg would then prompt every user about a modified conffile during the upgrade.
pub(crate) const PACKAGED_STORAGE: &str = include_str!("../../package/storage.toml");
pub(crate) const PACKAGED_GATEWAY: &str = include_str!("../../package/gateway.toml");

#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    #[error(
        "a name has 1 to {MAX_NAME} lowercase letters, digits and hyphens, and begins with a letter or a digit"
    )]
    InvalidName,
    #[error("a name cannot end with the word `gateway`, which marks the user of an instance's gateway")]
    ReservedName,
    #[error("this machine has no default instance: add --instance NAME. Its instances: {0}")]
    NotSelected(String),
    #[error(
        "this machine has no instance {0}: check --instance, or set it up with `hayloft init` or `hayloft join`. Its instances: {1}"
    )]
    Unknown(Instance, String),
}

/// One cluster's users, units and directories on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance(Option<String>);

impl FromStr for Instance {
    type Err = InstanceError;

    fn from_str(name: &str) -> Result<Self, InstanceError> {
        let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if !is_plain || name.starts_with('-') || !(1..=MAX_NAME).contains(&name.len()) {
            return Err(InstanceError::InvalidName);
        }
        if name.rsplit('-').next() == Some("gateway") {
            return Err(InstanceError::ReservedName);
        }
        Ok(Self((name != DEFAULT).then(|| name.to_owned())))
    }
}

impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().unwrap_or(DEFAULT))
    }
}

impl Instance {
    /// `None` for the default instance.
    pub fn name(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// The storage node's user and group.
    pub(crate) fn user(&self) -> String {
        self.name().map_or_else(|| "hayloft".into(), |name| format!("hayloft-{name}"))
    }

    /// The systemd unit of `daemon`, which is `storage` or `gateway`.
    pub(crate) fn unit(&self, daemon: &str) -> String {
        self.name().map_or_else(|| format!("hayloft-{daemon}"), |name| format!("hayloft-{daemon}@{name}"))
    }

    pub fn config_dir(&self, prefix: &Path) -> PathBuf {
        prefix.join("etc").join(self.user())
    }

    /// The configuration files of the storage node and of the gateway.
    pub fn config_files(&self, prefix: &Path) -> [PathBuf; 2] {
        ["storage.toml", "gateway.toml"].map(|file| self.config_dir(prefix).join(file))
    }

    /// Whether the instance has data or an edited configuration. Also true if this user may not read its configuration.
    fn is_set_up(&self, prefix: &Path) -> bool {
        let state = prefix.join("var/lib").join(self.user());
        // Require a state directory, so that a copy such as /etc/hayloft-backup is not mistaken for an instance.
        if self.name().is_some()
            && !state.exists()
            && !state.with_file_name(self.user() + "-gateway").exists()
        {
            return false;
        }
        let mut files = self.config_files(prefix).into_iter().zip([PACKAGED_STORAGE, PACKAGED_GATEWAY]);
        files.any(|(file, packaged)| match fs::read_to_string(file) {
            Ok(text) => text != packaged || state.join("meta/db").exists(),
            Err(error) => error.kind() == ErrorKind::PermissionDenied,
        })
    }

    /// The instances that are set up below `prefix`, running or not.
    pub(crate) fn all(prefix: &Path) -> Vec<Self> {
        let entries = fs::read_dir(prefix.join("etc")).into_iter().flatten().flatten();
        let named = entries
            .filter_map(|entry| entry.file_name().to_str()?.strip_prefix("hayloft-")?.parse::<Self>().ok());
        let mut all: Vec<Self> =
            named.chain([Self::default()]).filter(|instance| instance.is_set_up(prefix)).collect();
        all.sort();
        all.dedup();
        all
    }

    /// Fails if `--instance` is wrong, or was left out on a machine that has only named instances.
    pub fn check_exists(&self, prefix: &Path) -> Result<(), InstanceError> {
        let all = Self::all(prefix);
        let names = all.iter().map(Self::to_string).collect::<Vec<_>>().join(", ");
        match self.name() {
            _ if all.contains(self) => Ok(()),
            None if all.is_empty() => Ok(()),
            None => Err(InstanceError::NotSelected(names)),
            Some(_) => {
                Err(InstanceError::Unknown(self.clone(), if all.is_empty() { "none".into() } else { names }))
            }
        }
    }

    /// Adds `--instance` to the commands that `text` suggests. The CLI does this because many suggestions come from daemons, which do not
    /// know their instance name. JSON and XML documents are returned unchanged.
    pub fn qualify(&self, text: &str) -> String {
        let Some(name) = self.name().filter(|_| !text.starts_with(['{', '[', '<'])) else {
            return text.to_owned();
        };
        let (mut result, mut copied) = (String::new(), 0);
        for (start, _) in text.match_indices("hayloft") {
            let before = text[..start].rsplit('\n').next().unwrap_or_default();
            let command = text[start..].split(['`', '\n']).next().unwrap_or_default();
            if let Some(program) = program_needing_instance(command).filter(|_| introduces_command(before)) {
                let end = start + program.len();
                result.extend([&text[copied..end], " --instance ", name]);
                copied = end;
            }
        }
        result + &text[copied..]
    }

    /// Like [`Self::qualify`], for one bare command line.
    pub(crate) fn qualify_command(&self, command: &str) -> String {
        match self.name().zip(program_needing_instance(command)) {
            Some((name, program)) => format!("{program} --instance {name}{}", &command[program.len()..]),
            None => command.to_owned(),
        }
    }
}

/// Whether a command takes `--instance`. The others run in a directory of their own, or use an S3 or K2V endpoint.
pub fn applies_to(command: &str) -> bool {
    !["server", "recovery-key", "dev", "k2v", "lock", "watch"].contains(&command)
}

/// Returns the program name at the start of `command` if `--instance` should be inserted after it. Returns `None` if the command does not
/// take that option, or already has `--instance`, `--config` or `--admin-url`.
fn program_needing_instance(command: &str) -> Option<&str> {
    let mut words = command.split(' ');
    let program =
        words.next().filter(|word| ["hayloft", "hayloft-storage", "hayloft-gateway"].contains(word))?;
    let first = words.clone().next()?;
    let is_command = first.starts_with(|c: char| c.is_ascii_lowercase() || c == '-') && applies_to(first);
    (is_command && !words.any(|word| ["--instance", "--config", "--admin-url"].contains(&word)))
        .then_some(program)
}

/// Whether the text after the line prefix `before` is a command, rather than a user-chosen name.
fn introduces_command(before: &str) -> bool {
    let before = before.strip_suffix("sudo ").unwrap_or(before);
    let is_indent = !before.is_empty() && before.trim().is_empty();
    is_indent || before.ends_with('`') || before.ends_with(": ") && before.contains("To ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_name_cannot_reach_the_files_or_users_of_another() {
        for name in
            ["", "../anna", "a b", "Anna", "-a", "a%i", "é", "gateway", "anna-gateway", "sixteen-letters1"]
        {
            assert!(name.parse::<Instance>().is_err(), "{name}");
        }
        assert_eq!(DEFAULT.parse::<Instance>().unwrap(), Instance::default());
    }

    #[test]
    fn instance_option_is_added_only_to_suggested_commands() {
        let anna: Instance = "anna".parse().unwrap();
        for text in [
            "See `hayloft@ status` or `hayloft-storage@ accept-disk /mnt/hayloft`.",
            "Run:\n  sudo hayloft@ join hl1-A\nTo apply: hayloft@ layout apply\n",
            "  hayloft storage --config x\n  hayloft --instance ben status\n`hayloft server`",
            "Name: hayloft status\nhayloft notes.txt\n  hayloft  2 GB\n",
            "{\"Sid\": \"`hayloft status`\"}",
        ] {
            let plain = text.replace('@', "");
            assert_eq!(anna.qualify(&plain), text.replace('@', " --instance anna"));
            assert_eq!(Instance::default().qualify(&plain), plain);
        }
    }
}
