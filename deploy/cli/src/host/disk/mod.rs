//! `hayloft disk`: lists, adds, retires and replaces the data disks of the running storage node (`deploy/docs/disks.md`).

mod capacity;
mod list;
mod machine;

use crate::ctl::table::printable;
use crate::ctl::{ConfigLocation, Connection, Report};
use crate::setup::new_disk::{NewDisk, enrol_node};
use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use hayloft_common::boxed;
use hayloft_common::config::DataDir;
use hayloft_common::config::size::human_size;
use hayloft_common::file::DISK_MARKER;
use hayloft_common::text::shell_word;
use hayloft_storage::adoption::UsedDisk;
use machine::{Known, Machine};
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show each disk's use, errors and last scrub, and the progress of a retirement
    List(ConfigLocation),
    /// Start to use a disk, bring back a missing one, or cancel a retirement
    Add {
        /// An empty directory on the disk, such as /mnt/disk2/hayloft; it is created if its parent exists
        path: PathBuf,
        /// With --redundant: a file with the recovery key [env: HAYLOFT_RECOVERY_KEY] [default: ask]
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
        #[command(flatten)]
        location: ConfigLocation,
    },
    /// Move a disk's data and recovery points to the other disks, until `hayloft disk list` says that it is safe to remove
    Retire(Old),
    /// Add a disk, and retire another one
    Replace {
        #[command(flatten)]
        old: Old,
        /// An empty directory on the new disk [default: the old path, after a lost disk was swapped]
        new: Option<PathBuf>,
    },
}

#[derive(Args, Debug)]
pub struct Old {
    /// The disk's directory, as `hayloft disk list` shows it
    path: PathBuf,
    /// Give up what cannot be read from the disk. It is fetched from other nodes, if they have copies
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    location: ConfigLocation,
}

#[boxed(?Send)]
pub async fn run(command: &Command, connection: &Connection) -> anyhow::Result<Report> {
    let (Command::List(location)
    | Command::Add { location, .. }
    | Command::Retire(Old { location, .. })
    | Command::Replace { old: Old { location, .. }, .. }) = command;
    let mut machine = Machine::find(location, connection, !matches!(command, Command::List(_))).await?;
    let number = match command {
        Command::List(_) => None,
        Command::Add { path, recovery_key_file, .. } => {
            Some(add(&mut machine, path, recovery_key_file.as_deref()).await?)
        }
        Command::Retire(old) => Some(retire(&mut machine, old).await?),
        Command::Replace { old, new } => {
            Some(replace(&mut machine, old, new.as_ref().unwrap_or(&old.path)).await?)
        }
    };
    if let Some(number) = number {
        capacity::follow(&mut machine, number).await;
    }
    let lines: String = machine.notes.iter().map(|line| printable(line) + "\n").collect();
    let gap = if lines.is_empty() { "" } else { "\n" };
    Ok(Report {
        json: list::json(&machine.status),
        text: lines + gap + &list::text(&machine.status),
        refusal: None,
    })
}

/// Returns the number of the disk's node, as do [`retire`] and [`replace`].
async fn add(machine: &mut Machine<'_>, path: &Path, key_file: Option<&Path>) -> anyhow::Result<u8> {
    let known = machine.known(path);
    if let Some(Known { path, number, detail: Some(detail), .. }) = &known
        && detail.is_listed
        && !detail.is_retiring
    {
        ensure!(
            !detail.is_offline,
            "{} is a disk of this node already, but is offline. Mount it. If it was added before a disk was mounted there, its \
             data is hidden under that mount: unmount it, and retire the directory. If an empty disk has replaced a dead one, run \
             `hayloft disk replace {} --lost`",
            path.display(),
            shell_word(path)
        );
        machine.notes.push(format!("{} is in use already.", path.display()));
        return Ok(*number);
    }
    let new = machine.check_new(known.as_ref().map_or(path, |known| &known.path))?;
    let (nodes, owner) = (&machine.status.nodes, UsedDisk::at(&new.path)?.map(|disk| disk.owner.node));
    let first = nodes.first().context("the daemon runs no node")?;
    let of_marker = nodes.iter().find(|node| Some(node.id) == owner).map(|node| node.number);
    let number = match of_marker.or(known.map(|known| known.number)) {
        Some(number) => number,
        None if nodes.len() > 1 && !first.has_remote_peers => {
            ensure!(
                owner.is_none(),
                "nothing was changed, because {} holds the data of a node that this machine does not run. Name an empty directory on that disk",
                new.path.display()
            );
            enrol_node(&machine.gateway()?, machine.config(), first.id, key_file).await?
        }
        None => first.number,
    };
    let dirs = with_disk(machine.dirs(), &new, number);
    new.create(machine.config())?;
    machine.change(dirs, Vec::new()).await?;
    machine.await_online(&new.path).await?;
    machine
        .notes
        .push(format!("{} is in use. It gets its share of the data in the background.", new.path.display()));
    Ok(number)
}

async fn retire(machine: &mut Machine<'_>, old: &Old) -> anyhow::Result<u8> {
    if let Some(known) =
        machine.known(&old.path).filter(|known| old.lost && is_displaced(machine, &known.path))
    {
        machine.change(machine.dirs(), vec![known.path.clone()]).await?;
        machine.notes.push(format!(
            "The disk that was at {} before is given up. The present one stays in use.",
            known.path.display()
        ));
        return Ok(known.number);
    }
    let known = find_old(machine, old)?;
    let (number, mut dirs) = (known.number, machine.dirs());
    if !dirs.iter().any(|dir| dir.node == number && dir.path != known.path && !dir.read_only) {
        let node = machine.node(number)?;
        ensure!(node.is_removed && machine.status.nodes[0].number != number, only_disk(machine, &known));
        let erasing =
            if node.is_safe_to_wipe { "" } else { " Erase it only after `hayloft verify` has passed." };
        dirs.retain(|dir| dir.node != number);
        machine.change(dirs, Vec::new()).await?;
        machine.notes.push(format!(
            "{} is no longer used, and safe to remove. Leave it out of any --data options.{erasing}",
            known.path.display()
        ));
        return Ok(number);
    }
    check_fit(machine, &known, 0)?;
    begin_retirement(machine, &known, old.lost).await?;
    Ok(number)
}

async fn replace(machine: &mut Machine<'_>, old: &Old, new: &Path) -> anyhow::Result<u8> {
    let known = find_old(machine, old)?;
    if machine.known(new).is_some_and(|other| other.path == known.path) {
        ensure!(
            old.lost && !known.path.join(DISK_MARKER).exists(),
            "nothing was changed, because {} still has the old disk. Mount the new one elsewhere, and run `hayloft disk replace {} NEW`",
            known.path.display(),
            shell_word(&known.path)
        );
        let new = machine.check_new(&known.path)?;
        new.create(machine.config())?;
        machine.change(with_disk(machine.dirs(), &new, known.number), vec![known.path.clone()]).await?;
        machine.await_online(&new.path).await?;
        machine.notes.push(format!(
            "{} is a new disk. It is filled from other nodes, if they have copies.",
            new.path.display()
        ));
        return Ok(known.number);
    }
    let is_in_use =
        |other: &Known| other.detail.as_ref().is_some_and(|detail| detail.is_listed && !detail.is_retiring);
    if let Some(added) = machine.known(new).filter(is_in_use) {
        // An interrupted run has added it.
        let name = &machine.node(added.number)?.name;
        ensure!(
            added.number == known.number,
            "nothing was changed, because {} belongs to the node {name}",
            added.path.display()
        );
    } else {
        let new = machine.check_new(new)?;
        check_fit(machine, &known, new.free_bytes)?;
        new.create(machine.config())?;
        machine.change(with_disk(machine.dirs(), &new, known.number), Vec::new()).await?;
        machine.await_online(&new.path).await?;
        machine.notes.push(format!("{} is in use.", new.path.display()));
    }
    check_fit(machine, &known, 0).with_context(|| format!("{} is added, but too small", new.display()))?;
    begin_retirement(machine, &known, old.lost).await?;
    Ok(known.number)
}

/// Whether a disk is missing from `path`, and another one is in use there.
fn is_displaced(machine: &Machine<'_>, path: &Path) -> bool {
    machine.disks_at(path).any(|(_, detail)| !detail.is_listed)
        && machine.disks_at(path).any(|(_, detail)| !detail.is_offline && !detail.is_retiring)
}

/// Finds the disk, and requires `--lost` exactly if it cannot be emptied.
fn find_old(machine: &Machine<'_>, old: &Old) -> anyhow::Result<Known> {
    let known = machine.known(&old.path).with_context(|| {
        let paths: Vec<&str> = machine.status.disks.iter().map(|disk| disk.path.as_str()).collect();
        format!("{} is no disk of this machine, which has {}", old.path.display(), paths.join(", "))
    })?;
    let Some(detail) = &known.detail else { return Ok(known) };
    let (path, used) = (known.path.display(), human_size(detail.used_bytes));
    ensure!(
        old.lost || !detail.is_offline,
        "nothing was changed, because {path} is offline, and {used} are on it. Mount it, so that its data can move. If it is gone for \
         good, repeat the command with --lost"
    );
    ensure!(
        !old.lost
            || detail.is_offline
            || detail.is_retiring && detail.obstacle.is_some() && check_fit(machine, &known, 0).is_ok(),
        "nothing was changed, because {path} can still be read, and {used} would be given up. Retire it without --lost first"
    );
    Ok(known)
}

fn only_disk(machine: &Machine<'_>, known: &Known) -> String {
    let (path, nodes) = (shell_word(&known.path), &machine.status.nodes);
    let replace = format!("Replace it with `hayloft disk replace {path} NEW`");
    match nodes.iter().skip(1).find(|node| node.number == known.number) {
        Some(node) => format!(
            "nothing was changed, because {path} is the only disk of the node {name}. {replace}, or first move that node's data to the others: \
             `hayloft layout remove {name}`, `hayloft layout apply --copies {copies}`, `hayloft layout wait`, `hayloft remove {name} --yes`. Then repeat this command",
            name = node.name,
            copies = node.copies.min(nodes.len() - 1)
        ),
        None => format!("nothing was changed, because {path} is the node's only writable disk. {replace}"),
    }
}

/// Fails unless the node's other disks and `added_bytes` can take what is on `old`, and on the disks that are retiring already.
fn check_fit(machine: &Machine<'_>, old: &Known, added_bytes: u64) -> anyhow::Result<()> {
    let (mut needed, mut free) = (0, added_bytes);
    for (disk, detail) in machine.disks_of(old.number).filter(|(_, detail)| !detail.is_offline) {
        if detail.is_retiring || Path::new(&disk.path) == old.path {
            needed += detail.used_bytes;
        } else {
            free += disk.available;
        }
    }
    if needed > free {
        bail!(
            "{} is not retired, because {} would have to move, and the other disks have {} free. Add a disk with {} more, or delete data",
            old.path.display(),
            human_size(needed),
            human_size(free),
            human_size(needed - free)
        );
    }
    Ok(())
}

async fn begin_retirement(machine: &mut Machine<'_>, old: &Known, is_lost: bool) -> anyhow::Result<()> {
    let mut dirs = machine.dirs();
    // The entry stays after the retirement, so that a `--data` option for it remains valid. Without an ID, the node could not remember why it is empty.
    dirs.retain(|dir| dir.path != old.path || old.detail.as_ref().is_none_or(|detail| detail.id.is_some()));
    for dir in dirs.iter_mut().filter(|dir| dir.path == old.path) {
        (dir.read_only, dir.capacity) = (true, None);
    }
    machine.change(dirs, Vec::from_iter(is_lost.then(|| old.path.clone()))).await?;
    let path = old.path.display();
    machine.notes.push(if is_lost {
        format!("{path} is given up. Its blocks are fetched from other nodes, if they have copies; `hayloft verify` names what is lost.")
    } else if machine.known(&old.path).is_some_and(|known| known.detail.is_some()) {
        format!("{path} is being retired. Keep it connected until `hayloft disk list` says that it is safe to remove.")
    } else {
        format!("{path} is retired.")
    });
    Ok(())
}

/// `dirs` with `new` as a writable disk of the node `number`.
fn with_disk(mut dirs: Vec<DataDir>, new: &NewDisk, number: u8) -> Vec<DataDir> {
    // Either all writable disks have a capacity, or none.
    let capacity = dirs.iter().any(|dir| dir.capacity.is_some()).then_some(new.free_bytes.max(1));
    match dirs.iter_mut().find(|dir| dir.path == new.path) {
        Some(dir) => (dir.read_only, dir.capacity, dir.node) = (false, dir.capacity.or(capacity), number),
        None => dirs.push(DataDir { capacity, node: number, ..DataDir::new(&new.path) }),
    }
    dirs
}
