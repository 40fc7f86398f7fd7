//! Tests `beside` with Hayloft alone: small cases, and its error messages.
//!
//! Needs the program `hayloft` in the same folder (`cargo build --bins` with the same profile first).

use std::process::{Command, Output};

fn beside(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_hayloft-loadtest")).arg("beside").args(arguments).output().unwrap()
}

#[test]
fn a_store_is_started_measured_and_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let (data, page) = (dir.path().join("data"), dir.path().join("page.md"));
    let output = beside(&[
        "--copies=1",
        "--rounds=1",
        "--only=put/1KiB,photos/c4",
        "--concurrency=4",
        "--seconds=0.2",
        "--warm-up=0",
        "--photos=4",
        &format!("--dir={}", data.display()),
        &format!("--markdown={}", page.display()),
    ]);
    assert!(output.status.success(), "{output:?}");
    let page = std::fs::read_to_string(page).unwrap();
    for row in ["put 1KiB, 4 clients", "photos, 4 clients"] {
        assert!(page.contains(&format!("| {row} | ")), "{row} is not in\n{page}");
    }
    assert!(page.contains("| synced when it answers | yes |"), "{page}");
    assert_eq!(std::fs::read_dir(data).unwrap().count(), 0, "the data are left behind");
}

#[test]
fn invalid_options_are_refused_with_advice() {
    let own = env!("CARGO_BIN_EXE_hayloft-loadtest");
    let (twice, wrong) = (format!("--peer=garage={own}"), format!("--peer=ceph={own}"));
    for (arguments, says) in [
        (vec!["--peer=garage=/none/garage"], "loadtest/stores.sh installs"),
        (vec!["--peer=garage"], "write NAME=PATH"),
        (vec![&*wrong], "garage, garage-synced, minio, seaweedfs"),
        (vec![&*twice, &*twice], "given twice"),
        (vec!["--copies=2"], "1 or 3 copies"),
        (vec!["--rounds=0"], "--rounds must be above 0"),
        (vec!["--dir=/dev/null"], "choose another --dir"),
        (vec!["--without-hayloft"], "--peer"),
    ] {
        let output = beside(&arguments);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(says), "{arguments:?}: {error}");
    }
}
