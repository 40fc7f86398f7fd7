//! The `hayloft-storage` launcher, which executes `hayloft` as a storage node. The code is in `launcher.rs`.

#[path = "../launcher.rs"]
mod launcher;

fn main() -> std::process::ExitCode {
    launcher::run()
}
