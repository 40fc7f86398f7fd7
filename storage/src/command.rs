//! `hayloft-storage`: reads its configuration file and runs a storage node until SIGTERM or Ctrl-C. Its sub-commands work
//! on a node that is stopped.

use crate::adoption::match_disks_to_nodes;
use crate::blocks::MARKER;
use crate::daemon::{self, Accepted};
use crate::data_disks::Rebuilt;
use crate::meta::MetaError;
use crate::{process, recovery};
use anyhow::Context as _;
use clap::{Parser, Subcommand};
use hayloft_common::config::bandwidth::{self, Schedule};
use hayloft_common::config::hosting::{self, HostSettings};
use hayloft_common::config::moment::{Moment, MomentError};
use hayloft_common::config::size::human_size;
use hayloft_common::config::{Loaded, StorageConfig};
use hayloft_common::env::{Env, stop_signal};
use hayloft_common::process::run_daemon;
use hayloft_common::{date, telemetry};
use hayloft_common::{errln, outln};
use std::path::{Path, PathBuf};

/// The name of the standalone binary.
pub const NAME: &str = "hayloft-storage";

/// The Hayloft storage daemon: stores metadata and blocks on the disks of one machine.
#[derive(Parser, Debug)]
#[command(version)]
pub struct Arguments {
    /// The TOML configuration file; deploy/config/storage.example.toml documents every key.
    #[arg(
        short,
        long,
        global = true,
        env = "HAYLOFT_STORAGE_CONFIG",
        default_value = "/etc/hayloft/storage.toml"
    )]
    config: PathBuf,
    /// Validate the configuration and its directories, then exit: 0 if it is valid. Starts and changes nothing.
    #[arg(long, conflicts_with = "print_node_id")]
    check: bool,
    /// Print this node's id (generated at the first start) and exit.
    #[arg(long)]
    print_node_id: bool,
    /// For tests: pretend that the wall clock is off by this many milliseconds.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_name = "MS")]
    clock_offset_ms: i64,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Commands for a stopped node.
#[derive(Subcommand, Debug)]
enum Command {
    /// Rebuild the block index by scanning the data disks. It is safe to interrupt and run again. At its next start, the
    /// node deletes blocks that nothing references.
    RebuildIndex,
    /// Accept a replacement disk at PATH. A running node fills an empty one from the other copies at once. A stopped node can also
    /// adopt the disk of a node that is permanently gone, with its blocks.
    AcceptDisk {
        /// The disk's path, as written in `data_dir`.
        path: PathBuf,
    },
    /// Make this node a cluster of its own, after a majority of nodes is permanently lost. Data that only the other nodes
    /// held is lost. Any of them that returns keeps its data, and does not join. Without --yes, it shows what would be lost.
    #[command(alias = "go-on-alone")]
    ForceNewCluster {
        /// Another surviving node, by the start of its id. Run the command on each survivor with all the others, then start them.
        #[arg(long, value_name = "NODE")]
        with: Vec<String>,
        /// Confirm that all other nodes are removed permanently.
        #[arg(long)]
        yes: bool,
    },
    /// Release this machine's recovery points before they expire. The next start frees the space of deleted data, which can
    /// then no longer be extracted. Without --yes, it shows what would be released.
    ReleasePoints {
        /// Release only the points taken before this time, such as 2030-01-31 (midnight UTC), "2030-01-31 12:00" or "7d ago".
        #[arg(long, value_name = "DATE", value_parser = parse_date)]
        before: Option<u64>,
        /// Confirm that the points are released permanently.
        #[arg(long)]
        yes: bool,
    },
}

fn parse_date(text: &str) -> Result<u64, MomentError> {
    Moment::parse(text, Env::real().wall_millis()).map(|moment| moment.first_ms)
}

/// Runs the daemon, or the command selected by the arguments.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let loaded = StorageConfig::open(&arguments.config)?;
    if let Some(Command::AcceptDisk { path }) = &arguments.command {
        prepare_directory(&loaded.config, path)
            .with_context(|| format!("cannot prepare {}", path.display()))?;
    }
    if arguments.command.is_some() {
        become_owner(&loaded.config.metadata_dir)
            .context("cannot switch to the user who owns metadata_dir")?;
    }
    run_daemon(run_selected(arguments, loaded))?
}

/// Lets root create a new disk's data directory, and give it to the node's user.
fn prepare_directory(config: &StorageConfig, path: &Path) -> std::io::Result<()> {
    let is_new = config.data_dir.iter().any(|dir| dir.path == path) && !path.join(MARKER).exists();
    if is_new && rustix::process::geteuid().is_root() {
        let owner = rustix::fs::stat(&config.metadata_dir)?;
        if !path.exists() {
            std::fs::create_dir(path)?;
        }
        // The node's user could have put a link there, so none is followed.
        std::os::unix::fs::lchown(path, Some(owner.st_uid), Some(owner.st_gid))?;
    }
    Ok(())
}

/// Makes root act as the node's user, who could not open files that root creates. Only this thread and later ones change.
fn become_owner(dir: &Path) -> std::io::Result<()> {
    use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_uid};
    if let Some(owner) =
        rustix::fs::stat(dir).ok().filter(|dir| dir.st_uid != 0 && rustix::process::geteuid().is_root())
    {
        set_thread_gid(Gid::from_raw(owner.st_gid))?;
        set_thread_uid(Uid::from_raw(owner.st_uid))?;
    }
    Ok(())
}

fn is_running(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(MetaError::Locked { .. }))
}

async fn run_selected(arguments: &Arguments, loaded: Loaded<StorageConfig>) -> anyhow::Result<()> {
    let config = loaded.config.clone();
    let bandwidth_file = bandwidth::path(config.bandwidth_file.as_deref(), &arguments.config);
    let hosting_file = hosting::path(config.hosting_file.as_deref(), &arguments.config);
    if arguments.check {
        anyhow::ensure!(arguments.command.is_none(), "--check cannot be combined with a subcommand");
        Schedule::load(&bandwidth_file)?;
        HostSettings::load(&hosting_file)?;
        return check(&config, &arguments.config);
    }
    if arguments.print_node_id {
        for node in config.nodes() {
            outln!("{}", daemon::identity(&node)?.id());
        }
        return Ok(());
    }
    let telemetry = telemetry::init(&config.log, &config.trace, NAME)?;
    let env = Env::real_with_clock_offset(arguments.clock_offset_ms);
    let result = match &arguments.command {
        None => {
            hayloft_common::config::variables::report_for_daemon();
            let log_filter = telemetry.log_filter_handle();
            let live_config = loaded.follow(&env, move |log| log_filter.change(log));
            process::run(
                live_config,
                arguments.config.clone(),
                bandwidth_file,
                hosting_file,
                env.clone(),
                stop_signal(),
            )
            .await
        }
        Some(Command::RebuildIndex) => rebuild_indexes(&config, &env).await,
        Some(Command::ReleasePoints { before, yes }) => release_points(&config, *before, *yes),
        Some(Command::AcceptDisk { path }) => accept_disk(&config, path, &env),
        Some(Command::ForceNewCluster { with, yes }) => force_new_cluster(&config, &env, with, *yes).await,
    };
    telemetry.shutdown(&env).await;
    result.map_err(|error| match arguments.command {
        Some(_) if is_running(&error) => anyhow::anyhow!(
            "{error:#}. Stop the node first. For a container, stop it, and run this command in a temporary one with the same volumes and user"
        ),
        _ => error,
    })
}

fn check(config: &StorageConfig, file: &Path) -> anyhow::Result<()> {
    let (file, mut problems) = (file.display(), Vec::new());
    for node in match_disks_to_nodes(config).nodes() {
        problems.extend(daemon::check(&node)?);
    }
    for problem in &problems {
        errln!("{file}: {}: {problem}", if problem.is_warning() { "warning" } else { "error" });
    }
    let errors = problems.iter().filter(|problem| !problem.is_warning()).count();
    anyhow::ensure!(errors == 0, "{file} is not valid");
    outln!("{file} is valid.");
    Ok(())
}

fn release_points(config: &StorageConfig, before_ms: Option<u64>, yes: bool) -> anyhow::Result<()> {
    let mut count = 0;
    for node in config.nodes() {
        let (engine, owner) = daemon::open_stopped(&node)?;
        let mut points = recovery::list_stopped(&*engine)?;
        points.retain(|point| before_ms.is_none_or(|before| point.taken_ms < before));
        for point in &points {
            outln!(
                "Point {:016x} of node {}, taken at {}, retains {}.",
                point.id,
                owner.node.short(),
                date::write_iso(point.taken_ms),
                human_size(point.retained_bytes)
            );
        }
        if yes && !points.is_empty() {
            recovery::release_stopped(&*engine, &points.iter().map(|point| point.id).collect::<Vec<_>>())?;
        }
        count += points.len();
    }
    if count == 0 {
        outln!("There are no recovery points to release.");
        return Ok(());
    }
    anyhow::ensure!(
        yes,
        "nothing was changed. Data that only these points hold would be lost permanently. To release them, repeat the command with --yes"
    );
    outln!("These points are released. Start the node to free their space.");
    Ok(())
}

async fn rebuild_indexes(config: &StorageConfig, env: &Env) -> anyhow::Result<()> {
    for node in match_disks_to_nodes(config).nodes() {
        rebuild_index(&node, env).await?;
    }
    Ok(())
}

async fn rebuild_index(config: &StorageConfig, env: &Env) -> anyhow::Result<()> {
    outln!("Scanning all data disks. This reads every packed block and can take a long time.");
    let mut progress = |rebuilt: &Rebuilt| outln!("  {} blocks, {} bytes", rebuilt.blocks, rebuilt.bytes);
    let found = daemon::rebuild_index(config, env, &mut progress).await?;
    outln!("Found {} blocks, {} bytes.", found.blocks, found.bytes);
    outln!("{} blocks were duplicates (deleted or moved, but not yet compacted).", found.duplicates);
    outln!("{} regions are corrupt and hold no valid block.", found.damaged);
    outln!("{} entries of the old index were replaced.", found.dropped);
    if found.missed_disks > 0 {
        outln!(
            "{} data disks are not mounted, and were NOT scanned. Mount them before you start the node.",
            found.missed_disks
        );
    }
    Ok(())
}

async fn force_new_cluster(
    config: &StorageConfig,
    env: &Env,
    with: &[String],
    yes: bool,
) -> anyhow::Result<()> {
    let [config] = &config.nodes()[..] else {
        anyhow::bail!(
            "this machine runs one node per disk, and only one node can continue: leave only that node's entries in `data_dir`"
        );
    };
    let (forced, version) = daemon::force_with(config, env, with, yes).await?;
    for line in forced.lines().into_iter().chain(forced.completeness_line(env.wall_millis())) {
        outln!("{line}");
    }
    let Some(version) = version else {
        anyhow::bail!(
            "nothing was changed. This would permanently remove all other nodes from the cluster, with the losses above. If they may \
             only be unreachable, wait for them instead. Otherwise repeat the command with --yes"
        );
    };
    if with.is_empty() {
        outln!(
            "This node is now the cluster's only member (layout version {version}). Start it to resume service."
        );
    } else {
        outln!(
            "This node has layout version {version}. Run the command on the other survivors, then start them all. Let no client \
             write until `hayloft verify` has compared them."
        );
    }
    outln!(
        "If layouts are signed, a gateway on another machine follows only after `hayloft remove NAME --force` for each lost machine."
    );
    Ok(())
}

fn accept_disk(config: &StorageConfig, path: &Path, env: &Env) -> anyhow::Result<()> {
    let display_path = path.display();
    let accepted = daemon::accept_disk(config, path);
    // The metadata of a running node is locked, and that of a moved one knows the disk by another path.
    if accepted.is_err() && !path.join(MARKER).exists() {
        daemon::initialize_disk(config, path, env)?;
        outln!(
            "{display_path} is now a new disk. The node fills it while it runs, if other nodes have copies. With one copy, the old \
             disk's data now counts as lost: `hayloft verify` names the objects."
        );
        return Ok(());
    }
    match accepted.with_context(|| format!("{display_path} is a Hayloft disk already, so nothing is left to do; `hayloft status` names any failed disk. What follows matters only for adopting another node's disk"))? {
        Accepted::Forgotten(previous) => outln!(
            "{display_path} is no longer known as disk {previous}. If it is empty, the next start initializes it as a new disk."
        ),
        Accepted::Adopted(previous) => outln!(
            "{display_path} belonged to node {previous} and now belongs to this node. The next start indexes its blocks."
        ),
    }
    Ok(())
}
