//! Reads the recovery key from a file, the environment or the terminal. It is never an argument, which other users could see.

use crate::local;
use hayloft_common::config::{SecretError, read_secret_file};
use hayloft_common::terminal;
use hayloft_proto::roster::{Authority, RecoveryKey, TextError};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::path::Path;

/// The environment variable that holds the key.
pub const VARIABLE: &str = "HAYLOFT_RECOVERY_KEY";
/// Longest line that is read from the terminal, in bytes.
const MAX_LINE: u64 = 1024;

/// Why the recovery key could not be read. The messages never include the input.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryKeyError {
    #[error(
        "this needs the cluster's recovery key: pass --recovery-key-file, set {VARIABLE}, or run the command on a terminal (with `-it` for docker and kubectl)"
    )]
    Missing,
    #[error("{0}")]
    File(String),
    #[error("other users of this machine can read the recovery key in {0}: run `chmod 600 {0}`")]
    Exposed(String),
    #[error("cannot read the recovery key from the terminal: {0}")]
    Terminal(io::Error),
    #[error("{origin}: {reason}")]
    Invalid { origin: String, reason: TextError },
}

/// Fails unless `key` is the one that signs the roster of `authority`.
pub(crate) fn check(key: &RecoveryKey, authority: Authority) -> anyhow::Result<()> {
    anyhow::ensure!(
        key.root_key().id() == authority.root,
        "this is the recovery key of another cluster: use the one that you saved for cluster {}",
        authority.cluster
    );
    Ok(())
}

/// Reads the key from the first available source: `file`, [`VARIABLE`], the local server's directory, or a blocking terminal prompt.
pub fn read(file: Option<&Path>) -> Result<RecoveryKey, RecoveryKeyError> {
    let has_variable = std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty());
    let server_path = if file.is_some() || has_variable { None } else { local::server_dir() };
    let server_path = server_path.map(|dir| dir.join(local::RECOVERY_KEY)).filter(|file| file.exists());
    let (origin, text) = if let Some(file) = file.or(server_path.as_deref()) {
        let text = read_secret_file(file, false).map_err(|error| match error {
            SecretError::WorldReadable { .. } => RecoveryKeyError::Exposed(file.display().to_string()),
            other => RecoveryKeyError::File(other.to_string()),
        })?;
        (file.display().to_string(), text)
    } else if let Some(value) = std::env::var_os(VARIABLE).filter(|value| !value.is_empty()) {
        (VARIABLE.to_owned(), value.to_string_lossy().into_owned())
    } else if io::stdin().is_terminal() {
        ("the input".to_owned(), prompt().map_err(RecoveryKeyError::Terminal)?)
    } else {
        return Err(RecoveryKeyError::Missing);
    };
    text.parse().map_err(|reason| RecoveryKeyError::Invalid { origin, reason })
}

/// Reads a line without echo, so that the key stays out of the terminal's scrollback.
pub(crate) fn prompt() -> io::Result<String> {
    let stdin = io::stdin();
    let original = tcgetattr(&stdin)?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    no_echo.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&stdin, OptionalActions::Now, &no_echo)?;
    terminal::eprint("Recovery key (not shown): ");
    let mut line = String::new();
    let result = stdin.lock().take(MAX_LINE).read_line(&mut line);
    tcsetattr(&stdin, OptionalActions::Now, &original)?;
    result.map(|_| line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_key_is_read_from_a_private_file_and_errors_do_not_repeat_it() {
        let dir = tempfile::tempdir().unwrap();
        let (file, key) = (dir.path().join("key"), RecoveryKey::new([7; 20]));
        assert!(matches!(read(Some(&file)), Err(RecoveryKeyError::File(_))));
        std::fs::write(&file, key.to_text() + "\n").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(read(Some(&file)), Err(RecoveryKeyError::Exposed(_))));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(read(Some(&file)).unwrap(), key);
        std::fs::write(&file, &key.to_text()[1..]).unwrap();
        let error = read(Some(&file)).unwrap_err().to_string();
        assert!(error.contains("not a recovery key") && !error.contains(&key.to_text()[7..13]), "{error}");
    }
}
