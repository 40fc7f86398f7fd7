//! Validates configuration values and collects every problem.

use super::environment::Origin;
use super::http_url::http_url_problem;
use super::keys;
use super::problem::Problem;
use super::rpc_secret::{RpcSecret, RpcSecretError};
use super::secret::{EnvVars, Secret, Source};
use std::net::SocketAddr;
use std::path::Path;
use toml::Spanned;
use toml::de::DeTable;

/// The context for validating a configuration, and the problems found so far.
pub(super) struct Check<'a> {
    pub(super) origin: &'a Origin<'a>,
    pub(super) table: &'a Spanned<DeTable<'a>>,
    pub(super) env: EnvVars<'a>,
    pub(super) allow_world_readable: bool,
    pub(super) problems: Vec<Problem>,
    /// The listen addresses seen so far, with their keys.
    pub(super) listeners: Vec<(SocketAddr, String)>,
}

impl Check<'_> {
    /// Records a problem with the key at `path`.
    pub(super) fn fail(&mut self, path: &str, text: String) {
        let text = format!("`{path}`: {text}");
        self.problems.push(self.origin.problem(keys::find(self.table, path), text));
    }

    /// Checks that a number is within inclusive bounds. `show` formats it for the error message.
    pub(super) fn range<T: PartialOrd + Copy>(
        &mut self,
        path: &str,
        value: T,
        min: T,
        max: T,
        show: impl Fn(T) -> String,
    ) {
        if value < min || value > max {
            let text =
                format!("{} is out of range: it must be from {} to {}", show(value), show(min), show(max));
            self.fail(path, text);
        }
    }

    /// Checks a listen address, which must not conflict with that of another key.
    pub(super) fn bind_addr(&mut self, path: &str, addr: Option<&str>) {
        let Some(addr) = addr else { return };
        let Ok(parsed) = addr.parse::<SocketAddr>() else {
            let text = format!(
                "`{addr}` is not a valid listen address: use IP:PORT, such as \"[::]:3900\" or \"127.0.0.1:3900\""
            );
            return self.fail(path, text);
        };
        if let Some((_, other)) =
            self.listeners.iter().find(|(taken, _)| *taken == parsed && parsed.port() != 0)
        {
            self.fail(path, format!("`{other}` also listens on {addr}: use a different port for each"));
        }
        self.listeners.push((parsed, path.to_owned()));
    }

    /// Refuses a path that relies on shell expansion, which would create a directory named `~` or `$HOME`. Returns whether the
    /// path is usable.
    pub(super) fn path(&mut self, key: &str, path: &Path) -> bool {
        let text = path.to_string_lossy();
        let Some(symbol) = text.chars().next().filter(|first| ['~', '$'].contains(first)) else {
            return true;
        };
        let mut problem =
            format!("`{text}` begins with `{symbol}`, which only a shell expands: use the absolute path");
        if path.exists() {
            problem += ". A file or directory of that literal name exists in the working directory: to keep using it, put `./` in front";
        }
        self.fail(key, problem);
        false
    }

    pub(super) fn optional_path(&mut self, key: &str, path: Option<&Path>) {
        if let Some(path) = path {
            self.path(key, path);
        }
    }

    pub(super) fn http_url(&mut self, key: &str, url: Option<&str>) {
        if let Some((url, problem)) = url.and_then(|url| Some((url, http_url_problem(url)?))) {
            // The URL may contain a password.
            let shown = if url.contains('@') { "this".to_owned() } else { format!("`{url}`") };
            self.fail(key, format!("{shown} is not an HTTP(S) URL: {problem}"));
        }
    }

    /// Resolves a secret, and records any problem.
    pub(super) fn secret(&mut self, path: &str, source: &Source<'_>) -> Option<String> {
        if source.file.is_some_and(|file| !self.path(&format!("{path}_file"), file)) {
            return None;
        }
        match source.resolve(self.env, self.allow_world_readable) {
            Ok(secret) => secret,
            Err(error) => {
                self.fail(path, error.to_string());
                None
            }
        }
    }

    /// Resolves the RPC secret, which is required unless a roster (the signed list of members) is configured.
    pub(super) fn rpc_secret(
        &mut self,
        inline: Option<&Secret>,
        file: Option<&Path>,
        roster_file: Option<&Path>,
    ) -> Option<RpcSecret> {
        self.optional_path("roster_file", roster_file);
        let before = self.problems.len();
        let source = Source::rpc_secret(inline, file);
        let Some(text) = self.secret("rpc_secret", &source) else {
            if self.problems.len() == before && roster_file.is_none() {
                let text = "no secret is set, and no `roster_file`: run `hayloft init` or `hayloft join`, or set `rpc_secret_file`, `rpc_secret`, HAYLOFT_RPC_SECRET_FILE or HAYLOFT_RPC_SECRET (64 hexadecimal digits, the same on every node; `openssl rand -hex 32`)";
                self.fail("rpc_secret", text.into());
            }
            return None;
        };
        text.parse().map_err(|error: RpcSecretError| self.fail("rpc_secret", error.to_string())).ok()
    }
}
