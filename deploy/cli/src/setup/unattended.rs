//! Runs `init`, `join` and `recover` on behalf of `hayloft server`, without starting the daemons.

use super::files;
use super::init::{self, FirstLayout};
use super::install::Installer;
use super::join;
use super::machine::Machine;
use super::network::Address;
use super::options::{InitOptions, JoinOptions, MachineOptions, RecoverOptions};
use super::outcome::Outcome;
use super::{disks, new_key, recover, redundant, take_over};
use crate::client::Client;
use crate::ctl::table::printable;
use crate::instance::Instance;
use crate::{local, recovery_key};
use hayloft_common::config::Secret;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_proto::roster::{MemberRole, Token};
use hayloft_storage::blocks::MARKER;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The settings that the server's first start writes into the configuration files.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) dir: PathBuf,
    pub(crate) name: Option<String>,
    pub(crate) zone: Option<String>,
    pub(crate) address: Option<Address>,
    pub(crate) data: Vec<PathBuf>,
    pub(crate) redundant: Option<bool>,
    pub(crate) no_storage: bool,
    pub(crate) recovery_key_file: Option<PathBuf>,
    pub(crate) capacity: Option<u64>,
    pub(crate) bind: Option<IpAddr>,
    pub(crate) rpc_port: Option<u16>,
    pub(crate) s3_port: u16,
    pub(crate) admin_port: u16,
    pub(crate) metrics_port: u16,
}

/// What is already set up in the server's directory.
pub(crate) struct Installed {
    pub(crate) name: String,
    pub(crate) zone: Option<String>,
    /// No other gateway has ever been a member.
    pub(crate) is_only_gateway: bool,
    pub(crate) has_node: bool,
    pub(crate) has_gateway: bool,
    /// This server has started creating a cluster, but has not applied the first layout yet.
    pub(crate) is_founding: bool,
}

impl Settings {
    fn machine_options(&self) -> MachineOptions {
        let Self { dir, address, data, capacity, bind, rpc_port, s3_port, admin_port, metrics_port, .. } =
            self.clone();
        MachineOptions {
            address,
            data,
            capacity,
            meta: None,
            no_start: true,
            prefix: Some(dir),
            instance: Instance::default(),
            bind,
            rpc_port,
            s3_port: Some(s3_port),
            s3_port_option: "--address",
            admin_port: Some(admin_port),
            metrics_port: Some(metrics_port),
        }
    }

    fn init_options(&self) -> InitOptions {
        InitOptions {
            name: self.name.clone(),
            zone: self.zone.clone(),
            recovery_key_file: Some(self.dir.join(local::RECOVERY_KEY)),
            no_encryption: false,
            redundant: self.redundant,
            plan_for: None,
            existing: false,
            finish: false,
            config: None,
            machine: self.machine_options(),
        }
    }

    fn machine(&self) -> anyhow::Result<Machine> {
        Machine::read(self.machine_options().paths()?)
    }

    pub(crate) fn node_id(&self) -> anyhow::Result<Option<NodeId>> {
        Ok(self.machine()?.node.id())
    }

    pub(crate) fn installed(&self) -> anyhow::Result<Installed> {
        let machine = self.machine()?;
        let members =
            || machine.roster.iter().flat_map(|roster| roster.members().chain(roster.removed_members()));
        Ok(Installed {
            zone: members().find(|member| member.name == machine.name()).map(|member| member.zone.clone()),
            is_only_gateway: members().filter(|member| member.role == MemberRole::Gateway).count() == 1,
            name: members()
                .find(|member| Some(member.id) == machine.node.id())
                .map_or(machine.name(), |node| &node.name)
                .to_owned(),
            has_node: machine.node.config.is_some(),
            has_gateway: machine.gateway.config.is_some(),
            is_founding: files::exists(&machine.paths.first_layout())?,
        })
    }

    /// Creates a cluster, or resumes an interrupted creation.
    pub(crate) fn init(&self) -> anyhow::Result<()> {
        let options = self.init_options();
        let mut installer = Installer::open(&options.machine)?;
        init::create(&options, &mut installer)?;
        if let Some(text) = redundant::summary(&installer.machine) {
            errln!("{text}");
        }
        Ok(files::remove(&installer.machine.paths.unfinished_cluster())?)
    }

    /// Checks for `--data` directories that are not in the configuration, because only the first start applies that option. Fails if such a
    /// directory holds Hayloft data, and returns a warning otherwise.
    pub(crate) fn check_ignored_disks(&self) -> anyhow::Result<Vec<String>> {
        let (machine, mut warnings) = (self.machine()?, Vec::<String>::new());
        let resolve = |dir: &Path| dir.canonicalize().or_else(|_| std::path::absolute(dir)).ok();
        for dir in &self.data {
            let mut configured = machine.node.config.iter().flat_map(|config| &config.data_dir);
            if configured.any(|used| resolve(&used.path) == resolve(dir)) {
                continue;
            }
            let config = self.dir.join(local::STORAGE_CONFIG);
            anyhow::ensure!(
                !dir.join(MARKER).exists(),
                "--data {} holds Hayloft data, but this server is set up without it. Keep its files. To recover from it, start the \
                 server on an empty volume, with all its --data disks and HAYLOFT_RECOVERY_KEY. If the disk belongs to this \
                 server, list it in `data_dir` in {}. Otherwise remove the option. {}",
                dir.display(),
                config.display(),
                warnings.join(" ")
            );
            warnings.push(format!(
                "--data {} is ignored after the first start. To use the disk, run `hayloft disk add {}`.",
                dir.display(),
                hayloft_common::text::shell_word(dir)
            ));
        }
        Ok(warnings)
    }

    fn has_used_disks(&self) -> anyhow::Result<bool> {
        let dirs = disks::data_dirs(&self.machine_options().paths()?, &self.machine_options())?;
        Ok(dirs.iter().any(|dir| dir.join(MARKER).exists()))
    }

    /// Whether the data disks and a recovery key are there to recover this machine from.
    pub(crate) fn can_recover_from_disks(&self) -> anyhow::Result<bool> {
        Ok(self.has_used_disks()? && (self.has_recovery_key() || self.dir.join(local::RECOVERY_KEY).exists()))
    }

    /// Whether the operator has supplied a recovery key.
    pub(crate) fn has_recovery_key(&self) -> bool {
        self.recovery_key_file.is_some() || new_key::is_supplied(None)
    }

    /// Fails if a recovery waits for another key than the supplied one. A working machine still starts, with the returned warning.
    pub(crate) fn check_supplied_key(&self) -> anyhow::Result<Option<String>> {
        const MISMATCH: &str = "This volume belongs to another cluster than the supplied recovery key. To bring back that key's cluster, start on an empty volume, and \
            do not overwrite the saved key. Otherwise remove the key.";
        // An unreadable key matters only to the step that needs it.
        let key = self
            .has_recovery_key()
            .then(|| recovery_key::read(self.recovery_key_file.as_deref()).ok())
            .flatten();
        let is_other = key
            .zip(self.machine()?.roster)
            .is_some_and(|(key, roster)| recovery_key::check(&key, roster.authority()).is_err());
        anyhow::ensure!(!(is_other && self.needs_takeover()?), MISMATCH);
        Ok(is_other.then(|| MISMATCH.to_owned()))
    }

    /// Brings back the machine of the data disks. Without any, sets up one that replaces the lost machine of its name.
    pub(crate) async fn recover(&self) -> anyhow::Result<()> {
        let has_disks = self.has_used_disks()?;
        anyhow::ensure!(
            has_disks || self.address.is_some(),
            "a recovery key is supplied, so no new cluster was created. To bring back a lost machine, set HAYLOFT_PUBLIC_ADDRESS to its \
             address, which the others dial, or give its data disks with --data. For a new cluster, remove the key"
        );
        let host = super::names::of_this_host();
        let is_container_id = host.len() == 12 && host.bytes().all(|byte| byte.is_ascii_hexdigit());
        anyhow::ensure!(
            has_disks || self.name.is_some() || !is_container_id,
            "set HAYLOFT_NAME to the name of the lost machine. `hayloft status` on any other machine shows it. If a data disk has survived, check \
             that it is mounted: none has Hayloft data"
        );
        let own_file = Some(self.dir.join(local::RECOVERY_KEY)).filter(|file| file.exists());
        let options = RecoverOptions {
            peer: Vec::new(),
            cluster_id: None,
            recovery_key_file: self.recovery_key_file.clone().or(own_file),
            name: self.name.clone(),
            zone: self.zone.clone(),
            replace: true,
            last_survivor: false,
            yes: false,
            no_storage: false,
            machine: self.machine_options(),
        };
        recover::run(&options).await?;
        if has_disks {
            errln!("This machine was recovered from its data disks.");
        } else {
            errln!(
                "This machine rejoins the cluster of the recovery key as {}.",
                printable(self.machine()?.name())
            );
        }
        if self.needs_takeover()? {
            let alone =
                if has_disks { " If all are lost, run `hayloft recover --last-survivor`." } else { "" };
            errln!("It waits for the other machines.{alone}");
        } else {
            errln!("The server no longer needs the recovery key.");
        }
        Ok(())
    }

    /// Whether a recovery has steps left that need the other nodes.
    pub(crate) fn needs_takeover(&self) -> anyhow::Result<bool> {
        let machine = self.machine()?;
        Ok(take_over::is_waiting(&machine) || take_over::has_lost_gateway(&machine))
    }

    /// A warning if a recovery was left before it revoked the lost gateway.
    pub(crate) fn check_lost_gateway(&self) -> anyhow::Result<Option<String>> {
        const TEXT: &str = "Another gateway has this machine's name, and can still read and change all data. If this machine replaces it, revoke it \
            with `hayloft recover` and the recovery key.";
        Ok(take_over::has_lost_gateway(&self.machine()?).then(|| TEXT.to_owned()))
    }

    /// Takes those steps, if the recovery key is still supplied.
    pub(crate) async fn take_over(&self) -> anyhow::Result<()> {
        if self.has_recovery_key()
            && (self.needs_takeover()? || take_over::has_unreplaced_node(&self.machine()?))
        {
            let (key, mut outcome) =
                (recovery_key::read(self.recovery_key_file.as_deref())?, Outcome::new(&Instance::default()));
            take_over::finish(&mut self.machine()?, &key, &mut outcome).await?;
            let text = outcome.report(&Instance::default())?.text;
            errln!(
                "This machine is back in its cluster. The server no longer needs the recovery key.\n{}",
                text.trim()
            );
        }
        Ok(())
    }

    /// Fails if the join token is for another cluster. This happens if the server first started without the token and created its own.
    pub(crate) fn refuse_token_of_another_cluster(&self, token: &Secret) -> anyhow::Result<()> {
        if let (Some(roster), Ok(token)) = (self.machine()?.roster, token.expose().parse::<Token>()) {
            anyhow::ensure!(
                token.is_for(roster.authority().root),
                "{} already belongs to a cluster, and the join token is for another. To join, use an empty volume and empty --data \
                 directories. To keep this cluster, remove the token",
                self.dir.display()
            );
        }
        Ok(())
    }

    /// Joins a cluster. Adds only a gateway if the machine already has a node. Repeating a completed join needs no network.
    pub(crate) async fn join(&self, token: Secret) -> anyhow::Result<()> {
        let no_storage = self.no_storage || self.installed()?.has_node;
        if !no_storage {
            errln!("Joining the cluster through the address in the token.");
        }
        let mut machine = self.machine_options();
        if no_storage {
            (machine.address, machine.data, machine.capacity) = (None, Vec::new(), None);
        }
        let reuses_blocks = !no_storage && self.has_used_disks()?;
        let outcome =
            join::run(&JoinOptions { token: Some(token), token_file: None, no_storage, machine }).await?;
        if self.machine()?.has_pending_gateway() {
            errln!("{}", join::PENDING_GATEWAY);
        }
        if reuses_blocks && outcome.next_commands().iter().any(|command| command.contains(" remove ")) {
            errln!(
                "The node has adopted the blocks on its disks. If it replaces their former node, run this on a gateway's machine:"
            );
            for command in outcome.next_commands() {
                errln!("  {}", printable(command));
            }
        }
        Ok(())
    }

    /// Applies the first layout, if it is still pending.
    pub(crate) async fn apply_first_layout(&self, client: &Client) -> anyhow::Result<()> {
        let machine = self.machine()?;
        if let Some(layout) = FirstLayout::pending(&self.init_options(), &machine)? {
            layout.apply(client).await?;
            files::remove(&machine.paths.first_layout())?;
        }
        Ok(())
    }
}
