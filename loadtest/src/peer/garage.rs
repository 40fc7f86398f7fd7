//! Starts Garage, following its configuration reference, quick start and layout documentation. Other settings keep their defaults. Each node also
//! serves S3, as in a typical deployment.

use super::daemon::{Daemon, command, output, wait, wait_until_usable, write_private};
use super::{BUCKET, Running, new_client_settings};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

const REGION: &str = "garage";
const CAPACITY: &str = "20G";

/// A cluster to be started.
pub(crate) struct Garage<'a> {
    pub(crate) program: &'a Path,
    pub(crate) dir: &'a Path,
    /// Clients use them in this order.
    pub(crate) nodes: Vec<Node>,
    pub(crate) replication: usize,
    /// Enables fsync of metadata and data, which Garage disables by default.
    pub(crate) synced: bool,
}

/// A node, with its addresses as `host:port`.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) zone: String,
    /// It stores no data.
    pub(crate) is_gateway: bool,
    /// The index of the node's host, and that host's command prefix.
    pub(crate) host: (usize, Vec<String>),
    pub(crate) rpc: String,
    pub(crate) s3: String,
    pub(crate) admin: String,
}

impl Garage<'_> {
    fn home(&self, node: &Node) -> PathBuf {
        self.dir.join(&node.name)
    }

    fn file(&self, node: &Node) -> PathBuf {
        self.home(node).join("garage.toml")
    }

    fn config(&self, node: &Node, secret: &str) -> String {
        let home = self.home(node);
        let path =
            |name: &str| toml::Value::String(home.join(name).to_string_lossy().into_owned()).to_string();
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = writeln!(text, "metadata_dir = {}", path("meta"));
        let _ = writeln!(text, "data_dir = {}", path("data"));
        let _ = writeln!(text, "db_engine = \"lmdb\"");
        if self.synced {
            let _ = writeln!(text, "metadata_fsync = true\ndata_fsync = true");
        }
        let _ = writeln!(text, "replication_factor = {}", self.replication);
        let _ = writeln!(text, "rpc_bind_addr = \"{}\"", node.rpc);
        let _ = writeln!(text, "rpc_public_addr = \"{}\"", node.rpc);
        let _ = writeln!(text, "rpc_secret = \"{secret}\"");
        let _ = writeln!(text, "\n[s3_api]\ns3_region = \"{REGION}\"");
        let _ = writeln!(text, "api_bind_addr = \"{}\"", node.s3);
        let _ = writeln!(text, "\n[admin]\napi_bind_addr = \"{}\"", node.admin);
        text
    }

    /// Runs Garage's CLI on a node's host, because it connects to the node in its configuration file.
    async fn run(&self, node: &Node, arguments: &[&str]) -> Result<String> {
        let mut command = command(&node.host.1, self.program);
        command.arg("-c").arg(self.file(node)).args(arguments);
        output(command).await
    }

    /// Starts the cluster and waits until a client can use it.
    pub(crate) async fn start(&self, env: &Env) -> Result<Running> {
        let secret = hex::encode(env.random_bytes::<32>());
        let mut daemons = Vec::new();
        for node in &self.nodes {
            let home = self.home(node);
            std::fs::create_dir_all(&home).with_context(|| format!("cannot create {}", home.display()))?;
            write_private(&self.file(node), &self.config(node, &secret))?;
            let arguments =
                vec!["-c".into(), self.file(node).to_string_lossy().into_owned(), "server".to_owned()];
            let (host, command_prefix) = node.host.clone();
            let daemon =
                Daemon::new(format!("garage {}", node.name), self.program, arguments, home.join("log"));
            daemons.push(daemon.on(host, command_prefix));
        }
        daemons.iter_mut().try_for_each(Daemon::start)?;
        let mut ids = Vec::new();
        for node in &self.nodes {
            wait(&mut daemons, "a node to report its id", async || {
                let text = self.run(node, &["node", "id", "-q"]).await?;
                let id = text.split_whitespace().find(|word| word.contains('@'));
                ids.push(id.context("`garage node id` printed no id")?.to_owned());
                Ok(())
            })
            .await?;
        }
        let first = self.nodes.first().context("a cluster needs a node")?;
        for id in ids.iter().skip(1) {
            wait(&mut daemons, "nodes to be connected", async || {
                self.run(first, &["node", "connect", id]).await.map(|_| ())
            })
            .await?;
        }
        for (id, node) in ids.iter().zip(&self.nodes) {
            let id = id.split('@').next().unwrap_or(id);
            wait(&mut daemons, "a role to be assigned", async || {
                let role: &[&str] = if node.is_gateway { &["--gateway"] } else { &["-c", CAPACITY] };
                self.run(first, &[&["layout", "assign", "-z", &node.zone], role, &[id]].concat())
                    .await
                    .map(|_| ())
            })
            .await?;
        }
        self.run(first, &["layout", "apply", "--version", "1"]).await?;
        let settings = new_client_settings(env, self.nodes.iter().map(|node| node.s3.clone()), REGION);
        let (id, key) = (settings.access_key.as_str(), settings.secret_key.as_str());
        wait(&mut daemons, "a key to be imported", async || {
            self.run(first, &["key", "import", "--yes", "-n", BUCKET, id, key]).await.map(|_| ())
        })
        .await?;
        self.run(first, &["bucket", "create", BUCKET]).await?;
        self.run(first, &["bucket", "allow", "--read", "--write", "--owner", BUCKET, "--key", id]).await?;
        wait_until_usable(env, &mut daemons, &settings).await?;
        Ok(Running { daemons, settings })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fsync_is_enabled_only_on_request() {
        let node = Node {
            name: "node 1".into(),
            zone: "a".into(),
            is_gateway: false,
            host: (0, Vec::new()),
            rpc: "127.0.0.1:1".into(),
            s3: "127.0.0.1:2".into(),
            admin: "127.0.0.1:3".into(),
        };
        let text = |synced| {
            let (program, dir) = (Path::new("garage"), Path::new("/d"));
            let garage = Garage { program, dir, nodes: Vec::new(), replication: 3, synced };
            garage.config(&node, "s").parse::<toml::Table>().unwrap()
        };
        let (plain, synced) = (text(false), text(true));
        assert!(!plain.contains_key("data_fsync") && !plain.contains_key("metadata_fsync"));
        assert_eq!(
            (synced["data_fsync"].as_bool(), synced["metadata_fsync"].as_bool()),
            (Some(true), Some(true))
        );
        assert_eq!(plain["data_dir"].as_str(), Some("/d/node 1/data"));
        assert_eq!(plain["s3_api"]["api_bind_addr"].as_str(), Some("127.0.0.1:2"));
    }
}
