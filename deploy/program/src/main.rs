//! The program `hayloft`: runs a storage node or a gateway, operates a cluster, or runs a whole one on this machine.
//!
//! When invoked as `hayloft-storage` or `hayloft-gateway`, through a link or the launcher in `launcher.rs`, it runs as that daemon.

#[cfg(feature = "jemalloc")]
mod allocator;
mod help;
mod instances;
mod manual;
mod reference;

use clap::{CommandFactory as _, Parser, Subcommand};
use hayloft_common::{errln, terminal};
use hayloft_deploy::{
    bandwidth, ctl, dev, drill, extract, host, k2v, lock, rotate_secret, server, setup, supervisor, watch,
};
use hayloft_gateway::command as gateway;
use hayloft_storage::command as storage;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Runs the nodes and gateways of a Hayloft cluster, and operates it through the admin API of any gateway
#[derive(Parser, Debug)]
#[command(
    name = "hayloft",
    version,
    max_term_width = 110,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(flatten)]
    connection: ctl::Connection,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run this machine in the foreground. The first start creates an encrypted cluster, or joins one
    #[command(after_help = "Environment:\n  \
        HAYLOFT_ACCESS_KEY, HAYLOFT_SECRET_KEY  A key to create, which may create buckets\n  \
        HAYLOFT_BUCKETS                         Buckets to create for it, such as photos,site:download\n  \
        HAYLOFT_JOIN_TOKEN                      Join a cluster with this token from `hayloft invite`\n  \
        HAYLOFT_MEMBERS                         Form a cluster of the servers at these addresses\n\
        With the suffix _FILE, a secret's variable names a file. MINIO_ROOT_USER, MINIO_ROOT_PASSWORD and MINIO_DEFAULT_BUCKETS work too.\n\n\
        Example:\n  HAYLOFT_ACCESS_KEY=laptop HAYLOFT_SECRET_KEY_FILE=secret.txt HAYLOFT_BUCKETS=photos hayloft server ./hayloft")]
    Server(Box<server::Options>),
    /// Move the recovery key out of the directory of `hayloft server`
    #[command(
        subcommand,
        after_help = "Example:\n  hayloft recovery-key export > recovery.key\n  hayloft recovery-key remove < recovery.key"
    )]
    RecoveryKey(server::key_file::KeyCommand),
    #[command(flatten)]
    Setup(setup::Command),
    #[command(flatten)]
    Ctl(ctl::Command),
    /// Compare replication and erasure coding for given sites: usable space, risk of data loss, downtime and repair time
    #[command(
        after_help = "With --home, it needs no cluster. Erasure coding survives one loss, not two.\n\n\
        Examples:\n  hayloft plan --home paris=8T --home lyon=8T --home nantes=4T,4T --uplink 40Mbit\n  \
        hayloft plan --home paris=8T --home lyon=8T --witness nantes\n  \
        hayloft plan --uplink 100Mbit --check    # the running cluster"
    )]
    Plan(Box<ctl::plan::Options>),
    /// Show or limit this machine's traffic to other zones, without a restart; needs no admin token
    #[command(
        after_help = "Without options, it shows the limits and the present rates. Traffic inside a zone and that of S3 clients \
        is not limited.\n\n\
        Examples:\n  sudo hayloft bandwidth --upload 4Mbit --download 20Mbit\n  \
        sudo hayloft bandwidth --upload off --download off --between 23:00-07:00\n  \
        sudo hayloft bandwidth --clear"
    )]
    Bandwidth(bandwidth::Options),
    #[command(flatten)]
    Host(host::Command),
    /// List, add, retire or replace this machine's data disks, without a restart; needs no admin token
    #[command(
        subcommand,
        after_help = "Examples:\n  sudo hayloft disk list\n  sudo hayloft disk add /mnt/disk2/hayloft\n  \
        sudo hayloft disk replace /mnt/disk1/hayloft /mnt/disk3/hayloft"
    )]
    Disk(host::disk::Command),
    /// List or copy buckets from data disks or their recovery points, without a running cluster
    Extract(Box<extract::Options>),
    /// Read and write key-value items (uses the K2V API and an access key)
    K2v(k2v::K2vOptions),
    /// Run a storage node: stores metadata and blocks on the disks of this machine
    Storage(storage::Arguments),
    /// Run a gateway: serves S3 and K2V from the storage nodes of a cluster
    Gateway(gateway::Arguments),
    /// Run a whole cluster on this machine, for evaluation and testing
    Dev(dev::Options),
    /// Run a failure drill: take a node, disk or zone offline, measure the effect, restore it, and write a report
    #[command(
        after_help = "Examples:\n  hayloft drill node nas --take 'ssh nas sudo systemctl stop hayloft-storage' \\\n      \
        --bring 'ssh nas sudo systemctl start hayloft-storage' --yes\n  hayloft --cluster cluster.json drill zone zone2 --yes"
    )]
    Drill(drill::Options),
    /// Rotate the cluster secret without downtime; run it once for each of the three steps
    #[command(alias = "next-secret")]
    RotateSecret {
        /// The file that `rpc_secret_file` names [default: /etc/hayloft/rpc_secret]
        file: Option<PathBuf>,
    },
    /// Distributed locks with fencing tokens, stored as objects (uses the S3 API and an access key)
    #[command(subcommand)]
    Lock(lock::LockCommand),
    /// Print the changes of a bucket's objects as they happen (uses the S3 API and an access key). Exits with 77 if events
    /// were lost
    Watch(watch::Options),
    /// Print a shell completion script
    Completions {
        /// Such as bash, zsh or fish
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command into a directory
    Manual {
        /// An existing directory
        dir: PathBuf,
    },
    /// Write the manual's generated reference pages into a directory
    #[command(hide = true)]
    Reference {
        /// An existing directory
        dir: PathBuf,
    },
}

/// The basename of a program's path, such as `argv[0]`.
fn program_name(argument: Option<&OsString>) -> Option<&str> {
    argument.map(Path::new).and_then(Path::file_name).and_then(OsStr::to_str)
}

fn main() -> ExitCode {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    // As a container's entry point, `hayloft` may receive a full command line such as `minio server /data`. Treat its first word as the program name.
    if matches!(program_name(arguments.get(1)), Some("hayloft" | "minio" | storage::NAME | gateway::NAME))
        && program_name(arguments.first()) == Some("hayloft")
    {
        arguments.remove(0);
    }
    if let Err(error) = supervisor::exit_with_supervisor() {
        return exit("hayloft", Err(error.into()));
    }
    match program_name(arguments.first()) {
        Some(name @ (storage::NAME | gateway::NAME)) => {
            // The daemon's own parser prints the help, the version and usage errors.
            match name {
                _ if instances::has_instance_option(&arguments) => {}
                storage::NAME => drop(storage::Arguments::parse_from(&arguments)),
                _ => drop(gateway::Arguments::parse_from(&arguments)),
            }
            let daemon = OsString::from(name.trim_start_matches("hayloft-"));
            arguments.splice(..1, ["hayloft".into(), daemon]);
        }
        // The container image links `mc` to this program, because Compose files written for MinIO use `mc ready` as their health check.
        Some("mc") if arguments.get(1).is_some_and(|word| word == "ready") => {
            arguments = vec!["hayloft".into(), "health".into()];
        }
        Some("mc") => {
            return exit(
                "mc",
                Err(anyhow::anyhow!(
                    "this image has only `mc ready`. Use `hayloft`, or run MinIO's client in a container of its own"
                )),
            );
        }
        _ => {}
    }
    match instances::select(&parse(&arguments), arguments) {
        Ok(mut cli) => {
            if let Command::Ctl(ctl::Command::Invite(invite)) = &mut cli.command {
                invite.members = server::member_tokens();
            }
            run(&cli)
        }
        Err(error) => exit("hayloft", Err(error)),
    }
}

fn run(cli: &Cli) -> ExitCode {
    let instance = &cli.connection.instance;
    let exit = |name, result: anyhow::Result<()>| {
        exit(name, result.map_err(|error| anyhow::anyhow!(instance.qualify(&format!("{error:#}")))))
    };
    let result =
        match &cli.command {
            Command::Server(options) => block_on(server::run(options)),
            Command::RecoveryKey(command) => server::key_file::run(command),
            Command::Storage(arguments) => return exit(storage::NAME, storage::run(arguments)),
            Command::Gateway(arguments) => return exit(gateway::NAME, gateway::run(arguments)),
            Command::Lock(command) => return block_on(run_lock(&cli.connection, command)),
            Command::Watch(options) => return block_on(run_watch(&cli.connection, options)),
            Command::Extract(options) => match extract::run(options, &cli.connection) {
                Ok(code) => return code,
                Err(error) => Err(error),
            },
            Command::Completions { shell } => manual::completions(*shell),
            Command::RotateSecret { file } => {
                let file = file.clone().unwrap_or_else(|| {
                    instance.config_dir(&hayloft_deploy::local::root(None)).join("rpc_secret")
                });
                rotate_secret::run(&file).map(|instructions| terminal::print(&instructions))
            }
            Command::Manual { dir } => manual::write_pages(dir),
            Command::Reference { dir } => reference::write(dir),
            Command::Setup(command) => block_on(setup::run(command, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::Plan(options) => block_on(ctl::plan::run(options, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::Bandwidth(options) => block_on(bandwidth::run(options, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::Dev(options) => block_on(dev::run(options)),
            Command::Drill(options) => block_on(drill::run(options, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::K2v(options) => {
                let (cluster, json) = (cli.connection.cluster.as_deref(), cli.connection.json.is_some());
                block_on(k2v::run(options, cluster, cli.connection.ca_cert().as_deref(), json))
            }
            Command::Host(command) => block_on(host::run(command, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::Disk(command) => block_on(host::disk::run(command, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::Ctl(ctl::Command::Status(location)) => block_on(host::status(location, &cli.connection))
                .and_then(|output| report(&cli.connection, output)),
            Command::Ctl(command) => {
                block_on(run_ctl(&cli.connection, command)).and_then(|output| report(&cli.connection, output))
            }
        };
    exit("hayloft", result)
}

/// Parses the command line, or prints help or a usage error and exits. The grouped help is built only in that case, because building it
/// is slower than parsing.
fn parse(arguments: &[OsString]) -> clap::ArgMatches {
    Cli::command()
        .try_get_matches_from(arguments)
        .unwrap_or_else(|error| help::message(Cli::command(), arguments).unwrap_or(error).exit())
}

/// Runs an async command on a new runtime. Daemons create their own runtimes.
#[tokio::main]
async fn block_on<T>(command: impl Future<Output = T>) -> T {
    command.await
}

fn exit(name: &str, result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            errln!("{name}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `hayloft lock`, and exits with its exit code.
async fn run_lock(connection: &ctl::Connection, command: &lock::LockCommand) -> ExitCode {
    let ca_cert = connection.ca_cert();
    match lock::run(command, connection.cluster.as_deref(), ca_cert.as_deref(), connection.json.is_some())
        .await
    {
        Ok(exit) => {
            if let Some(message) = exit.message {
                errln!("hayloft: {message}");
            }
            ExitCode::from(exit.code)
        }
        Err(error) => exit("hayloft", Err(error)),
    }
}

async fn run_watch(connection: &ctl::Connection, options: &watch::Options) -> ExitCode {
    let ca_cert = connection.ca_cert();
    match watch::run(options, connection.cluster.as_deref(), ca_cert.as_deref(), connection.json.is_some())
        .await
    {
        Ok(watch::End::OutputClosed) => ExitCode::SUCCESS,
        Ok(watch::End::Gap) => ExitCode::from(watch::GAP),
        Err(error) => exit("hayloft", Err(error)),
    }
}

async fn run_ctl(connection: &ctl::Connection, command: &ctl::Command) -> anyhow::Result<ctl::Report> {
    ctl::run(&connection.client()?, command).await
}

/// Prints a command's report.
fn report(connection: &ctl::Connection, report: ctl::Report) -> anyhow::Result<()> {
    let text = if connection.json.is_some() {
        terminal::printable_json(&serde_json::to_string_pretty(&report.json)?).into_owned() + "\n"
    } else {
        connection.instance.qualify(&report.text)
    };
    terminal::print(&text);
    match report.refusal {
        // There is no message to print, only an exit code.
        Some(reason) if reason.is_empty() => std::process::exit(1),
        Some(reason) => Err(anyhow::anyhow!(reason)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_and_option_has_help() {
        fn check(command: &clap::Command) {
            assert!(command.get_about().is_some(), "{} has no help", command.get_name());
            for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
                let id = argument.get_id();
                assert!(argument.get_help().is_some(), "{} {id} has no help", command.get_name());
            }
            command.get_subcommands().for_each(check);
        }
        let command = Cli::command();
        command.clone().debug_assert();
        check(&command);
    }

    #[test]
    fn a_renamed_option_keeps_its_old_spelling() {
        for (line, new, old) in [
            ("init _ a.example.org", "--public-address", "--address"),
            ("invite lyon _ a.example.org:3901", "--peer", "--address"),
            ("join hl1-ABC _ /srv", "--dir", "--prefix"),
            ("add-peer a.example.org _ /srv", "--dir", "--prefix"),
            ("status _ /srv", "--dir", "--prefix"),
            ("extract /mnt _ yesterday", "--at", "--as-of"),
            ("dev --dir d _ 2", "--copies", "--replication"),
            ("layout config _ 2", "--copies", "--replication-factor"),
            ("layout init --nodes 3 _ 2", "--copies", "--replication-factor"),
            ("drill node a _ http://a:1", "--endpoint", "--s3-url"),
            ("bucket restore a --at now _ b", "--object", "--key"),
            ("events _ text", "--search", "--with"),
            ("bucket origin set a --url u --key k _ b", "--remote-bucket", "--from"),
            ("bucket export a --url u --key k _ b", "--remote-bucket", "--to"),
        ] {
            let parse = |option| {
                let line = format!("hayloft {}", line.replace('_', option));
                format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap())
            };
            assert_eq!(parse(new), parse(old));
        }
    }

    #[test]
    fn typical_command_lines_parse() {
        for line in [
            "init --address paris.example.org --zone paris --data /mnt/a --data /mnt/b --capacity 2T --json",
            "init --existing --finish --recovery-key-file key.txt",
            "join hl1-ABC --address [2001:db8::1]:4000 --no-start",
            "join --token-file token.txt --no-storage --prefix /srv/lyon --s3-port 4900",
            "recover --address paris.example.org --peer lyon.example.org:3901 --peer nantes.example.org",
            "status --json",
            "--instance anna join hl1-ABC",
            "add-peer lyon.example.org:3911 --instance anna",
            "server /data --address :9000 --console-address :9001",
            "server --console-address :9001 /data --public-address paris.example.org",
            "invite lyon nantes --apply",
            "bandwidth",
            "bandwidth --upload 4Mbit --download off --between 23:00-07:00 --prefix /srv/lyon",
            "plan",
            "plan --home a=8T,4T --site b=8T --witness c --uplink a=1Gbit --fill 50% --check --seed 2",
            "layout assign ab12 -z paris -c 1TiB -t ssd -t old",
            "layout config -r maximum --replication-factor 3",
            "layout apply --version 1",
            "layout first --nodes 3 --capacity 1TiB",
            "layout revert --yes",
            "layout config --replication-factor 5 --zone-redundancy maximum",
            "layout history --json",
            "layout wait --timeout 10m",
            "layout skip-dead-nodes --version 3 --allow-missing-data",
            "node replace nas1 ab12 -c 2T --apply",
            "key create app --allow-create-bucket",
            "key deny app --create-bucket",
            "key import GK1 secret -n app --yes",
            "bucket allow photos --read --write --key app",
            "bucket alias photos pics --local app",
            "lock acquire infra/terraform.lock --lease 1m --wait 0s --json",
            "--cluster x.json lock run s3://infra/lock --endpoint https://s3.example.org -- make deploy",
            "watch photos/2026/ --suffix .jpg --event put,delete --resume photos.cursor --json",
            "lock release infra/lock --token ab12",
            "--admin-url http://a:1 --cluster x.json bucket list",
            "--cluster x.json k2v read inbox 0001",
            "k2v insert inbox 0001 hello --replace --bucket mail --endpoint http://a:3904",
            "k2v insert inbox 0001 --file f --token abc",
            "k2v delete inbox 0001",
            "k2v list --prefix in --limit 3 --json",
            "k2v list inbox --start a --end b --reverse --conflicts",
            "k2v poll inbox --prefix 00 --follow",
            "k2v poll inbox 0001 --since abc --timeout 20",
            "k2v insert inbox 0001 text --token -Kbase64url",
            "k2v delete inbox 0001 --token -Kbase64url",
            "k2v poll inbox 0001 --since -Kbase64url",
            "k2v batch read",
            "storage --config s.toml",
            "storage --config s.toml --print-node-id",
            "storage accept-disk --config s.toml /mnt/disk2",
            "gateway -c g.toml --clock-offset-ms=-5000",
            "health --admin-url http://127.0.0.1:3905",
            "next-secret",
            "rotate-secret",
            "layout init --nodes 3",
            "storage force-new-cluster --yes",
            "storage go-on-alone --yes",
            "next-secret /run/secrets/rpc_secret",
            "completions bash",
            "manual /tmp",
            "dev --dir d --storage 5 --zones 3 --gateways 2 --replication 3 --json f --s3-port 3900",
        ] {
            let words = std::iter::once("hayloft").chain(line.split(' '));
            assert!(Cli::try_parse_from(words).is_ok(), "{line}");
        }
        for line in [
            "init --finish",
            "init --existing --no-encryption",
            "init --existing --data /mnt/a",
            "join hl1-ABC --token-file f",
            "layout config",
            "bandwidth --upload 4",
            "plan --seed 2",
            "plan --disk-failure 2",
            "bucket allow photos --key app",
            "key allow app",
            "layout assign -z a",
        ] {
            let words = std::iter::once("hayloft").chain(line.split(' '));
            assert!(Cli::try_parse_from(words).is_err(), "{line}");
        }
    }
}
