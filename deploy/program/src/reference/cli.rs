//! Generates the command line reference page from the clap definitions.

use super::markdown::{Page, code_list, escape, link, sentences};
use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, ArgAction, Command};

pub(super) fn page(program: Command) -> String {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let mut page = Page::new("Command line reference", "the commands' help texts");
    describe(&mut page, &program, &[], &[]);
    page.finish()
}

/// Adds a command and its subcommands. `parents` are the names of its parent commands, and `inherited` are their global options.
fn describe(page: &mut Page, command: &Command, parents: &[&str], inherited: &[&Arg]) {
    let path = [parents, &[command.get_name()]].concat();
    let title = path.join(" ");
    page.heading(path.len().clamp(2, 3), &title);
    let aliases = labelled("Aliases", code_list(command.get_visible_aliases()));
    page.paragraph(&sentences([text(command.get_long_about().or(command.get_about())), aliases]));
    page.code(&command.clone().render_usage().to_string());

    let subcommands = || command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    let summary = |subcommand: &Command| {
        let name = subcommand.get_name();
        [link(&format!("`{name}`"), &format!("{title} {name}")), text(subcommand.get_about())]
    };
    page.table(["Command", "Description"], subcommands().map(summary));

    let is_listed = |argument: &&Arg| {
        let is_built_in = matches!(argument.get_action(), ArgAction::Help | ArgAction::Version);
        !argument.is_hide_set() && !is_built_in && !argument.is_global_set()
    };
    page.table(["Argument", "Description"], command.get_arguments().filter(is_listed).map(row));
    page.table(["Option of all subcommands", "Description"], own_globals(command, inherited).map(row));
    if let Some(examples) = command.get_after_long_help().or(command.get_after_help()) {
        page.code(&examples.to_string());
    }
    let globals: Vec<&Arg> = command.get_arguments().filter(|argument| argument.is_global_set()).collect();
    for subcommand in subcommands() {
        describe(page, subcommand, &path, &globals);
    }
}

/// The global options that `command` itself defines. Inherited ones must be filtered out, because clap copies them into every subcommand.
fn own_globals<'a>(command: &'a Command, inherited: &'a [&Arg]) -> impl Iterator<Item = &'a Arg> {
    let is_inherited = |argument: &Arg| inherited.iter().any(|other| other.get_id() == argument.get_id());
    command.get_arguments().filter(move |argument| {
        argument.is_global_set() && !argument.is_hide_set() && !is_inherited(argument)
    })
}

fn row(argument: &Arg) -> [String; 2] {
    let short = argument.get_short().filter(|_| argument.get_long().is_some());
    let name = short.map_or(format!("`{argument}`"), |short| format!("`-{short}`, `{argument}`"));
    let mut parts = vec![text(argument.get_long_help().or(argument.get_help()))];
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set()).map(PossibleValue::get_name);
        parts.push(labelled("Values", code_list(values)));
        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        parts.push(labelled("Default", code_list(defaults.map(|value| value.display()))));
    }
    parts.push(labelled("Environment", code_list(argument.get_env().map(std::ffi::OsStr::display))));
    [name, sentences(parts)]
}

fn labelled(label: &str, value: String) -> String {
    if value.is_empty() { value } else { format!("{label}: {value}") }
}

fn text(help: Option<&StyledStr>) -> String {
    help.map_or_default(|help| escape(&help.to_string()))
}
