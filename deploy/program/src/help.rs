//! Groups the commands in `hayloft --help` by task. This needs a custom template, because clap supports headings only for options.

use clap::Command;
use std::fmt::Write as _;

/// Each heading with its commands. A command that is missing here is listed under the last heading.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Set up", &["server", "init", "invite", "join", "add-peer", "plan", "dev"]),
    ("Store data", &["bucket", "key", "target", "import", "watch", "k2v", "lock"]),
    ("Monitor", &["status", "health", "accept", "events", "worker", "drill"]),
    ("Change the cluster", &["machines", "remove", "layout", "node"]),
    ("Host a node", &["capacity", "bandwidth", "leave"]),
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

pub(crate) fn grouped(program: Command) -> Command {
    let names = || GROUPS.iter().flat_map(|(_, names)| *names);
    let program = program.mut_subcommands(|command| {
        let order = names().position(|name| *name == command.get_name()).unwrap_or_else(|| names().count());
        command.display_order(order)
    });
    let list = program.clone().help_template("{subcommands}").render_help();
    let (header, mut commands) = (*program.get_styles().get_header(), String::new());
    for (plain, styled) in list.to_string().lines().zip(list.ansi().to_string().lines()) {
        let name = plain.strip_prefix("  ").and_then(|line| line.split(' ').next());
        if let Some((title, _)) = GROUPS.iter().find(|(_, names)| names.first().copied() == name) {
            let _ = writeln!(commands, " {header}{title}{header:#}");
        }
        let _ = writeln!(commands, "{styled}");
    }
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{commands}\n{header}Options:{header:#}\n{{options}}"
    ))
}
