#!/usr/bin/env bash
# How `test.sh` has cargo compile our own crates. Lints and documentation are checked along the way: `cargo clippy` and `cargo doc`
# would each read all dependencies once more.
set -euo pipefail

# Optimised where the tests gain more by it than the build loses. Cargo's profiles can't tell a library from its tests.
case " $* " in
*" --crate-name hayloft_"*" --test "*) set -- "$@" -Copt-level=0 ;;
*" --crate-name hayloft_storage "* | *" --crate-name hayloft_proto "*) set -- "$@" -Copt-level=1 ;;
esac
# Only a library uses all that its manifest names.
case " $* " in
*" --crate-name hayloft_"*" --crate-type lib "*) set -- "$@" -Wunused-crate-dependencies ;;
esac
# The compiler's allocator takes huge pages: fewer addresses to look up, which is slow in a virtual machine.
export MALLOC_CONF=thp:always,metadata_thp:always
clippy-driver "$@" -Dwarnings

case " $* " in
*" --crate-name hayloft"*" --crate-type "*) ;;
*) exit 0 ;; # A test, or cargo asks what the compiler can do.
esac
# Of the compiler's arguments rustdoc gets those that say what the crate is and where its dependencies are.
crate=()
while [ $# -gt 0 ]; do
    case $1 in
    --crate-name | --crate-type | --cfg | --check-cfg | --extern | -L) crate+=("$1" "$2") && shift ;;
    --edition=* | --error-format=* | *.rs) crate+=("$1") ;;
    --out-dir) crate+=(--out-dir "$2/../doc/$CARGO_PKG_NAME/$CARGO_CRATE_NAME") && shift ;;
    esac
    shift
done
exec rustdoc "${crate[@]}" -Dwarnings
