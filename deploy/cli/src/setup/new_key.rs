//! Generates a cluster's recovery key, and ensures that the operator has a copy before the key is used.

use super::files::failed;
use super::outcome::Outcome;
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::env::Env;
use hayloft_common::file::replace_private;
use hayloft_common::{errln, terminal};
use hayloft_proto::roster::RecoveryKey;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::path::Path;

const ATTEMPTS: usize = 3;
/// Longest line that is read from the terminal, in bytes.
const MAX_LINE: u64 = 1024;

/// Whether the user has a key already, in `file` or else in the environment.
pub(super) fn is_supplied(file: Option<&Path>) -> bool {
    match file {
        Some(file) => file.exists(),
        None => std::env::var_os(recovery_key::VARIABLE).is_some_and(|value| !value.is_empty()),
    }
}

/// Returns the recovery key that the user supplied, or generates one. Reusing a supplied key lets an interrupted command resume.
pub(super) fn obtain(file: Option<&Path>, outcome: &mut Outcome) -> anyhow::Result<RecoveryKey> {
    if is_supplied(file) {
        return Ok(recovery_key::read(file)?);
    }
    let key = RecoveryKey::new(Env::real().random_bytes());
    deliver(&key, file, outcome)?;
    Ok(key)
}

/// Writes a new key to `file`, or else shows it on the terminal.
pub(super) fn deliver(key: &RecoveryKey, file: Option<&Path>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let Some(file) = file else { return show(key) };
    replace_private(file, (key.to_text() + "\n").as_bytes()).map_err(failed("write", file))?;
    outcome.changes.push(format!("wrote {}", file.display()));
    Ok(())
}

/// Reminds the user that a key in a file should not stay there.
pub(super) fn advise(file: Option<&Path>, outcome: &mut Outcome) {
    if let Some(file) = file.filter(|file| file.exists()) {
        outcome.add_line(format!(
            "The recovery key is in {}. Move it off this machine, such as into a password manager.",
            file.display()
        ));
    }
}

fn show(key: &RecoveryKey) -> anyhow::Result<()> {
    // With standard error redirected, the key would end up in a log, and nobody would see the prompt.
    anyhow::ensure!(
        io::stdin().is_terminal() && io::stderr().is_terminal(),
        "the new recovery key cannot be shown, because this is not a terminal: pass --recovery-key-file FILE to have it written \
         there"
    );
    errln!(
        "Recovery key:  {}\n\n\
         Write it down and keep it outside this home. It is not stored, and is shown only now. You need it to add or\n\
         remove a gateway, to rotate keys, and when all gateways are lost. Anyone who has it can take over the cluster.\n\
         Without this key and without a gateway, encrypted data is lost for good.\n\
         It replaces any key from an earlier attempt that did not finish.\n",
        key.to_text()
    );
    for _ in 0..ATTEMPTS {
        terminal::eprint("Type its last group: ");
        let mut line = String::new();
        if io::stdin().lock().take(MAX_LINE).read_line(&mut line).context("cannot read the terminal")? == 0 {
            break;
        }
        if is_last_group(key, &line) {
            return Ok(());
        }
        errln!("That is not the last group of six characters.");
    }
    anyhow::bail!(
        "the recovery key was not confirmed, so nothing was changed: discard it, and run this command again"
    )
}

/// Whether `typed` matches the key's last group of characters. Like the key parser, it tolerates case and look-alike characters.
fn is_last_group(key: &RecoveryKey, typed: &str) -> bool {
    let text = key.to_text();
    let head = text.rsplit_once('-').map_or("", |(head, _)| head);
    format!("{head}-{typed}").parse().as_ref() == Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_group_confirms_a_key() {
        let key = RecoveryKey::new([9; 20]);
        let text = key.to_text();
        assert!(is_last_group(&key, &format!(" {}\r\n", text[35..].to_lowercase())));
        for typed in ["", "\n", "yes", &text[..6], &text[36..], &text] {
            assert!(!is_last_group(&key, typed), "{typed}");
        }
    }
}
