//! Arranges the help: commands by task, and a command's own options before the global ones that apply to it.

use clap::{Arg, Command};
use std::ffi::OsString;
use std::fmt::Write as _;

/// Each heading with its commands. A command that is missing here is listed under the last heading.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Set up", &["server", "init", "sign-in", "invite", "join", "add-peer", "plan", "dev"]),
    ("Store data", &["bucket", "key", "apply", "dump", "target", "import", "watch", "k2v", "lock"]),
    ("Monitor", &["status", "health", "accept", "events", "worker", "drill"]),
    ("Change the cluster", &["machines", "remove", "layout", "node"]),
    ("Host a node", &["disk", "capacity", "bandwidth", "leave"]),
    ("Repair and recover", &["verify", "repair", "block", "meta", "recovery-points", "extract", "recover"]),
    (
        "Secure",
        &[
            "recovery-key",
            "token",
            "encryption",
            "encrypt",
            "rotate",
            "rotate-secret",
            "review",
            "require-signatures",
        ],
    ),
    ("Daemons and tools", &["storage", "gateway", "completions", "manual"]),
];

/// The commands that `hayloft --help` shows.
const EVERYDAY: [&str; 17] = [
    "server",
    "sign-in",
    "invite",
    "bucket",
    "key",
    "target",
    "status",
    "health",
    "events",
    "remove",
    "layout",
    "node",
    "leave",
    "recovery-points",
    "extract",
    "recovery-key",
    "token",
];

/// The help or the usage error for a command line. `help` and `--help --all` list all commands.
pub(crate) fn message(program: Command, arguments: &[OsString]) -> Option<clap::Error> {
    let wants_all = arguments.iter().any(|word| word == "help" || word == "--all");
    let program = if wants_all { complete(program) } else { everyday(program) };
    // clap's `help` takes no options.
    let ignored = usize::from(
        matches!(arguments, [.., help, last] if help == "help" && (last == "--all" || last == "--help")),
    );
    with_global_options_last(program).try_get_matches_from(&arguments[..arguments.len() - ignored]).err()
}

/// Whether a top-level command uses a global option.
fn uses(command: &str, option: &str) -> bool {
    match command {
        "server" | "recovery-key" | "dev" | "completions" | "manual" => false,
        "storage" | "gateway" | "rotate-secret" => option == "instance",
        "join" | "recover" | "add-peer" | "bandwidth" | "capacity" | "disk" | "leave" => {
            matches!(option, "instance" | "json")
        }
        "k2v" | "lock" | "watch" | "extract" => matches!(option, "ca_cert" | "cluster" | "json"),
        _ => true,
    }
}

const GLOBAL_OPTIONS: &str = "Global options";

/// Gives the global options a heading, and hides them in the commands that do not use them.
pub(crate) fn with_global_options_last(program: Command) -> Command {
    fn hide_unused(command: Command, top_level: &str) -> Command {
        let hide = |option: Arg| {
            let is_unused = option.get_help_heading() == Some(GLOBAL_OPTIONS)
                && !uses(top_level, option.get_id().as_str());
            if is_unused { option.hide(true) } else { option }
        };
        command.mut_args(hide).mut_subcommands(|command| hide_unused(command, top_level))
    }
    let mut program = program.mut_args(|option| option.help_heading(GLOBAL_OPTIONS));
    // This copies the global options into every command.
    program.build();
    program.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        hide_unused(command, &name)
    })
}

/// The program with the help of `hayloft --help`.
fn everyday(program: Command) -> Command {
    let commands = command_list(&program, |name| EVERYDAY.contains(&name));
    program.help_template(format!(
        "{commands}\n`hayloft help` lists all commands and the global options, and `hayloft COMMAND --help` describes one."
    ))
}

/// The program with the help of `hayloft help`.
fn complete(program: Command) -> Command {
    let (commands, header) = (command_list(&program, |_| true), *program.get_styles().get_header());
    program.help_template(format!("{commands}\n{header}Options:{header:#}\n{{options}}"))
}

/// A help template down to the end of the commands. clap supports headings only for options.
fn command_list(program: &Command, is_shown: impl Fn(&str) -> bool) -> String {
    let names = || GROUPS.iter().flat_map(|(_, names)| *names);
    let shown = program.clone().disable_help_subcommand(!is_shown("help")).mut_subcommands(|command| {
        let order = names().position(|name| *name == command.get_name()).unwrap_or_else(|| names().count());
        let is_hidden = command.is_hide_set() || !is_shown(command.get_name());
        command.display_order(order).hide(is_hidden)
    });
    let list = shown.help_template("{subcommands}").render_help();
    let header = *program.get_styles().get_header();
    let mut text =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n");
    for (plain, styled) in list.to_string().lines().zip(list.ansi().to_string().lines()) {
        let name = plain.strip_prefix("  ").and_then(|line| line.split(' ').next()).unwrap_or_default();
        if let Some((title, _)) =
            GROUPS.iter().find(|(_, names)| names.iter().find(|name| is_shown(name)) == Some(&name))
        {
            let _ = writeln!(text, " {header}{title}{header:#}");
        }
        let _ = writeln!(text, "{styled}");
    }
    text
}
