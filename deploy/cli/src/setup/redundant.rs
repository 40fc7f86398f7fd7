//! `init --redundant`: one storage node per disk, all in the machine's zone, so that the layout keeps copies on different disks
//! (`deploy/docs/several-disks.md`).

use super::disks::free_bytes;
use super::install::Installer;
use super::machine::{Machine, load_key};
use super::names;
use super::paths::NODE_KEY;
use anyhow::Context as _;
use hayloft_common::config::{DataDir, StorageConfig};
use hayloft_common::id::NodeId;
use hayloft_common::layout::Role;
use hayloft_common::{errln, terminal};
use hayloft_proto::admin::NodeRole;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::{Grant, MachineKeys, RecoveryKey, Roster, Statement};
use hayloft_storage::disk::Backing;
use hayloft_storage::preflight;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

/// The maximum number of disks. It is limited because each disk's node has its own caches and threads.
pub(super) const MAX_DISKS: u8 = 32;
/// The prompt times out, because a container or a script can have an unattended terminal.
const PROMPT_TIMEOUT: Duration = Duration::from_mins(1);

/// The replication factor for this many nodes. Three copies let writes continue while one disk is down.
pub(super) fn copies(nodes: usize) -> usize {
    nodes.min(3)
}

/// Decides whether each disk gets its own node. Returns the node number of each disk, or an empty list if one node uses all disks.
pub(super) fn choose(
    option: Option<bool>,
    disks: usize,
    installer: &mut Installer<'_>,
) -> anyhow::Result<Vec<u8>> {
    let is_redundant = match (&installer.machine.roster, option) {
        // Keep the choice of an interrupted earlier run.
        (Some(roster), _) => {
            let nodes = roster.members().count() - roster.gateways().count();
            anyhow::ensure!(
                nodes == 1 || nodes == disks,
                "an interrupted run set this machine up for {nodes} disks: give each with --data"
            );
            nodes > 1
        }
        (None, Some(is_redundant)) => is_redundant,
        (None, None) => disks > 1 && prompt_for_redundancy(disks)?,
    };
    if is_redundant {
        anyhow::ensure!(
            (2..=MAX_DISKS.into()).contains(&disks),
            "--redundant needs 2 to {MAX_DISKS} disks: give a directory on each with --data"
        );
        return Ok((1..=MAX_DISKS).take(disks).collect());
    }
    if disks > 1 {
        installer.outcome.warn(format!(
            "the data is spread over {disks} disks with one copy. Until other machines hold copies, the loss of any one disk destroys nearly all \
             large objects. A cluster that is created with --redundant survives that"
));
    }
    Ok(Vec::new())
}

fn prompt_for_redundancy(disks: usize) -> io::Result<bool> {
    let stdin = io::stdin();
    if !(stdin.is_terminal() && io::stderr().is_terminal()) {
        return Ok(false);
    }
    let copies = copies(disks);
    errln!(
        "With one copy, the loss of any of the {disks} disks destroys nearly all large objects. {copies} copies take {copies} times the space."
    );
    loop {
        terminal::eprint(&format!(
            "Keep {copies} copies on different disks, so that the data survives the loss of one? [Y/n] "
        ));
        let mut line = String::new();
        if !has_input(&stdin)? || stdin.read_line(&mut line)? == 0 {
            errln!("\nNo answer: keeping one copy.");
            return Ok(false);
        }
        match line.trim().to_lowercase().as_str() {
            "" | "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            _ => {}
        }
    }
}

fn has_input(stdin: &io::Stdin) -> io::Result<bool> {
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    for _ in 0..PROMPT_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        if rustix::io::ioctl_fionread(stdin)? > 0 {
            return Ok(true);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Adds the nodes of the second and later disks to the roster. The first node was already added with the grant `machine`.
pub(super) fn enrol(
    mut roster: Roster,
    machine: &Grant,
    numbers: &[u8],
    key: &RecoveryKey,
) -> anyhow::Result<Roster> {
    for number in numbers.iter().skip(1) {
        let name = names::with_suffix(&machine.name, &format!("disk{number}"));
        let keys = MachineKeys { node: Some(key.disk_node_key(*number)?.id()), gateway: None };
        roster = roster.signed(
            &Statement::Add(Grant { name, gateway: false, ..machine.clone() }, keys),
            &key.root_key(),
        )?;
    }
    Ok(roster)
}

pub(super) fn write_nodes(
    installer: &mut Installer<'_>,
    numbers: &[u8],
    key: &RecoveryKey,
    saved: &SavedRoster,
) -> anyhow::Result<()> {
    numbers.iter().try_for_each(|number| installer.write_node(*number, key.disk_node_key(*number)?, saved))
}

pub(super) fn nodes(machine: &Machine) -> Vec<StorageConfig> {
    machine.node.config.as_ref().map_or_default(StorageConfig::nodes)
}

pub(super) fn node_id(node: &StorageConfig) -> anyhow::Result<NodeId> {
    let file = node.metadata_dir.join(NODE_KEY);
    Ok(load_key(file.clone())?.with_context(|| format!("{} is missing", file.display()))?.id())
}

/// The first roles of the machine's nodes, which share `capacity` in proportion to their free space.
pub(super) fn roles(machine: &Machine, zone: &str, capacity: u64) -> anyhow::Result<Vec<(NodeId, NodeRole)>> {
    let role =
        |capacity, tags| NodeRole { zone: zone.to_owned(), capacity: Some(capacity), tags, witness: false };
    let nodes = nodes(machine);
    if let [node] = &nodes[..] {
        return Ok(vec![(node_id(node)?, role(capacity, Vec::new()))]);
    }
    let free = |node: &StorageConfig| -> anyhow::Result<u128> {
        node.data_dir.iter().map(|dir| free_bytes(&dir.path).map(u128::from)).sum()
    };
    let free = nodes.iter().map(free).collect::<anyhow::Result<Vec<_>>>()?;
    let total = free.iter().sum::<u128>().max(1);
    let share = |(node, free): (&StorageConfig, u128)| {
        let capacity = u64::try_from(u128::from(capacity) * free / total)?;
        Ok((node_id(node)?, role(capacity, vec![Role::DISK_TAG.to_owned()])))
    };
    nodes.iter().zip(free).map(share).collect()
}

/// Describes the disk failures that the new cluster tolerates. `None` if it has one copy.
pub(super) fn summary(machine: &Machine) -> Option<String> {
    let config = machine.node.config.as_ref()?;
    let is_known = |dir: &DataDir| Backing::of(&dir.path).is_ok_and(|backing| !backing.disks.is_empty());
    if let Some(warning) = preflight::shared_disk(config) {
        return Some(format!("Warning: {warning}"));
    }
    match config.nodes().len() {
        0 | 1 => None,
        nodes if !config.data_dir.iter().all(is_known) => Some(format!(
            "The data has {} copies in {nodes} directories. The devices below them are unknown: check that they are separate disks.", copies(nodes)
        )),
        2 => Some("Both disks hold all data. If one fails, everything stays readable, and uploads resume once it is replaced.".into()),
        disks => Some(format!(
            "The data has 3 copies on {disks} disks. If one fails, reads and writes continue. Erasure coding takes half that space: see \"One \
             machine with several disks\" in the manual."
        )),
    }
}
