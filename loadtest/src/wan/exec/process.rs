//! Starts a user's shell command so that it finds the emulated cluster, and so that no process of it survives.

use crate::client::Settings;
use anyhow::{Context as _, Result, bail};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

/// In a PID namespace, the end of the first process kills all others, even daemons.
const UNSHARE: [&str; 3] = ["--pid", "--fork", "--kill-child"];
/// The command is not itself the first process, which would ignore most signals.
const INIT: &str = r#"sh -c "$1"; exit $?"#;
const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];

/// How commands are started on this machine.
pub(in crate::wan) struct Launcher {
    options: Vec<&'static str>,
}

impl Launcher {
    pub(in crate::wan) fn detect() -> Result<Self> {
        let mut failure = Vec::new();
        for own_proc in [Some("--mount-proc"), None] {
            let options: Vec<_> = UNSHARE.into_iter().chain(own_proc).collect();
            let trial = std::process::Command::new("unshare").args(&options).arg("true").output();
            let trial = trial.context("cannot start `unshare`")?;
            if trial.status.success() {
                if own_proc.is_none() {
                    eprintln!(
                        "note: /proc cannot be mounted here, so it shows the command other process IDs than its own"
                    );
                }
                return Ok(Self { options });
            }
            failure = trial.stderr;
        }
        bail!(
            "--exec needs a PID namespace ({}): use sudo, or allow them",
            String::from_utf8_lossy(&failure).trim()
        )
    }

    /// Dropping the child ends all its processes. `prefix` is the command prefix of the client's host.
    pub(super) fn spawn(
        &self,
        prefix: &[String],
        text: &str,
        endpoint: &str,
        settings: &Settings,
    ) -> Result<tokio::process::Child> {
        let mut command = crate::peer::command(prefix, Path::new("unshare"));
        command.args(&self.options).args(["sh", "-c", INIT, "sh", text]).stdin(Stdio::inherit());
        // A profile, token or proxy of the real store would make the requests fail.
        for (name, _) in std::env::vars_os() {
            let lower = name.to_string_lossy().to_lowercase();
            if lower.starts_with("aws_") || PROXY_VARIABLES.contains(&lower.as_str()) {
                command.env_remove(name);
            }
        }
        command.env_remove(crate::wan::isolation::MARKER).envs([
            ("AWS_ENDPOINT_URL", endpoint),
            ("AWS_ENDPOINT_URL_S3", endpoint),
            ("AWS_ACCESS_KEY_ID", &settings.access_key),
            ("AWS_SECRET_ACCESS_KEY", &settings.secret_key),
            ("AWS_REGION", &settings.region),
            ("AWS_DEFAULT_REGION", &settings.region),
            ("AWS_BUCKET", &settings.bucket),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ]);
        tokio::process::Command::from(command).kill_on_drop(true).spawn().context("cannot start the command")
    }
}

/// As a shell reports it.
pub(super) fn exit_code(status: ExitStatus) -> u8 {
    status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8
}

/// The name of a command's first program. The rest may hold secrets, and so may a first word that sets a variable.
pub(super) fn program_name(text: &str) -> &str {
    let word = text.split_whitespace().next().unwrap_or_default();
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
    word.rsplit('/').next().filter(|name| is_plain && !name.is_empty()).unwrap_or("command")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_holds_no_argument_or_variable() {
        let commands = ["/usr/bin/rclone --pass x", "PASSWORD=a/b restic", " ", "(a; b)"];
        assert_eq!(commands.map(program_name), ["rclone", "command", "command", "command"]);
    }
}
