//! `hayloft init`, `join` and `recover`: the commands that make this machine a member of a cluster.
//!
//! Each command reads the existing installation and runs its checks before it changes anything. It then writes only the missing files:
//! first the keys, then the rosters (signed membership lists), then the configuration. A command can therefore be repeated after an
//! interruption, and never replaces a manually edited configuration.

mod add_peer;
mod adopt;
mod config;
mod convert;
mod disks;
mod files;
mod init;
mod install;
mod join;
mod last_survivor;
mod local_api;
mod loss_preview;
mod machine;
mod names;
mod neighbours;
mod network;
pub(crate) mod new_disk;
mod new_key;
mod options;
mod outcome;
mod paths;
mod ports;
mod recover;
mod redundant;
mod reinstall;
mod services;
mod survivors;
mod take_over;
pub(crate) mod unattended;
mod users;

pub(crate) use config::with_data_dirs;
pub(crate) use files::edit_keeping_owner;
pub(crate) use local_api::{gateway as local_gateway, url as local_url};
pub(crate) use names::{from_host, parse_name, parse_zone};
pub(crate) use network::{Address, DEFAULT_RPC_PORT, all_interfaces};
pub(crate) use options::parse_capacity;

use crate::ctl::{Connection, Report};
use clap::Subcommand;
use hayloft_common::boxed;

/// The commands that set up this machine.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create an encrypted cluster on this machine, or convert a cluster that uses rpc_secret to a roster
    #[command(after_help = "It is safe to repeat, and never replaces a configuration that was edited.\n\n\
        Examples:\n  sudo hayloft init --public-address paris.example.org --name paris --data /mnt/disk1/hayloft\n  \
        sudo hayloft init --public-address paris.example.org --recovery-key-file key.txt --json\n  \
        sudo hayloft init --existing")]
    Init(options::InitOptions),
    /// Add this machine to a cluster, with a token from `hayloft invite`
    #[command(after_help = "It is safe to repeat, and never replaces a configuration that was edited.\n\n\
        Examples:\n  sudo hayloft join hl1-... --data /mnt/disk1/hayloft --data /mnt/disk2/hayloft\n  \
        sudo hayloft join hl1-... --instance anna --data /mnt/disk1/anna --capacity 1T\n  \
        sudo hayloft join --token-file token.txt --public-address lyon.example.org --json")]
    Join(options::JoinOptions),
    /// Bring a reinstalled machine back from its data disks, or give a cluster that has lost all its gateways a new one; needs the recovery key
    #[command(
        after_help = "Examples:\n  sudo hayloft recover --public-address paris.example.org --zone paris\n  \
        sudo hayloft recover --public-address paris.example.org --data /mnt/disk1/hayloft\n  \
        sudo hayloft recover --no-storage --peer lyon.example.org:3901"
    )]
    Recover(options::RecoverOptions),
    /// Make this machine dial another storage node, such as when the only one that it knew is lost, and restart its daemons
    #[command(
        after_help = "It needs no gateway and no recovery key.\n\nExample:\n  sudo hayloft add-peer lille.example.org"
    )]
    AddPeer(options::AddPeerOptions),
}

/// Runs a command. Only `init --existing` uses the address and token of `connection`.
#[boxed(?Send)]
pub async fn run(command: &Command, connection: &Connection) -> anyhow::Result<Report> {
    let outcome = match command {
        Command::Init(options) if options.finish => convert::finish(options, connection).await,
        Command::Init(options) if options.existing => convert::run(options, connection).await,
        Command::Init(options) => init::run(options).await,
        Command::Join(options) => join::run(options).await,
        Command::AddPeer(options) => add_peer::run(options).await,
        Command::Recover(options) => recover::run(options).await,
    };
    outcome?.report(&connection.instance)
}
