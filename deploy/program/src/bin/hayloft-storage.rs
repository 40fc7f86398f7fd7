//! The `hayloft-storage` launcher: see `by_name.rs`.

#[path = "../by_name.rs"]
mod by_name;

fn main() -> std::process::ExitCode {
    by_name::run()
}
