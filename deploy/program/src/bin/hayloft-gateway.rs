//! The `hayloft-gateway` launcher, which executes `hayloft` as a gateway. The code is in `launcher.rs`.

#[path = "../launcher.rs"]
mod launcher;

fn main() -> std::process::ExitCode {
    launcher::run()
}
