//! The error messages of `beside`. A whole run needs the program `hayloft`, and is in `acceptance/test_beside.py`.

use std::process::{Command, Output};

fn beside(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_hayloft-loadtest")).arg("beside").args(arguments).output().unwrap()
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
