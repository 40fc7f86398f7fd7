//! The steps that `init`, `join` and `recover` share: check the machine, make its keys, and write its rosters and configuration.

use super::config;
use super::disks::{self, Disks};
use super::files::{self, Access, Files};
use super::machine::Machine;
use super::neighbours::Neighbours;
use super::network;
use super::options::MachineOptions;
use super::outcome::Outcome;
use super::paths::{self, Kind, NODE_KEY};
use super::ports::Ports;
use super::services::{self, Started};
use super::users::Users;
use hayloft_common::config::hosting::{self, HostSettings};
use hayloft_common::config::read_secret_file;
use hayloft_common::env::Env;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{MachineKeys, SigningKey};
use hayloft_storage::adoption::UsedDisk;

/// Which daemons a command sets up.
#[derive(Clone, Copy)]
pub(super) struct Daemons {
    pub(super) node: bool,
    pub(super) gateway: bool,
}

/// The result of the preflight checks: only the daemons that still lack a configuration are set up.
pub(super) struct Plan {
    daemons: Daemons,
    /// `Some` only if this run sets up the storage node.
    pub(super) disks: Option<Disks>,
    pub(super) is_witness: bool,
    sets_up_gateway: bool,
}

impl Plan {
    /// The data directories that hold a node's data already.
    pub(super) fn used_disks(&self) -> &[UsedDisk] {
        self.disks.as_ref().map_or(&[], |disks| &disks.used)
    }

    /// `Some` only if this run sets up the storage node.
    pub(super) fn capacity(&self) -> Option<u64> {
        self.disks.as_ref().map(|disks| disks.capacity)
    }
}

/// The private keys of the daemons that a command sets up.
pub(super) struct Keys {
    pub(super) node: Option<SigningKey>,
    pub(super) gateway: Option<SigningKey>,
}

impl Keys {
    pub(super) fn public(&self) -> MachineKeys {
        MachineKeys {
            node: self.node.as_ref().map(SigningKey::id),
            gateway: self.gateway.as_ref().map(SigningKey::id),
        }
    }
}

/// The cluster settings to write for this machine: its roster (the signed membership list), zone and addresses.
pub(super) struct Membership<'a> {
    pub(super) saved: &'a SavedRoster,
    pub(super) zone: &'a str,
    pub(super) public_addr: Option<&'a str>,
    pub(super) peers: &'a [String],
}

/// The state of one run of `init`, `join` or `recover`.
pub(super) struct Installer<'a> {
    options: &'a MachineOptions,
    pub(super) ports: Ports,
    pub(super) files: Files,
    pub(super) machine: Machine,
    pub(super) neighbours: Neighbours,
    pub(super) outcome: Outcome,
}

impl<'a> Installer<'a> {
    /// Takes the setup lock, and reads the machine's existing installation.
    pub(super) fn open(options: &'a MachineOptions) -> anyhow::Result<Self> {
        let mut paths = options.paths()?;
        paths.meta = options.meta.as_deref().map(paths::absolute).transpose()?;
        let files = Files::lock(&paths)?;
        let machine = Machine::read(paths)?;
        let neighbours = Neighbours::of(&machine.paths)?;
        let ports = Ports::choose(options, &machine, &neighbours)?;
        Ok(Self { options, ports, files, machine, neighbours, outcome: Outcome::new(&options.instance) })
    }

    /// `--public-address`, with its port.
    pub(super) fn address(&self) -> Option<String> {
        self.options.address.as_ref().map(|address| address.with_default_port(self.ports.rpc.port()))
    }

    /// Checks disks, ports and addresses. It changes nothing.
    pub(super) fn plan(&mut self, daemons: Daemons, peers: &[String]) -> anyhow::Result<Plan> {
        let (Machine { paths, node, gateway, .. }, ports) = (&self.machine, self.ports);
        let (mut disks, mut listeners) = (None, Vec::new());
        if daemons.node && node.config.is_none() {
            disks::check_neighbours(paths, self.options, &self.neighbours)?;
            disks = Some(disks::check(paths, self.options, &self.files, &mut self.outcome)?);
            listeners.extend([(ports.rpc, "--rpc-port"), (ports.metrics, "--metrics-port")]);
            if let Some(address) = self.address().filter(|address| network::is_loopback(address))
                && let Some(peer) = peers.iter().find(|peer| !network::is_loopback(peer))
            {
                anyhow::bail!(
                    "{peer} cannot dial {address}: give --public-address an address that other machines reach"
                );
            }
        }
        let sets_up_gateway = daemons.gateway && gateway.config.is_none();
        if sets_up_gateway {
            listeners.extend([(ports.s3, self.options.s3_port_option), (ports.admin, "--admin-port")]);
            if files::exists(&paths.admin_token())? {
                read_secret_file(&paths.admin_token(), false)?;
            }
        }
        self.neighbours.check_ports(&listeners)?;
        network::check_free(&listeners)?;
        self.warn_of_sharing(disks.is_some(), sets_up_gateway);
        Ok(Plan { daemons, disks, is_witness: false, sets_up_gateway })
    }

    /// Warns about resources that the new daemons will share with each other or with other instances.
    fn warn_of_sharing(&mut self, sets_up_node: bool, sets_up_gateway: bool) {
        if sets_up_gateway && matches!(self.files.users, Users::Shared(_)) {
            self.outcome.warn("the gateway has no user of its own, so a storage node on this machine can read its keys: see \"Separate the gateway's user\" in the manual".into());
        }
        let others = self.neighbours.names().join(", ");
        if others.is_empty() || !self.machine.daemons().is_empty() {
            return;
        }
        if self.options.instance.name().is_none() {
            self.outcome.warn(format!(
                "without --instance, this sets up a further instance, the default one, beside: {others}"
            ));
        }
        if matches!(self.files.users, Users::Unmanaged) {
            self.outcome.warn("this instance gets no users of its own, because that needs root and the system's directories. Daemons that run as one user can read each other's keys".into());
        }
        if sets_up_node && self.options.capacity.is_none() {
            self.outcome.warn(format!("without --capacity, this instance offers all free space on its disks, which other instances may count on too: {others}"));
        }
    }

    /// Reports a named instance's configuration directory and ports, because the ports may have been chosen automatically.
    fn describe_instance(&mut self) {
        let Machine { paths, node, gateway, .. } = &self.machine;
        let Some(name) = paths.instance.name() else { return };
        let (node, gateway) = (node.config.as_ref(), gateway.config.as_ref());
        let listeners = [
            ("cluster", node.map(|config| &config.rpc_bind_addr)),
            ("node metrics", node.and_then(|config| config.admin.api_bind_addr.as_ref())),
            ("S3", gateway.map(|config| &config.s3_api.api_bind_addr)),
            ("console", gateway.and_then(|config| config.admin.api_bind_addr.as_ref())),
        ];
        let ports: Vec<String> = listeners
            .into_iter()
            .filter_map(|(label, address)| Some(format!("{} ({label})", network::port_of(address?)?)))
            .collect();
        self.outcome.add_line(format!(
            "The instance {name} is configured in {}. Its ports: {}.",
            paths.config_dir().display(),
            ports.join(", ")
        ));
    }

    /// Creates the directories, and the keys that are missing. They are durable when it returns.
    pub(super) fn make_keys(&mut self, plan: &Plan) -> anyhow::Result<Keys> {
        let (Machine { paths, node, gateway, .. }, files) = (&mut self.machine, &mut self.files);
        if let Some(disks) = &plan.disks {
            files.begin()?;
            for dir in [paths.storage_dir(), paths.metadata_dir()].iter().chain(&disks.dirs) {
                files.state_dir(dir, Kind::Storage)?;
            }
            make_key(files, Kind::Storage, &paths.key(Kind::Storage), &mut node.key)?;
        }
        if plan.sets_up_gateway {
            files.begin()?;
            files.state_dir(&paths.gateway_dir(), Kind::Gateway)?;
            files.chown_recursive(&paths.gateway_dir(), Kind::Gateway)?;
            make_key(files, Kind::Gateway, &paths.key(Kind::Gateway), &mut gateway.key)?;
        }
        Ok(Keys {
            node: node.key.as_ref().filter(|_| plan.daemons.node).map(Identity::signing_key),
            gateway: gateway.key.as_ref().filter(|_| plan.daemons.gateway).map(Identity::signing_key),
        })
    }

    /// Writes the key and roster of one of the machine's nodes. The roster of node 1 is left to [`Self::write`].
    pub(super) fn write_node(
        &mut self,
        number: u8,
        key: Identity,
        saved: &SavedRoster,
    ) -> anyhow::Result<()> {
        let dir = self.machine.paths.node_dir(number);
        self.files.state_dir(&dir, Kind::Storage)?;
        self.files.write(&dir.join(NODE_KEY), key.to_pem().as_bytes(), Access::State(Kind::Storage))?;
        if number == 1 {
            self.machine.node.key = Some(key);
        } else {
            self.files.write(&dir.join("roster"), &saved.encode(), Access::State(Kind::Storage))?;
        }
        Ok(())
    }

    /// Saves `--capacity` as the new node's disk space limit, replacing any host settings of an earlier node on this machine.
    pub(super) fn write_limit(&mut self, capacity: Option<u64>) -> anyhow::Result<()> {
        let file = hosting::path(None, &self.machine.paths.config(Kind::Storage));
        if capacity.is_some() || files::exists(&file)? {
            let text = HostSettings { capacity, leaving: false }.to_string();
            self.files.write(&file, text.as_bytes(), Access::Config(Kind::Storage))?;
        }
        Ok(())
    }

    /// Writes the rosters and the configuration files. The configuration comes last, because its presence marks a daemon as set up.
    pub(super) fn write(&mut self, plan: &Plan, membership: &Membership<'_>) -> anyhow::Result<()> {
        if plan.disks.is_some() {
            // A witness needs no local limit: its capacity is the size of its block spool, which the layout already limits.
            self.write_limit(self.options.capacity.filter(|_| !plan.is_witness))?;
        }
        let (Machine { paths, node, .. }, files, ports) = (&self.machine, &mut self.files, self.ports);
        let Membership { saved, zone, public_addr, peers } = *membership;
        let mut texts = Vec::new();
        let mut node_bind = node.config.as_ref().map(|config| config.rpc_bind_addr.clone());
        if let Some(Disks { dirs, nodes, used, .. }) = &plan.disks {
            services::require_metadata_mount(paths, files)?;
            files.chown_recursive(&paths.metadata_dir(), Kind::Storage)?;
            for disk in used {
                // The disk's marker file will refer to the node's key, so the key must be kept even if this command fails.
                files.keep_on_failure();
                if let Some(id) = node.id().filter(|_| nodes.is_empty()) {
                    disk.assign_to(id)?;
                }
                files.chown_recursive(&disk.path, Kind::Storage)?;
            }
            let storage = config::Storage {
                data: dirs,
                nodes,
                is_witness: plan.is_witness,
                rpc: ports.rpc,
                metrics: ports.metrics,
                public_addr,
                peers,
            };
            texts.push((Kind::Storage, storage.text(paths)));
            node_bind = Some(ports.rpc.to_string());
        }
        if plan.sets_up_gateway {
            let local = node_bind.as_deref().map(crate::local::local_dial_addr);
            let peers: Vec<String> = local.into_iter().chain(peers.iter().cloned()).collect();
            let gateway = config::Gateway { zone, s3: ports.s3, admin: ports.admin, peers: &peers };
            texts.push((Kind::Gateway, gateway.text(paths)));
            // An existing token is kept, but written again so that only the gateway can read it.
            let token = files::read_text(&paths.admin_token())?;
            let token = token.unwrap_or_else(|| hex::encode(Env::real().random_bytes::<32>()));
            files.write(&paths.admin_token(), token.as_bytes(), Access::Config(Kind::Gateway))?;
        }
        for (kind, _) in &texts {
            files.keep_on_failure();
            files.write(&paths.roster(*kind), &saved.encode(), Access::State(*kind))?;
        }
        for (kind, text) in &texts {
            files.keep_on_failure();
            files.write(&paths.config(*kind), text.as_bytes(), Access::Config(*kind))?;
        }
        self.outcome.changes.extend(files.commit());
        self.machine = Machine::read(paths.clone())?;
        Ok(())
    }

    /// Starts the daemons if allowed, and records this machine's identity.
    pub(super) async fn start(&mut self) -> anyhow::Result<Started> {
        self.warn_of_ignored_options()?;
        self.describe_instance();
        let Machine { paths, node, gateway, roster } = &self.machine;
        if let Some(roster) = roster {
            let node_id = node.id().filter(|_| node.config.is_some());
            self.outcome.identify(roster, node_id, gateway.id().filter(|_| gateway.config.is_some()));
        }
        // Only a note, not a warning: the current capacity is unknown here, and automation passes the same `--capacity` on every run.
        if self.options.capacity.is_some() && self.outcome.capacity.is_none() {
            self.outcome.add_line(format!(
                "--capacity counts only when the node is set up. To change it, run `hayloft capacity SIZE` here, and \
                 `hayloft layout assign {} --capacity SIZE` on a gateway's machine.",
                self.outcome.name
            ));
        }
        self.outcome.address = node.config.as_ref().and_then(|config| config.rpc_public_addr.clone());
        services::start(paths, &self.files, &self.machine.daemons(), self.options.no_start, &mut self.outcome)
            .await
    }

    fn warn_of_ignored_options(&mut self) -> anyhow::Result<()> {
        let Some(config) = &self.machine.node.config else { return Ok(()) };
        let file = self.machine.paths.config(Kind::Storage);
        let mut ignored = Vec::new();
        if self.address().is_some_and(|address| config.rpc_public_addr != Some(address)) {
            ignored.push(("--public-address", "rpc_public_addr"));
        }
        let dirs =
            self.options.data.iter().map(|dir| paths::absolute(dir)).collect::<anyhow::Result<Vec<_>>>()?;
        if dirs.iter().any(|dir| config.data_dir.iter().all(|known| known.path != *dir)) {
            ignored.push(("--data", "data_dir"));
        }
        if self
            .options
            .meta
            .as_deref()
            .map(paths::absolute)
            .transpose()?
            .is_some_and(|dir| dir != config.metadata_dir)
        {
            self.outcome.warn(format!("--meta is ignored, because the node is set up already: stop it, move {}, and change `metadata_dir` and `roster_file` in {}", config.metadata_dir.display(), file.display()));
        }
        for (option, key) in ignored {
            self.outcome.warn(format!(
                "{option} is ignored, because the node is set up already: change `{key}` in {}, and restart the node",
                file.display()
            ));
        }
        Ok(())
    }
}

/// Generates a key and writes it to `path` if `key` is `None`.
pub(super) fn make_key(
    files: &mut Files,
    kind: Kind,
    path: &std::path::Path,
    key: &mut Option<Identity>,
) -> anyhow::Result<()> {
    if key.is_none() {
        let new = Identity::generate()?;
        files.write(path, new.to_pem().as_bytes(), Access::State(kind))?;
        *key = Some(new);
    }
    Ok(())
}
