//! A launcher that executes `hayloft` from the same directory, with the daemon's name as `argv[0]`. Service files and scripts can keep using these
//! names, while only one full program is built and installed.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

/// Replaces this process with `hayloft`. Returns only if that fails.
pub(crate) fn run() -> ExitCode {
    let name = env!("CARGO_BIN_NAME");
    let program = match std::env::current_exe() {
        // If the launcher itself is installed as `hayloft`, it would execute itself in an endless loop.
        Ok(launcher) if launcher.ends_with("hayloft") => {
            eprintln!(
                "{name}: this launcher has replaced the program {}: reinstall Hayloft",
                launcher.display()
            );
            return ExitCode::FAILURE;
        }
        Ok(launcher) => launcher.with_file_name("hayloft"),
        Err(error) => {
            eprintln!("{name}: cannot tell where this program is: {error}");
            return ExitCode::FAILURE;
        }
    };
    let mut arguments = std::env::args_os();
    let arg0 = arguments.next().unwrap_or_else(|| name.into());
    let error = Command::new(&program).arg0(arg0).args(arguments).exec();
    eprintln!(
        "{name}: cannot start {}: {error}. Install `hayloft` beside this program, or make this name a link to it.",
        program.display()
    );
    ExitCode::FAILURE
}
